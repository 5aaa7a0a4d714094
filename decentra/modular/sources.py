"""Opens the input models for merging, upcycling or slicing, and checks their compatibility.

A *source* is one such input: a full model or a PEFT adapter. Its auxiliary files are the files
other than the weights, such as the tokenizer and the licence.
"""

import os
import warnings
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from huggingface_hub import constants
lazy from transformers import PreTrainedConfig, PreTrainedTokenizerBase

from decentra.config import is_pinned_hub_name
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.download import download_extras, download_weights, resolve_model
from decentra.hub.files import PROVENANCE_FILES
from decentra.inference.model_source import open_model
from decentra.inference.routing.library import ADAPTERS_FOLDER, is_library
from decentra.models.ancestry.folders import read_record
from decentra.models.checkpoints import CheckpointReader, ReadTensor
from decentra.models.folder import open_checkpoint
from decentra.models.hf.adapter_config import load_adapter_config
from decentra.models.hf.meta_model import build_meta_model, load_model_config
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.models.lora_factors import LoraFactors, read_factors, with_changes
from decentra.models.moe.experts import count_experts
from decentra.protocol.auth.invite import is_invite
from decentra.runs.creating.initial_adapter import InitialAdapter
from decentra.runs.loading import get_adapter_base, load_for_inference
lazy from decentra.models.hf.types import Model

Report = dict[str, Any]  # an operation's result, which the CLI prints with --json

_DO_NOT_MERGE = "models with different architectures cannot be merged"
# Models that differ in any of these keys are incompatible, even if their tensor shapes match.
_DEFINING_CONFIG_KEYS = (
    "model_type",
    "num_attention_heads",
    "num_key_value_heads",
    "hidden_act",
    "rope_parameters",
)
# Differences in these keys do not trigger a warning.
_IGNORED_CONFIG_KEYS = {
    "_name_or_path",
    "architectures",
    "attention_dropout",
    "bos_token_id",
    "dtype",
    "eos_token_id",
    "initializer_range",
    "output_router_logits",
    "pad_token_id",
    "router_aux_loss_coef",
    "tie_word_embeddings",
    "transformers_version",
    "use_cache",
}


@dataclass(frozen=True)
class Source:
    """A full model or an adapter used as input to an operation.

    Attributes:
        name: The name given by the user. For a base model, an absolute path or `name@commit`.
        folder: The folder with the source's files. Base model weights are downloaded lazily.
        base: The base model if the source is an adapter. Set by `open_sources`.
    """

    name: str
    folder: Path
    base: Source | None = None

    @property
    def is_adapter(self) -> bool:
        """Whether the source is a PEFT adapter."""
        return (self.folder / sanitiser.ADAPTER_CONFIG).is_file()

    @cached_property
    def config(self) -> PreTrainedConfig:
        """The model configuration. For an adapter, this is the base model's configuration."""
        return load_model_config(self.folder) if self.base is None else self.base.config

    @cached_property
    def files(self) -> dict[str, bytes]:
        """The auxiliary files by name. An adapter inherits missing files from its base model."""
        files = sanitiser.read_auxiliary_files(self.folder)
        base_files = {} if self.base is None else self.base.files
        if sanitiser.TOKENIZER_CONFIG in files or sanitiser.TOKENIZER_FILE in files:
            base_files = {
                name: base_files[name]
                for name in base_files
                if not sanitiser.is_tokenizer_file(name)
            }
        return base_files | files

    @cached_property
    def tokenizer(self) -> PreTrainedTokenizerBase | None:
        """The tokenizer, or None if the source has no tokenizer files."""
        if not any(map(sanitiser.is_tokenizer_file, self.files)):
            return None
        with sanitiser.view(self.files) as folder:
            return load_tokenizer(folder)

    @cached_property
    def factors(self) -> LoraFactors:
        """The adapter's LoRA factors. Raises ConfigError if the adapter is not plain LoRA."""
        assert self.base is not None
        saved = load_adapter_config(self.folder)
        adapter = InitialAdapter(self.name, self.folder, saved, self.base.name, self.base.folder)
        lora = adapter.lora_config()
        return read_factors(adapter.read_saved(self.config), self.config, lora, self.name)

    def weights_folder(self) -> Path:
        """Returns the folder with the model weights, or the base model weights for an adapter."""
        full_model = self.base or self
        return (
            download_weights(full_model.name)
            if is_pinned_hub_name(full_model.name)
            else full_model.folder
        )

    def load(self) -> Model:
        """Loads the model for inference. Raises the same errors as `load_for_inference`."""
        if self.base is None:
            return load_for_inference(self.weights_folder(), may_quantize=True)
        return load_for_inference(self.folder, self.base.name, may_quantize=True)


