"""Checks the model with which a recipe run begins, and collects the files that its peers get.

It holds no weights of a pretrained model. The only network access is to the Hugging Face Hub.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.download import download_extras, resolve_model
from decentra.hub.files import CONFIG_FILE, INDEX_FILE, README_FILE, TensorFiles, read_json
from decentra.hub.sanitiser import GENERATION_CONFIG, TEMPLATE_FILE, TOKENIZER_CONFIG
from decentra.models.hf import pretrained
from decentra.models.hf.architecture import check_has_plain_head
from decentra.models.hf.new_tokenizer import check_vocabulary, make_byte_tokenizer, open_tokenizer
from decentra.models.hf.quantization import check_can_finetune
from decentra.models.hf.tokenizer import (
    PLAIN_TEMPLATE,
    check_chat_template,
    load_tokenizer,
    tokenizer_files,
)
from decentra.models.hf.untrained_tokens import is_untrained
from decentra.models.scratch import check_keys, make_config
from decentra.runtime import activity

if TYPE_CHECKING:
    from transformers import (
        GenerationConfig,
        PreTrainedConfig,
        PreTrainedModel,
        PreTrainedTokenizerBase,
    )

# These keys of a config.json describe a checkpoint, and a run from scratch has none.
_CHECKPOINT_KEYS = ("architectures", "auto_map", "quantization_config", "dtype", "torch_dtype")


@dataclass(frozen=True)
class InitialModel:
    """The model with which a recipe run begins.

    Attributes:
        config: Its configuration.
        files: The files that peers get from the host, by name.
        folder: Its checkpoint, or None for random weights. Below an adapter, the weights of a
            model on the Hub may be missing there.
        hub: `name@commit` if it is on the Hub.
    """

    config: PreTrainedConfig
    files: Mapping[str, bytes | Path]
    folder: Path | None = None
    hub: str | None = None


# ---------------------------------------------------------------- a checkpoint


def open_pretrained(model: str, *, is_full: bool, chat_template: str | None) -> InitialModel:
    """Checks a pretrained model, and collects the files that peers get from the host.

    It downloads no weights, so that a model is refused before that.

    Args:
        model: A folder, or a name on the Hugging Face Hub.
        is_full: Peers are to train the weights themselves.
        chat_template: A Jinja template that replaces the model's.

    Raises:
        ConfigError: The model cannot be trained in this way.
    """
    source, hub = resolve_model(model, with_weights=False)
    if hub is None and not any(source.glob("*.safetensors")):
        raise ConfigError(
            f"{source} has no weights in safetensors; "
            "convert them, since other formats can hold code"
        )
    config = pretrained.load_model_config(source)
    tokenizer = load_tokenizer(source)
    pretrained.check_is_causal_lm(config)
    check_can_finetune(config, model, is_full=is_full)
    meta_model = pretrained.build_meta_model(config)
    check_has_plain_head(meta_model)

    files: dict[str, bytes | Path] = dict(sanitiser.read_auxiliary_files(source))
    if chat_template is not None or not tokenizer.chat_template:
        _set_chat_template(tokenizer, chat_template)
        files[TEMPLATE_FILE] = tokenizer.chat_template.encode()
    generation = pretrained.load_generation_config(source)
    files[GENERATION_CONFIG] = _generation_config_file(generation, config, tokenizer)
    if (source / TOKENIZER_CONFIG).is_file():
        # Older tokenizers take their class from config.json, and an adapter has no such file.
        with_class = {"tokenizer_class": type(tokenizer).__name__}
        with_class |= read_json(source / TOKENIZER_CONFIG)
        files[TOKENIZER_CONFIG] = json.dumps(with_class).encode()
    if hub is None and not is_full:
        files |= _weight_files(source)
    base = InitialModel(config, files, source, hub)
    _check_end_of_turn(base, meta_model, tokenizer, is_full=is_full)
    if hub is not None:
        download_extras(source, hub, [README_FILE])  # for its licence
    return base


def _check_end_of_turn(
    base: InitialModel,
    meta_model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    *,
    is_full: bool,
) -> None:
    """Checks that the model can learn to write the token that ends an answer."""
    token = _end_of_turn(tokenizer)
    if token is None:
        token = tokenizer.eos_token_id
    if token is None:
        return
    name = repr(tokenizer.convert_ids_to_tokens(token))[:80]
    remedy = "give --chat-template FILE that ends answers with a token that the model knows"
    vocab_size = len(meta_model.get_output_embeddings().weight)
    if token >= vocab_size:
        raise ConfigError(
            f"answers end with {name}, which is token {token}, but the model has only "
            f"{vocab_size} tokens. Take the tokenizer that belongs to it, or {remedy}"
        )
    assert base.folder is not None
    if not is_full and is_untrained(token, meta_model, base.folder, base.hub):
        warnings.warn(
            f"answers end with {name}, which is untrained in this model. An adapter cannot learn "
            "it, so after training on chats the answers would not end. Take the model's "
            f"instruction-tuned version, or --full, or {remedy}",
            stacklevel=4,
        )


def _end_of_turn(tokenizer: PreTrainedTokenizerBase) -> int | None:
    if not tokenizer.chat_template:
        return None
    from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

    token: int | None = get_chat_template_end_of_turn_token_id(tokenizer)
    return token


def _set_chat_template(tokenizer: PreTrainedTokenizerBase, chat_template: str | None) -> None:
    tokenizer.chat_template = chat_template or PLAIN_TEMPLATE
    check_chat_template(tokenizer)
    if chat_template is None:
        warnings.warn(
            "the model has no chat template: chats are written as 'User: ...' and "
            "'Assistant: ...' (another one: --chat-template FILE)",
            stacklevel=4,
        )


def _generation_config_file(
    generation: GenerationConfig | None,
    config: PreTrainedConfig,
    tokenizer: PreTrainedTokenizerBase,
) -> bytes:
    """Returns generation_config.json, with the chat template's end of turn among the EOS tokens.

    TRL teaches the model to end its answers with that token.
    """
    from transformers import GenerationConfig

    generation = generation or GenerationConfig.from_model_config(config)
    known = generation.eos_token_id
    candidates = list(known) if isinstance(known, list) else [known]
    candidates += [tokenizer.eos_token_id, _end_of_turn(tokenizer)]
    eos_tokens = [token for token in dict.fromkeys(candidates) if token is not None]
    generation.eos_token_id = eos_tokens or None
    return str(generation.to_json_string()).encode()


def _weight_files(source: Path) -> dict[str, Path]:
    """Returns the files that transformers would load. Some folders have the weights twice."""
    with TensorFiles(source) as checkpoint:
        names = set(checkpoint.files)
    if (source / INDEX_FILE).is_file():
        names.add(INDEX_FILE)
    return {name: source / name for name in names}


# ---------------------------------------------------------------- random weights


def read_model_config(path: Path, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values in a config.json of transformers or its folder, with some changed.

    Raises:
        ConfigError: There is no such configuration, or it has no key of a change.
    """
    file = path / CONFIG_FILE if path.is_dir() else path
    if not file.is_file():
        raise ConfigError(f"--config {path}: no such file; give a config.json of transformers")
    values = {key: value for key, value in read_json(file).items() if key not in _CHECKPOINT_KEYS}
    if "model_type" not in values:
        raise ConfigError(f"--config {path} has no model_type; give a config.json of transformers")
    if changes:
        check_keys(values, changes)
    return values | dict(changes)


