"""The training loss is the one that people compare."""

from __future__ import annotations

import torch
import torch.nn.functional as F

from decentra.model.decoder import build_model
from decentra.model.evaluate import evaluate
from decentra.model.output import loss_of
from tests.unit.tiny import SPEC

TOKENS = torch.randint(0, SPEC.vocab_size, (2, 17), generator=torch.Generator().manual_seed(0))


def test_the_loss_is_nats_per_token() -> None:
    model = build_model(SPEC, 0)
    plain = F.cross_entropy(model(TOKENS[:, :-1]).logits_BTV.flatten(0, 1), TOKENS[:, 1:].flatten())
    torch.testing.assert_close(loss_of(model, SPEC, TOKENS).cross_entropy, plain)
    assert (
        abs(
            evaluate(model, torch.cat([TOKENS[0], TOKENS[1, 1:]])[:17], 16)
            - float(loss_of(model, SPEC, TOKENS[:1]).cross_entropy)
        )
        < 1e-5
    )