def open_base(model: str) -> Source:
    """Opens a base model from a local path or Hub ID without downloading its weights."""
    folder, hub = resolve_model(model, with_weights=False)
    if hub is not None:
        download_extras(folder, hub, PROVENANCE_FILES)
    sanitiser.check_links(folder)
    return Source(hub or str(folder.resolve()), folder)


def open_source(stack: ExitStack, location: str | Path) -> Source:
    """Opens a source until `stack` is closed. See `open_model` for valid locations and errors."""
    folder = stack.enter_context(open_model(os.fspath(location)))
    if is_library(folder):
        raise ConfigError(f"{location} is a library; pass adapters from {folder / ADAPTERS_FOLDER}")
    sanitiser.check_links(folder)
    read_record(folder)  # A malformed ancestry is reported before the work.
    return Source("run" if is_invite(str(location)) else str(location), folder)


def _is_in_hub_cache(folder: Path) -> bool:
    return folder.resolve().is_relative_to(Path(constants.HF_HUB_CACHE).resolve())


def open_sources(
    stack: ExitStack, locations: Sequence[str | Path], base: str | None = None
) -> tuple[list[Source], Source | None]:
    """Opens models and adapters and checks that their weights can be combined.

    Args:
        stack: The exit stack that owns the opened sources.
        locations: The source locations, in any form that `open_model` accepts.
        base: The common base model. Defaults to the base model in the adapter configs.

    Returns:
        The sources and the base model. The base model is None if there is none.

    Raises:
        ConfigError: If the sources differ in base model, architecture or vocabulary.
    """
    sources = [open_source(stack, location) for location in locations]
    adapters = [source for source in sources if source.is_adapter]
    base_source = None
    if adapters or base is not None:
        base_source = open_base(common_base(adapters, base, is_chosen=base is not None))
    sources = [
        replace(source, base=base_source) if source.is_adapter else source for source in sources
    ]
    for other in filter(None, [*sources[1:], base_source]):
        _check_same_architecture(sources[0], other)
        _check_same_vocabulary(sources[0], other)
    return sources, base_source


def common_base(adapters: Sequence[Source], base: str | None, *, is_chosen: bool) -> str:
    """Returns the adapters' common base model as an absolute path or `name@commit`.

    Args:
        adapters: The adapters to combine.
        base: The base model. Defaults to the base model in the first adapter's config.
        is_chosen: Whether the user specified `base`. If so, an adapter with a different base
            model causes a warning instead of an error.

    Raises:
        ConfigError: If the base model is not found or an adapter has a different base model.
    """
    try:
        pinned = open_base(base or get_adapter_base(adapters[0].folder)).name
    except ConfigError as error:
        raise ConfigError(
            f"the base model is missing: {error}. "
            "For 'model merge' and 'library add', specify one with --base"
        ) from None
    if (Path(pinned) / sanitiser.ADAPTER_CONFIG).is_file():
        raise ConfigError(f"the base model {pinned} is an adapter itself; specify a full model")
    if base is None and os.path.isabs(pinned) and _is_in_hub_cache(adapters[0].folder):
        raise ConfigError(
            f"{adapters[0].name} on the Hub has the local folder {pinned} as its base model; "
            "pass --base"
        )
    hub_name, _, commit = pinned.partition("@")
    for adapter in adapters:
        config = load_adapter_config(adapter.folder)
        base_name = str(config.base_model_name_or_path)
        if base_name == hub_name and config.revision not in (None, "main", commit):
            base_name += f"@{config.revision}"
        # Older Hub models can also be referenced without the owner prefix.
        if base_name in (hub_name, hub_name.partition("/")[2]) or _is_same_folder(
            base_name, pinned
        ):
            continue
        message = (
            f"{adapter.name} was trained on {base_name!r:.200}, but the base model is {pinned}"
        )
        if not is_chosen:
            raise ConfigError(f"{message}. If both have the same weights, add --base {pinned}")
        warnings.warn(f"{message}; the two must have the same weights", stacklevel=1)
    return pinned


