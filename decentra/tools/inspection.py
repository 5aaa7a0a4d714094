"""Reports on the model in a folder: its size, its losses and its experts. Writes nothing.

Shapes: T tokens, L layers with experts, E experts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from itertools import groupby
from pathlib import Path

import torch
import torch.nn.functional as F

from decentra.data.tokens import Tokenizer, Tokens, tokens_to_tensor
from decentra.errors import ConfigError
from decentra.models.folder import ModelFolder, open_checkpoint
from decentra.models.generate import max_positions
from decentra.models.slicing import slice_config
from decentra.tools.expert_load import measure_expert_load, trace_routing
from decentra.tools.lineage import Report, describe_experts
from decentra.tools.losses import (
    NUM_EVAL_WINDOWS,
    build_for_evaluation,
    compute_losses,
    compute_mean_loss,
)
from decentra.tools.texts import tokenize_eval_texts


def inspect(source: Path, texts: Sequence[str]) -> Report:
    """Returns a model's size and lineage, and with `texts` its losses and the load of its experts.

    Args:
        source: The model's folder.
        texts: Embedded domains or files, see `texts.read_eval_texts`. May be empty.

    Raises:
        ConfigError: The folder holds no model, or a text cannot be read.
    """
    with open_checkpoint(source) as checkpoint:
        report: Report = {
            "ok": True,
            "dir": str(source),
            "kind": describe_experts(checkpoint.config),
            "num_parameters": checkpoint.num_parameters,
            "config": checkpoint.config.to_diff_dict(),
            "lineage": checkpoint.lineage,
        }
        if not texts:
            return report

        seq_len = checkpoint.manifest.data.seq_len
        tokens = tokenize_eval_texts(texts, checkpoint)
        if checkpoint.manifest.train.elastic:
            report["loss_after_layers"] = _early_exit_losses(checkpoint, tokens)
        model = build_for_evaluation(checkpoint.config, checkpoint)
        losses = compute_losses(model, tokens, seq_len, NUM_EVAL_WINDOWS)
        report["loss_per_domain"] = losses
        report["loss"] = sum(losses.values()) / len(losses)
        if checkpoint.num_experts:
            report |= asdict(measure_expert_load(model, tokens, seq_len))
        return report


def route_text(source: Path, text: str) -> Report:
    """Returns the expert with the most weight for each span of a text, and the loss on that text.

    Args:
        source: The folder of a mixture.
        text: Its tokens beyond the model's positions are ignored.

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
        tokens_T = tokens_to_tensor(tokenizer.encode(text.encode(errors="replace")))
        tokens_T = tokens_T[: max_positions(checkpoint.config)]
        if len(tokens_T) < 2:
            raise ConfigError("the text is too short; give two tokens or more")
        model = build_for_evaluation(checkpoint.config, checkpoint)

    trace = trace_routing(model, tokens_T[None])
    zeros_LTE = torch.zeros(*trace.experts_LTK.shape[:2], num_experts)
    shares_TE = zeros_LTE.scatter(-1, trace.experts_LTK, trace.weights_LTK).mean(dim=0)
    top_experts = shares_TE.argmax(dim=-1).tolist()
    return {
        "ok": True,
        "loss": float(F.cross_entropy(trace.logits_BTV[0, :-1], tokens_T[1:])),
        "pieces": _decode_spans(tokenizer, tokens_T.tolist(), top_experts),
        "share_per_expert": shares_TE.mean(dim=0).tolist(),
    }


def _early_exit_losses(checkpoint: ModelFolder, texts: Mapping[str, Tokens]) -> dict[int, float]:
    """Returns the mean loss after each of the first three quarters of the layers."""
    depth = checkpoint.config.get_text_config().num_hidden_layers
    seq_len = checkpoint.manifest.data.seq_len
    loss_by_layers = {}
    for num_layers in sorted({math.ceil(depth * quarter / 4) for quarter in (1, 2, 3)}):
        model = build_for_evaluation(slice_config(checkpoint.config, num_layers), checkpoint)
        loss_by_layers[num_layers] = compute_mean_loss(model, texts, seq_len, NUM_EVAL_WINDOWS)
    return loss_by_layers


def _decode_spans(
    tokenizer: Tokenizer,
    tokens: Sequence[int],
    experts: Sequence[int],
) -> list[tuple[int, str]]:
    """Joins consecutive tokens of the same expert. Returns the expert and text of each span."""
    spans = []
    for expert, positions in groupby(range(len(tokens)), key=experts.__getitem__):
        spans.append((expert, tokenizer.decode([tokens[position] for position in positions])))
    return spans
