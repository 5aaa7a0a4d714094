"""Validates the initial model of a new run, and collects the model files that peers download.

This applies to recipe runs, which use the built-in training script. The model is either pretrained
or randomly initialised. This module does not load pretrained weights. Its only network access is to
the Hugging Face Hub.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

lazy from transformers import GenerationConfig, PreTrainedModel, PreTrainedTokenizerBase
lazy from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

from decentra.data.files import check_permitted
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.download import download_extras, resolve_model
from decentra.hub.files import CONFIG_FILE, INDEX_FILE, PROVENANCE_FILES, TensorFiles, read_json
from decentra.hub.sanitiser import (
    GENERATION_CONFIG,
    TEMPLATE_FILE,
    TOKENIZER_CONFIG,
    UNTRAINED_TOKENS_FILE,
)
from decentra.models.hf import pretrained
from decentra.models.hf.architecture import check_has_plain_head
from decentra.models.hf.gguf_tokenizer import describe_serving_limits
from decentra.models.hf.meta_model import build_meta_model, check_is_causal_lm, load_model_config
from decentra.models.hf.new_tokenizer import check_vocabulary, make_byte_tokenizer, open_tokenizer
from decentra.models.hf.quantization import check_can_finetune
from decentra.models.hf.tokenizer import (
    PLAIN_TEMPLATE,
    check_chat_template,
    load_tokenizer,
    tokenizer_files,
)
from decentra.models.hf.untrained_tokens import find_untrained
from decentra.models.scratch import check_keys, make_config
from decentra.runtime import activity

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

# These config.json keys describe a saved checkpoint, so they do not apply to training from scratch.
_CHECKPOINT_KEYS = ("architectures", "auto_map", "quantization_config", "dtype", "torch_dtype")


@dataclass(frozen=True)
class InitialModel:
    """The initial model of a recipe run.

    Attributes:
        config: The model's configuration.
        files: The files that peers download from the host, keyed by file name.
        folder: The checkpoint folder, or None for random initialization. For an adapter run on a
            Hub model, the folder may not contain the weights.
        hub: The model's `name@commit` on the Hub, or None for other models.
        has_untrained_end_of_turn: Whether the model cannot end an answer unless its output layer
            is trained.
    """

    config: PreTrainedConfig
    files: Mapping[str, bytes | Path]
    folder: Path | None = None
    hub: str | None = None
    has_untrained_end_of_turn: bool = False


# ---------------------------------------------------------------- pretrained models


def open_pretrained(model: str, *, is_full: bool, chat_template: str | None) -> InitialModel:
    """Validates a pretrained model, and collects the files that peers download from the host.

    The weights are not downloaded, so an unsupported model is rejected before any large download.

    Args:
        model: A local folder, or a name on the Hugging Face Hub.
        is_full: Whether peers train the full weights instead of an adapter.
        chat_template: A Jinja template that overrides the model's chat template.

    Raises:
        ConfigError: If the model cannot be trained with these options.
    """
    source, hub = resolve_model(model, with_weights=False)
    if hub is None and not any(source.glob("*.safetensors")):
        raise ConfigError(
            f"{source} has no safetensors weights; convert the weights to safetensors, since other "
            "formats can contain executable code"
        )
    sanitiser.check_links(source)  # Peers receive these files.
    config = load_model_config(source)
    tokenizer = load_tokenizer(source)
    check_is_causal_lm(config)
    check_can_finetune(config, model, is_full=is_full)
    meta_model = build_meta_model(config)
    check_has_plain_head(meta_model)

    files: dict[str, bytes | Path] = dict(sanitiser.read_auxiliary_files(source))
    if chat_template is not None or not tokenizer.chat_template:
        _set_chat_template(tokenizer, chat_template)
        files[TEMPLATE_FILE] = tokenizer.chat_template.encode()
    generation = pretrained.load_generation_config(source)
    files[GENERATION_CONFIG] = _generation_config_file(generation, config, tokenizer)
    if (source / TOKENIZER_CONFIG).is_file():
        # Store the class explicitly, because older tokenizers read it from config.json, which an
        # adapter folder does not contain.
        class_override = {"tokenizer_class": type(tokenizer).__name__}
        class_override |= read_json(source / TOKENIZER_CONFIG)
        files[TOKENIZER_CONFIG] = json.dumps(class_override).encode()
    if hub is None and not is_full:
        files |= _weight_files(source)
    end_of_turn = _checked_end_of_turn(meta_model, tokenizer)
    candidates = set(tokenizer.added_tokens_decoder)
    if end_of_turn is not None:
        candidates.add(end_of_turn)
    if untrained := find_untrained(candidates, meta_model, source, hub):
        files[UNTRAINED_TOKENS_FILE] = json.dumps(untrained).encode()
    if hub is not None:
        download_extras(source, hub, PROVENANCE_FILES)
    return InitialModel(config, files, source, hub, end_of_turn in untrained)


def _checked_end_of_turn(
    meta_model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase
) -> int | None:
    """Returns the token that ends answers. Raises ConfigError if the model lacks that token."""
    token = _end_of_turn(tokenizer)
    if token is None:
        token = tokenizer.eos_token_id
    if token is None:
        return None
    name = repr(tokenizer.convert_ids_to_tokens(token))[:80]
    hint = "pass --chat-template FILE that ends answers with a token the model was trained on"
    vocab_size = len(meta_model.get_output_embeddings().weight)
    if token >= vocab_size:
        raise ConfigError(
            f"answers end with {name}, which is token {token}, but the model has only "
            f"{vocab_size} tokens. Use the model's own tokenizer, or {hint}"
        )
    return token


def _end_of_turn(tokenizer: PreTrainedTokenizerBase) -> int | None:
    if not tokenizer.chat_template:
        return None
    token: int | None = get_chat_template_end_of_turn_token_id(tokenizer)
    return token


def _set_chat_template(tokenizer: PreTrainedTokenizerBase, chat_template: str | None) -> None:
    tokenizer.chat_template = chat_template or PLAIN_TEMPLATE
    check_chat_template(tokenizer)
    if chat_template is None:
        warnings.warn(
            "the model has no chat template: chats are written as 'User: ...' and "
            "'Assistant: ...' (override with --chat-template FILE)",
            stacklevel=4,
        )


def _generation_config_file(
    generation: GenerationConfig | None,
    config: PreTrainedConfig,
    tokenizer: PreTrainedTokenizerBase,
) -> bytes:
    """Returns generation_config.json with the end-of-turn token added to the EOS tokens.

    TRL trains the model to end each answer with the chat template's end-of-turn token.
    """
    generation = generation or GenerationConfig.from_model_config(config)
    known_eos_ids = generation.eos_token_id
    candidates = list(known_eos_ids) if isinstance(known_eos_ids, list) else [known_eos_ids]
    candidates += [tokenizer.eos_token_id, _end_of_turn(tokenizer)]
    eos_tokens = [token for token in dict.fromkeys(candidates) if token is not None]
    generation.eos_token_id = eos_tokens or None
    return str(generation.to_json_string()).encode()


def _weight_files(source: Path) -> dict[str, Path]:
    """Returns only the weight files that transformers would load, ignoring duplicate copies."""
    with TensorFiles(source) as checkpoint:
        names = set(checkpoint.files)
    if (source / INDEX_FILE).is_file():
        names.add(INDEX_FILE)
    return {name: source / name for name in names}


# ---------------------------------------------------------------- random weights


def read_model_config(path: Path, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Reads a transformers config.json from a file or folder, and applies `changes` to it.

    Raises:
        ConfigError: If the configuration is missing or invalid, or `changes` has an unknown key.
    """
    file = path / CONFIG_FILE if path.is_dir() else path
    check_permitted(file)
    if not file.is_file():
        raise ConfigError(f"--config {path}: no such file; pass a transformers config.json")
    values = {key: value for key, value in read_json(file).items() if key not in _CHECKPOINT_KEYS}
    if "model_type" not in values:
        raise ConfigError(f"--config {path} has no model_type; pass a transformers config.json")
    if changes:
        check_keys(values, changes)
    return values | dict(changes)