def _is_same_folder(base_name: str, pinned: str) -> bool:
    return os.path.isdir(base_name) and os.path.realpath(base_name) == pinned


def open_checkpoints(stack: ExitStack, sources: Sequence[Source]) -> list[CheckpointReader]:
    """Opens the checkpoint of each source, using the base model's checkpoint for adapters.

    If only some of the models have tied embeddings, all checkpoints are read as untied.

    Raises:
        ConfigError: If a checkpoint cannot be downloaded or is quantized, or if tensor shapes
            differ between checkpoints.
    """
    checkpoints = [
        stack.enter_context(open_checkpoint(other.weights_folder())) for other in sources
    ]
    tied = [other for other in checkpoints if getattr(other.config, "tie_word_embeddings", False)]
    for checkpoint in tied if len(tied) < len(checkpoints) else ():
        checkpoint.untie()
    for source, checkpoint in zip(sources, checkpoints, strict=True):
        expected, actual = checkpoints[0].shapes, checkpoint.shapes
        for name in sorted(expected.keys() | actual.keys()):
            if actual.get(name) != expected.get(name):
                raise ConfigError(
                    f"{source.name}: the shape of {name} is {actual.get(name)}, but "
                    f"{sources[0].name} has {expected.get(name)}; {_DO_NOT_MERGE}"
                )
    return checkpoints


def tensor_reader(source: Source, checkpoint: CheckpointReader) -> ReadTensor:
    """Returns a function that reads tensors by name, applying the source's adapter in fp32."""
    return with_changes(checkpoint, source.factors) if source.is_adapter else checkpoint


def describe_experts(config: PreTrainedConfig) -> str:
    """Returns "dense" for a dense model, or a summary such as "8 experts, 2 per token"."""
    num_experts = count_experts(build_meta_model(config))
    if not num_experts:
        return "dense"
    top_k = getattr(config.get_text_config(), "num_experts_per_tok", None)
    if not top_k:
        return f"{num_experts} experts"
    return f"{num_experts} experts, {top_k} per token"


def _check_same_architecture(first: Source, other: Source) -> None:
    configs = [source.config.get_text_config() for source in (first, other)]
    common_keys = configs[0].to_dict().keys() & configs[1].to_dict().keys()
    for key in (*_DEFINING_CONFIG_KEYS, *sorted(common_keys - _IGNORED_CONFIG_KEYS)):
        expected, value = (getattr(config, key, None) for config in configs)
        if value == expected:
            continue
        difference = (
            f"{other.name}: {key} is {value!s:.200}, but {first.name} has {expected!s:.200}"
        )
        if key in _DEFINING_CONFIG_KEYS:
            raise ConfigError(f"{difference}; {_DO_NOT_MERGE}")
        warnings.warn(f"{difference}; check the output config.json", stacklevel=1)


def _check_same_vocabulary(first: Source, other: Source) -> None:
    """Raises ConfigError if the vocabularies differ, ignoring special tokens that only one has."""
    if first.tokenizer is None or other.tokenizer is None:
        return
    first_tokens = _tokens_by_id(first.tokenizer)
    other_tokens = _tokens_by_id(other.tokenizer)
    special = {*first.tokenizer.added_tokens_decoder, *other.tokenizer.added_tokens_decoder}
    ignored = special - (first_tokens.keys() & other_tokens.keys())
    for token_id in sorted((first_tokens.keys() | other_tokens.keys()) - ignored):
        if first_tokens.get(token_id) != other_tokens.get(token_id):
            raise ConfigError(
                f"{other.name}: token {token_id} differs from the token in {first.name}; "
                "models with different vocabularies cannot be merged"
            )


def _tokens_by_id(tokenizer: PreTrainedTokenizerBase) -> dict[int, str]:
    return {token_id: token for token, token_id in tokenizer.get_vocab().items()}