def new_model(
    values: Mapping[str, Any], tokenizer_source: str | Path | None, chat_template: str | None
) -> InitialModel:
    """Describes a model that is trained from scratch. It has the EOS token of its tokenizer.

    Args:
        values: The run's `model.config`.
        tokenizer_source: As for `open_tokenizer`. Without one, bytes are the tokens.
        chat_template: A Jinja template for the tokenizer.

    Raises:
        ConfigError: The model could not be trained, or does not fit the tokenizer.
    """
    if tokenizer_source is None:
        tokenizer = make_byte_tokenizer()
    else:
        tokenizer = open_tokenizer(tokenizer_source, values.get("eos_token_id"))
    if chat_template is not None:
        _set_chat_template(tokenizer, chat_template)
    config = make_config({"vocab_size": len(tokenizer), **values})
    config.eos_token_id = tokenizer.eos_token_id
    _announce_balancing_weight(values, config)
    check_vocabulary(tokenizer, config.vocab_size, reads_bytes=tokenizer_source is None)

    # transformers builds some shapes that then fail, or do not learn.
    _check_heads(config)
    _check_routing(config)
    check_has_plain_head(pretrained.build_meta_model(config))
    files = tokenizer_files(tokenizer)
    files[CONFIG_FILE] = config.to_json_string().encode()
    files[GENERATION_CONFIG] = _generation_config_file(None, config, tokenizer)
    return InitialModel(config, files)


def _announce_balancing_weight(values: Mapping[str, Any], config: PreTrainedConfig) -> None:
    named = values.get("router_aux_loss_coef")
    if named is not None and named != getattr(config, "router_aux_loss_coef", named):
        activity.print_line(
            f"router_aux_loss_coef is raised from {named} to {config.router_aux_loss_coef}, as "
            "experts of a new model starve with less; --sft router_aux_loss_coef overrides that"
        )


def _check_heads(config: PreTrainedConfig) -> None:
    num_heads = getattr(config, "num_attention_heads", None)
    num_kv_heads = getattr(config, "num_key_value_heads", None)
    if num_heads and num_kv_heads and num_heads % num_kv_heads:
        raise ConfigError(
            f"model.config: num_attention_heads {num_heads} is no multiple of "
            f"num_key_value_heads {num_kv_heads}"
        )


def _check_routing(config: PreTrainedConfig) -> None:
    top_k = getattr(config, "num_experts_per_tok", None)
    num_experts = getattr(config, "num_experts", getattr(config, "num_local_experts", None))
    if not (isinstance(top_k, int) and isinstance(num_experts, int)):
        return
    if top_k < 1:
        raise ConfigError(f"model.config: expected num_experts_per_tok of 1 or more, got {top_k}")
    if top_k > num_experts:
        raise ConfigError(
            f"model.config: num_experts_per_tok {top_k} is more than num_experts {num_experts}"
        )