def new_model(
    values: Mapping[str, Any], tokenizer_source: str | Path | None, chat_template: str | None
) -> InitialModel:
    """Returns the configuration and files for a model that is trained from scratch.

    The model's EOS token is set to the tokenizer's. It keeps its padding token only if the
    tokenizer reserves that token for padding.

    Args:
        values: The run's `model.config`.
        tokenizer_source: The source to pass to `open_tokenizer`, or None for byte-level tokens.
        chat_template: A Jinja chat template for the tokenizer.

    Raises:
        ConfigError: If the configuration is not trainable or does not match the tokenizer.
    """
    if tokenizer_source is None:
        tokenizer = make_byte_tokenizer()
    else:
        tokenizer = open_tokenizer(tokenizer_source, values.get("eos_token_id"))
    if chat_template is not None:
        _set_chat_template(tokenizer, chat_template)
    config = make_config({"vocab_size": len(tokenizer), **values})
    config.eos_token_id = tokenizer.eos_token_id
    # The padding token's embedding gets no gradient, and a family's default may be any other token.
    padding_ids = {tokenizer.pad_token_id} - {tokenizer.eos_token_id, tokenizer.bos_token_id}
    if getattr(config, "pad_token_id", None) not in (None, *padding_ids):
        config.pad_token_id = None
    _report_balancing_weight(values, config)
    check_vocabulary(tokenizer, config.vocab_size, reads_bytes=tokenizer_source is None)

    # transformers accepts some configurations that later fail at runtime or do not train.
    _check_heads(config)
    _check_routing(config)
    check_has_plain_head(build_meta_model(config))
    if notice := describe_serving_limits(tokenizer, config.model_type):
        warnings.warn(notice, stacklevel=1)
    files = tokenizer_files(tokenizer)
    files[CONFIG_FILE] = config.to_json_string().encode()
    files[GENERATION_CONFIG] = _generation_config_file(None, config, tokenizer)
    return InitialModel(config, files)


