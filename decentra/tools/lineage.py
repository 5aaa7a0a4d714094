"""Opens the models that an operation combines, and saves its result with its lineage."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from decentra.config import ModelSpec, RunKind
from decentra.data.tokens import FileTokenizer
from decentra.errors import ConfigError
from decentra.hf.pretrained import without_values
from decentra.models.checkpoints import ReadTensor
from decentra.models.experts import count_experts
from decentra.models.folder import ModelFolder, open_checkpoint, save_checkpoint

Say = Callable[[str], None]
Result = dict[str, Any]

NUM_WINDOWS = 64
MAX_STEPS_BEFORE = 12
# Keys of config.json that may differ between models whose weights mean the same.
_FREE_KEYS = {
    "_name_or_path",
    "architectures",
    "attention_dropout",
    "bos_token_id",
    "dtype",
    "eos_token_id",
    "initializer_range",
    "max_position_embeddings",
    "output_router_logits",
    "pad_token_id",
    "router_aux_loss_coef",
    "transformers_version",
    "use_cache",
}


def open_matching(stack: ExitStack, folders: Sequence[Path]) -> list[ModelFolder]:
    """Opens models whose weights can be combined. They stay open as long as `stack`.

    Raises:
        ConfigError: A model has another architecture or vocabulary than the first.
    """
    models = [stack.enter_context(open_checkpoint(folder)) for folder in folders]
    for other in models[1:]:
        _check_same_architecture(models[0], other)
        _check_same_vocabulary(models[0], other)
    return models


def lineage_of(source: ModelFolder, made_by: str, **details: Any) -> Result:
    """Returns the lineage of a model that is made of `source`, with earlier steps newest first."""
    step = {"made_by": source.lineage.get("made_by"), "files": source.hashes}
    if "run" in source.lineage:
        step["run"] = source.lineage["run"]
    earlier = source.lineage.get("steps_before")
    steps = [step, *earlier] if isinstance(earlier, list) else [step]
    return {
        "made_by": made_by,
        "from": source.folder.resolve().name,
        "steps_before": steps[:MAX_STEPS_BEFORE],
        "at": int(time.time()),
        **details,
    }


def save(
    target: Path,
    source: ModelFolder,
    config: Any,
    read: ReadTensor,
    lineage: Result,
    *,
    run_kind: RunKind | None = None,
) -> None:
    """Writes a model that was made of `source`, with the small files and the settings of that.

    Args:
        target: The new folder.
        source: Also gives the convention for tensor names, if it is of the same family.
        config: The new model's configuration.
        read: Returns the new model's tensors.
        lineage: From `lineage_of`.
        run_kind: Replaces the kind of run in the manifest of `source`.
    """
    num_experts = max(1, count_experts(without_values(config)))
    changes: dict[str, Any] = {
        "kind": run_kind or source.manifest.kind,
        "model": ModelSpec(num_experts=num_experts),
        "genesis": {},
    }
    manifest = source.manifest.model_copy(update=changes)
    is_same_family = config.model_type == source.config.model_type
    named_like = source.weights if is_same_family else None
    save_checkpoint(target, manifest, config, read, lineage, source.files(), named_like=named_like)


def kind_of(config: Any) -> str:
    """Returns "dense", or for example "8 experts, 2 per token"."""
    num_experts = count_experts(without_values(config))
    if not num_experts:
        return "dense"
    top_k = getattr(config.get_text_config(), "num_experts_per_tok", None)
    return f"{num_experts} experts, {top_k} per token" if top_k else f"{num_experts} experts"


def _check_same_architecture(first: ModelFolder, other: ModelFolder) -> None:
    ours = first.config.get_text_config().to_dict()
    theirs = other.config.get_text_config().to_dict()
    keys = sorted((ours.keys() & theirs.keys()) - _FREE_KEYS)
    settings = [(key, ours[key], theirs[key]) for key in ("model_type", *keys)]
    for name in sorted(first.shapes.keys() | other.shapes.keys()):
        settings.append((f"the shape of {name}", first.shapes.get(name), other.shapes.get(name)))
    for setting, expected, value in settings:
        if value != expected:
            raise ConfigError(
                f"{other.folder}: {setting} is {value}, {first.folder} has {expected}; "
                "they are of different architectures and do not merge"
            )


def _check_same_vocabulary(first: ModelFolder, other: ModelFolder) -> None:
    """Special tokens that only one of the vocabularies has do not count."""
    digests = {first.manifest.data.tokenizer, other.manifest.data.tokenizer}
    if None in digests or len(digests) == 1:
        return
    ours, our_special = _vocabulary(first)
    theirs, their_special = _vocabulary(other)
    ignored = (our_special | their_special) - (ours.keys() & theirs.keys())
    for number in sorted((ours.keys() | theirs.keys()) - ignored):
        if ours.get(number) != theirs.get(number):
            raise ConfigError(
                f"{other.folder}: token {number} is another one than in {first.folder}; "
                "they have different vocabularies and do not merge"
            )


def _vocabulary(checkpoint: ModelFolder) -> tuple[dict[int, str], set[int]]:
    """Returns the tokens by number, and the numbers of the special ones."""
    file = checkpoint.tokenizer()
    assert isinstance(file, FileTokenizer)
    tokenizer = Tokenizer.from_str(file.data.decode())
    tokens = {number: token for token, number in tokenizer.get_vocab().items()}
    return tokens, set(tokenizer.get_added_tokens_decoder())
