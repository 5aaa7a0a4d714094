"""Opens the models that an operation combines, and saves its result with its lineage."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from decentra.config import ModelSpec, RunKind
from decentra.data.tokens import FileTokenizer
from decentra.errors import ConfigError
from decentra.hf.pretrained import build_skeleton
from decentra.models.checkpoints import ReadTensor
from decentra.models.experts import count_experts
from decentra.models.folder import ModelFolder, open_checkpoint, save_checkpoint

Report = dict[str, Any]  # the result of a tool, as its command prints it with --json

MAX_LINEAGE_STEPS = 12
# Keys of config.json that may differ between models whose weights mean the same.
_IGNORED_CONFIG_KEYS = {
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


def open_compatible(stack: ExitStack, folders: Sequence[Path]) -> list[ModelFolder]:
    """Opens models whose weights can be combined. They stay open as long as `stack`.

    Raises:
        ConfigError: A model has another architecture or vocabulary than the first.
    """
    models = [stack.enter_context(open_checkpoint(folder)) for folder in folders]
    for other in models[1:]:
        _check_same_architecture(models[0], other)
        _check_same_vocabulary(models[0], other)
    return models


def extend_lineage(source: ModelFolder, made_by: str, **details: Any) -> dict[str, Any]:
    """Returns the lineage of a model that is derived from `source`, for its card.

    Args:
        source: Its lineage becomes `steps_before`, the newest step first.
        made_by: The operation, such as "merge".
        **details: The operation's settings and other inputs, as JSON values.
    """
    step = {"made_by": source.lineage.get("made_by"), "files": source.hashes}
    if "run" in source.lineage:
        step["run"] = source.lineage["run"]
    earlier = source.lineage.get("steps_before")
    steps = [step, *earlier] if isinstance(earlier, list) else [step]
    return {
        "made_by": made_by,
        "from": source.folder.resolve().name,
        "steps_before": steps[:MAX_LINEAGE_STEPS],
        "at": int(time.time()),
        **details,
    }


def save_derived(
    target: Path,
    source: ModelFolder,
    config: Any,
    read: ReadTensor,
    lineage: dict[str, Any],
    *,
    run_kind: RunKind | None = None,
) -> None:
    """Writes a model that is derived from `source`, with the companion files of `source`.

    Args:
        target: The new folder.
        source: Also gives the convention for tensor names, if it is of the same family.
        config: The new model's configuration.
        read: Returns the new model's tensors.
        lineage: From `extend_lineage`.
        run_kind: Replaces the kind of run in the manifest of `source`.
    """
    num_experts = max(1, count_experts(build_skeleton(config)))
    changes: dict[str, Any] = {
        "kind": run_kind or source.manifest.kind,
        "model": ModelSpec(num_experts=num_experts),
        "genesis": {},
    }
    manifest = source.manifest.model_copy(update=changes)
    is_same_family = config.model_type == source.config.model_type
    named_like = source.weights if is_same_family else None
    save_checkpoint(
        target,
        manifest=manifest,
        config=config,
        read=read,
        lineage=lineage,
        files=source.files(),
        named_like=named_like,
    )


def describe_experts(config: Any) -> str:
    """Returns "dense", or for example "8 experts, 2 per token"."""
    num_experts = count_experts(build_skeleton(config))
    if not num_experts:
        return "dense"
    top_k = getattr(config.get_text_config(), "num_experts_per_tok", None)
    if not top_k:
        return f"{num_experts} experts"
    return f"{num_experts} experts, {top_k} per token"


def _check_same_architecture(first: ModelFolder, other: ModelFolder) -> None:
    def check_equal(setting: str, expected: Any, value: Any) -> None:
        if value != expected:
            raise ConfigError(
                f"{other.folder}: {setting} is {value}, {first.folder} has {expected}; "
                "they are of different architectures and do not merge"
            )

    first_config = first.config.get_text_config().to_dict()
    other_config = other.config.get_text_config().to_dict()
    keys = sorted((first_config.keys() & other_config.keys()) - _IGNORED_CONFIG_KEYS)
    for key in ("model_type", *keys):
        check_equal(key, first_config[key], other_config[key])
    for name in sorted(first.shapes.keys() | other.shapes.keys()):
        check_equal(f"the shape of {name}", first.shapes.get(name), other.shapes.get(name))


def _check_same_vocabulary(first: ModelFolder, other: ModelFolder) -> None:
    """Special tokens that only one of the vocabularies has do not count."""
    digests = {first.manifest.data.tokenizer, other.manifest.data.tokenizer}
    if None in digests or len(digests) == 1:
        return
    first_tokens, first_special = _read_vocabulary(first)
    other_tokens, other_special = _read_vocabulary(other)
    ignored = (first_special | other_special) - (first_tokens.keys() & other_tokens.keys())
    for token_id in sorted((first_tokens.keys() | other_tokens.keys()) - ignored):
        if first_tokens.get(token_id) != other_tokens.get(token_id):
            raise ConfigError(
                f"{other.folder}: token {token_id} differs from that in {first.folder}; "
                "they have different vocabularies and do not merge"
            )


def _read_vocabulary(checkpoint: ModelFolder) -> tuple[dict[int, str], set[int]]:
    """Returns the tokens by id, and the ids of the special ones."""
    file = checkpoint.tokenizer()
    assert isinstance(file, FileTokenizer)
    tokenizer = Tokenizer.from_str(file.data.decode())
    tokens = {token_id: token for token, token_id in tokenizer.get_vocab().items()}
    return tokens, set(tokenizer.get_added_tokens_decoder())
