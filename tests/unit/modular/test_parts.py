"""Smaller models inside one."""

from __future__ import annotations

import torch

from decentra.config import ModelSpec
from decentra.model.decoder import build_model
from decentra.modular.parts import State, spec_with, with_layers
from tests.unit import tiny

SPEC = tiny.SPEC.model_copy(update={"vocab_size": 40, "num_experts": 5})
STATE: State = {k: v.detach() for k, v in build_model(SPEC, 3).state_dict().items()}
TOKENS = torch.randint(0, 40, (2, 20), generator=torch.Generator().manual_seed(0))


def logits(state: State, spec: ModelSpec) -> torch.Tensor:
    model = build_model(spec, 0)
    model.load_state_dict(state)
    with torch.no_grad():
        return model(TOKENS).logits_BTV


def test_a_spec_of_fewer_experts_is_one_that_can_be_trained() -> None:
    assert spec_with(SPEC, 1).num_experts_per_token == 1
    assert not spec_with(SPEC, 3, 1).norm_topk_prob, "one of several with weight 1 has no gradient"
    assert spec_with(SPEC, 3).num_experts_per_token == 2


def test_the_first_layers_are_a_model_of_their_own() -> None:
    small = with_layers(SPEC, 1)
    assert logits(
        {name: value for name, value in STATE.items() if "layers.1." not in name}, small
    ).shape == (2, 20, 40)