def _report_balancing_weight(values: Mapping[str, Any], config: PreTrainedConfig) -> None:
    configured_weight = values.get("router_aux_loss_coef")
    if configured_weight is not None and configured_weight != getattr(
        config, "router_aux_loss_coef", configured_weight
    ):
        activity.print_line(
            f"router_aux_loss_coef is raised from {configured_weight} to "
            f"{config.router_aux_loss_coef}, as lower values leave experts underused; "
            "--sft router_aux_loss_coef overrides this"
        )


def _check_heads(config: PreTrainedConfig) -> None:
    num_heads = getattr(config, "num_attention_heads", None)
    num_kv_heads = getattr(config, "num_key_value_heads", None)
    if num_heads and num_kv_heads and num_heads % num_kv_heads:
        raise ConfigError(
            f"model.config: num_attention_heads {num_heads} is not a multiple of "
            f"num_key_value_heads {num_kv_heads}"
        )


def _check_routing(config: PreTrainedConfig) -> None:
    top_k = getattr(config, "num_experts_per_tok", None)
    num_experts = getattr(config, "num_experts", getattr(config, "num_local_experts", None))
    if not (isinstance(top_k, int) and isinstance(num_experts, int)):
        return
    if top_k < 1:
        raise ConfigError(f"model.config: num_experts_per_tok must be at least 1, got {top_k}")
    if top_k > num_experts:
        raise ConfigError(
            f"model.config: num_experts_per_tok {top_k} exceeds num_experts {num_experts}"
        )
