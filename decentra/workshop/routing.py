"""Losses and experts of a model on text. Checkpoint in, observations out."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

import torch
from torch import Tensor

from decentra.data.tokens import tensor_of
from decentra.errors import ConfigError
from decentra.hf.checkpoint import open_checkpoint
from decentra.hf.convert import parameter_shapes
from decentra.model.decoder import model_of
from decentra.modular.parts import with_layers
from decentra.workshop import texts as text_of
from decentra.workshop.looking import losses, mean, routing_of, watching
from decentra.workshop.saving import NUM_WINDOWS, Result, kind_of


def inspect(source: Path, texts: Sequence[str]) -> Result:
    """Size and lineage; with texts also the load of the experts and the losses, for an elastic
    model after each quarter of its layers.
    """
    with open_checkpoint(source) as opened:
        spec, seq_len = opened.spec, opened.manifest.data.seq_len
        result: Result = {
            "ok": True,
            "dir": str(source),
            "kind": kind_of(spec),
            "num_parameters": opened.num_parameters,
            "spec": spec.model_dump(),
            "lineage": opened.lineage,
        }
        if texts:
            tokenizer, state = opened.tokenizer(), opened.state()
            tokens = {
                name: tokenizer.encode(text.data)
                for name, text in text_of.judged(texts, opened.manifest.data).items()
            }
            model = model_of(state, spec)
            per_domain = losses(model, tokens, seq_len, NUM_WINDOWS)
            result |= {"loss_per_domain": per_domain, "loss": mean(per_domain)} | routing_of(
                model, tokens, seq_len
            )
            result["loss_after_layers"] = {}
            for num_layers in (
                sorted({-(-spec.num_layers * quarter // 4) for quarter in (1, 2, 3)})
                if spec.elastic
                else []
            ):
                smaller = with_layers(spec, num_layers)
                model = model_of({name: state[name] for name in parameter_shapes(smaller)}, smaller)
                result["loss_after_layers"][num_layers] = mean(
                    losses(model, tokens, seq_len, NUM_WINDOWS)
                )
        return result


def routed(source: Path, text: str) -> Result:
    """Which expert serves each piece of a text, and how well the text is predicted."""
    with open_checkpoint(source) as opened:
        tokenizer = opened.tokenizer()
        tokens_1T = tensor_of(tokenizer.encode(text.encode(errors="replace")))[
            None, : opened.spec.max_seq_len
        ]
        if tokens_1T.shape[1] < 2:
            raise ConfigError("the text is too short; give two characters or more")
        model, chosen = model_of(opened.state(), opened.spec), []

        def see(_layer: int, _x_TD: Tensor, logits_TE: Tensor) -> None:
            top = logits_TE.softmax(-1).topk(opened.spec.num_experts_per_token, -1)
            chosen.append(
                torch.zeros_like(logits_TE).scatter(
                    -1, top.indices, top.values / top.values.sum(-1, keepdim=True)
                )
            )

        with torch.inference_mode(), watching(model, see):
            log_probs_TV = model(tokens_1T).logits_BTV[0, :-1].log_softmax(-1)
        shares_TE = torch.stack(chosen).mean(0)
        best = zip(shares_TE.argmax(-1).tolist(), tokens_1T[0].tolist(), strict=True)
        return {
            "ok": True,
            "loss": float(-log_probs_TV.gather(-1, tokens_1T[0, 1:, None]).mean()),
            "pieces": [
                (expert, tokenizer.decode([token for _, token in group]))
                for expert, group in groupby(best, lambda pair: pair[0])
            ],
            "share_per_expert": shares_TE.mean(0).tolist(),
        }
