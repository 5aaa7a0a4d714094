"""Reports on the model in a folder: its size, its losses and its experts. Writes nothing.

Shapes: T tokens, L layers with experts, E experts, V vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path

import torch
import torch.nn.functional as F

from decentra.data.tokens import Tokens, tensor_of
from decentra.errors import ConfigError
from decentra.models.folder import ModelFolder, open_checkpoint
from decentra.models.generate import max_positions
from decentra.models.parts import with_layers
from decentra.tools.evaluate import losses, mean, model_of, route, routing_of
from decentra.tools.lineage import NUM_WINDOWS, Result, kind_of
from decentra.tools.texts import judged


def inspect(source: Path, texts: Sequence[str]) -> Result:
    """Returns a model's size and lineage, and with `texts` its losses and the load of its experts.

    Raises:
        ConfigError: The folder holds no model, or a text cannot be read.
    """
    with open_checkpoint(source) as checkpoint:
        result: Result = {
            "ok": True,
            "dir": str(source),
            "kind": kind_of(checkpoint.config),
            "num_parameters": checkpoint.num_parameters,
            "config": checkpoint.config.to_diff_dict(),
            "lineage": checkpoint.lineage,
        }
        if not texts:
            return result

        data = checkpoint.manifest.data
        tokenizer = checkpoint.tokenizer()
        tokens = {name: tokenizer.encode(text.data) for name, text in judged(texts, data).items()}
        if checkpoint.manifest.train.elastic:
            result["loss_after_layers"] = _early_exit_losses(checkpoint, tokens)
        model = model_of(checkpoint.config, checkpoint)
        result["loss_per_domain"] = losses(model, tokens, data.seq_len, NUM_WINDOWS)
        result["loss"] = mean(result["loss_per_domain"])
        if checkpoint.num_experts:
            result |= routing_of(model, tokens, data.seq_len)
        return result


def _early_exit_losses(checkpoint: ModelFolder, texts: Mapping[str, Tokens]) -> dict[int, float]:
    """Returns the mean loss after each of the first three quarters of the layers."""
    depth = checkpoint.config.get_text_config().num_hidden_layers
    seq_len = checkpoint.manifest.data.seq_len
    loss_by_layers = {}
    for num_layers in sorted({math.ceil(depth * quarter / 4) for quarter in (1, 2, 3)}):
        model = model_of(with_layers(checkpoint.config, num_layers), checkpoint)
        loss_by_layers[num_layers] = mean(losses(model, texts, seq_len, NUM_WINDOWS))
    return loss_by_layers


def routed(source: Path, text: str) -> Result:
    """Returns which expert serves each piece of a text, and the loss on that text.

    Raises:
        ConfigError: The model has no experts, or the text has fewer than two tokens.
    """
    with open_checkpoint(source) as checkpoint:
        num_experts = checkpoint.num_experts
        if not num_experts:
            raise ConfigError(
                f"{source} has no experts to route to; 'decentra model upcycle' makes a mixture"
            )
        tokenizer = checkpoint.tokenizer()
        tokens_T = tensor_of(tokenizer.encode(text.encode(errors="replace")))
        tokens_T = tokens_T[: max_positions(checkpoint.config)]
        if len(tokens_T) < 2:
            raise ConfigError("the text is too short; give two tokens or more")
        model = model_of(checkpoint.config, checkpoint)

    logits_1TV, experts_LTK, weights_LTK = route(model, tokens_T[None])
    shares_LTE = torch.zeros(*experts_LTK.shape[:2], num_experts)
    shares_TE = shares_LTE.scatter(-1, experts_LTK, weights_LTK).mean(dim=0)
    served = zip(shares_TE.argmax(dim=-1).tolist(), tokens_T.tolist(), strict=True)
    pieces = [
        (expert, tokenizer.decode([token for _, token in run]))
        for expert, run in groupby(served, key=lambda pair: pair[0])
    ]
    return {
        "ok": True,
        "loss": float(F.cross_entropy(logits_1TV[0, :-1], tokens_T[1:])),
        "pieces": pieces,
        "share_per_expert": shares_TE.mean(dim=0).tolist(),
    }
