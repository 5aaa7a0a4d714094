"""Opens the models that an operation combines, and saves its result."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import README_FILE
from decentra.models.checkpoints import CheckpointReader, ReadTensor
from decentra.models.folder import open_checkpoint, save_checkpoint
from decentra.models.hf.card import UNKNOWN_LICENCE, escape, front_matter, read_licence
from decentra.models.hf.pretrained import build_meta_model
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.models.moe.experts import count_experts

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

Report = dict[str, Any]  # the result of a tool, as its command prints it with --json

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


def open_compatible(stack: ExitStack, folders: Sequence[Path]) -> list[CheckpointReader]:
    """Opens models whose weights can be combined. They stay open as long as `stack`.

    Raises:
        ConfigError: A model has another architecture or vocabulary than the first.
    """
    models = [stack.enter_context(open_checkpoint(folder)) for folder in folders]
    for other in models[1:]:
        _check_same_architecture(models[0], other)
        _check_same_vocabulary(models[0], other)
    return models


def save_derived(
    target: Path, source: CheckpointReader, config: PreTrainedConfig, read: ReadTensor, command: str
) -> None:
    """Writes a model that is derived from `source`, with its tokenizer, template and licence.

    Args:
        target: The new folder.
        source: Also gives the convention for tensor names, if it is of the same family.
        config: The new model's configuration.
        read: Returns the new model's tensors.
        command: The one of `decentra model` that made it, for the model card.
    """
    metadata = front_matter("transformers", read_licence(source.folder) or UNKNOWN_LICENCE)
    card = f"{metadata}\n\n# {escape(target.name)}\n\nMade with `decentra model {command}`.\n"
    files = sanitiser.read_auxiliary_files(source.folder) | {README_FILE: card.encode()}
    is_same_family = config.model_type == source.config.model_type
    named_like = source.weights if is_same_family else None
    save_checkpoint(target, config, read, files, named_like=named_like)


def describe_experts(config: PreTrainedConfig) -> str:
    """Returns "dense", or for example "8 experts, 2 per token"."""
    num_experts = count_experts(build_meta_model(config))
    if not num_experts:
        return "dense"
    top_k = getattr(config.get_text_config(), "num_experts_per_tok", None)
    if not top_k:
        return f"{num_experts} experts"
    return f"{num_experts} experts, {top_k} per token"


def _check_same_architecture(first: CheckpointReader, other: CheckpointReader) -> None:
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


def _check_same_vocabulary(first: CheckpointReader, other: CheckpointReader) -> None:
    """Special tokens that only one of the vocabularies has do not count."""
    first_files = sanitiser.read_auxiliary_files(first.folder, sanitiser.is_tokenizer_file)
    other_files = sanitiser.read_auxiliary_files(other.folder, sanitiser.is_tokenizer_file)
    if not first_files or not other_files or first_files == other_files:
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


def _read_vocabulary(checkpoint: CheckpointReader) -> tuple[dict[int, str], set[int]]:
    """Returns the tokens by id, and the ids of the special ones."""
    tokenizer = load_tokenizer(checkpoint.folder)
    tokens = {token_id: token for token, token_id in tokenizer.get_vocab().items()}
    return tokens, set(tokenizer.added_tokens_decoder)
