"""Checkpoints in and out of every operation: opened models compared, results saved with what they
were made of.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from torch import Tensor

from decentra.config import Manifest, ModelSpec
from decentra.data.tokens import FileTokenizer
from decentra.errors import ConfigError
from decentra.hf.checkpoint import Checkpoint, save_checkpoint

Say = Callable[[str], None]
Result = dict[str, Any]
NUM_WINDOWS = 64


def with_spec(manifest: Manifest, spec: ModelSpec, name: str | None = None) -> Manifest:
    """The manifest of a model that is no run's any more."""
    per_peer = min(manifest.placement.experts_per_peer, spec.num_experts)
    placement = manifest.placement.model_copy(update={"experts_per_peer": per_peer})
    return manifest.model_copy(
        update={
            "model": spec,
            "genesis": {},
            "placement": placement,
            "name": (name or manifest.name)[:64],
        }
    )


MAX_STEPS_BEFORE = 12


def lineage_of(source: Checkpoint, how: str, **more: Any) -> Result:
    """The lineage of a new model: the steps before, by name and hash, newest first."""
    before = source.lineage
    step = {"made_by": before.get("made_by"), "files": source.hashes} | {
        key: before[key] for key in ("run",) if key in before
    }
    earlier = before.get("steps_before")
    steps = [step, *(earlier if isinstance(earlier, list) else [])][:MAX_STEPS_BEFORE]
    return {
        "made_by": how,
        "from": source.folder.resolve().name,
        "steps_before": steps,
        "at": int(time.time()),
    } | more


def save(
    target: Path,
    source: Checkpoint,
    spec: ModelSpec,
    tensors: Iterable[tuple[str, Tensor]],
    lineage: Result,
    dtype: torch.dtype | None = None,
) -> Result:
    """Write what was made of ``source``, whose small files come along. Returns the new card."""
    return save_checkpoint(
        target, with_spec(source.manifest, spec), tensors, lineage, source.files(), dtype=dtype
    )


def kind_of(spec: ModelSpec) -> str:
    return (
        "dense"
        if spec.num_experts == 1
        else f"{spec.num_experts} experts, {spec.num_experts_per_token} per token"
    )


def check_same_function(other: Checkpoint, first: Checkpoint) -> None:
    """Raise ConfigError for a model whose numbers, or whose tokens, mean something else than the
    first one's.
    """
    for key, ours in first.spec.model_dump(
        exclude={"aux_loss_weight", "z_loss_weight", "elastic", "max_seq_len", "code"}
    ).items():
        if (theirs := getattr(other.spec, key)) != ours:
            raise ConfigError(
                f"{other.folder}: {key} is {theirs}, {first.folder} has {ours}; they are of different architectures and do not merge"
            )
    if (
        None in (digests := {one.manifest.data.tokenizer for one in (first, other)})
        or len(digests) == 1
    ):
        return
    if (number := _differing_token(*map(_vocabulary, (first, other)))) is not None:
        raise ConfigError(
            f"{other.folder}: token {number} is another one than in {first.folder}; they have different vocabularies and do not merge"
        )


def _vocabulary(opened: Checkpoint) -> Tokenizer:
    tokenizer = opened.tokenizer()
    assert isinstance(tokenizer, FileTokenizer)
    return Tokenizer.from_str(tokenizer.data.decode())


def _differing_token(*vocabularies: Tokenizer) -> int | None:
    """A number that means different tokens. Special tokens that only one vocabulary has do not
    count.
    """
    ours, theirs = (
        {number: token for token, number in one.get_vocab().items()} for one in vocabularies
    )
    special = {number for one in vocabularies for number in one.get_added_tokens_decoder()}
    shared = ours.keys() & theirs.keys()
    return next(
        (
            n
            for n in sorted(ours.keys() | theirs.keys())
            if ours.get(n) != theirs.get(n) and (n in shared or n not in special)
        ),
        None,
    )
