"""Extracts the model settings that must match across peers for their weights to be compatible.

Two models with identical tensor shapes can still differ in label order or in the number of
attention heads. A run records such settings, and `sidecar.model_check` compares each peer's
settings with the recorded values. Only keys that are present on both sides are compared. Personal
tensors stay local to each peer, so the settings of fully personal modules may differ.

Every setting that transformers reads is compared unless this module explicitly excludes it.
Comparing too many settings is the safer mistake: it causes an error that reports the key, whereas
an undetected mismatch silently corrupts training.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from decentra.deltas.fragments.layout import unwrapped_name
from decentra.hub.config_keys import filter_config
from decentra.hub.sentence_files import HEAD_CLASSES, TRANSFORMER_CLASS
from decentra.models.hf.classes import class_path, is_sentence_model, is_transformers_model
from decentra.models.hf.sentence_models import module_settings

# Regular expressions for config keys that may differ between peers.
_IGNORED_KEYS = (
    # Model origin, storage format and implementation options.
    r"_.*|architectures|transformers_version|tokenizer_class|(.*_)?dtype",
    r"use_cache|.*_kernels|.*flash_att.*|.*_compile|.*checkpoint(ing)?|pretraining_tp",
    r"chunk_size_(feed_forward|lm_head)|unpad_inputs",
    # Optional outputs of the forward pass.
    r"return_dict|output_(attentions|hidden_states|router_logits|past)",
    # Weight initialisation.
    r"(.*_)?init(ializer)?(_.*)?",
    # Loss settings and training-only noise.
    r"(.*_)?loss(_.*)?|.*_cost|label_smoothing|ctc_zero_infinity|(.*_)?ignore_index",
    r"(class|dice|mask|no_object|cross_entropy|contrastive)_weight|eos_coefficient|focal_alpha",
    r".*jitter.*|apply_spec_augment|mask_(time|feature)_(prob|length|min_masks)",
    # `Trainer` copies the pad, BOS and EOS ids from the tokenizer. The rest affect only `generate`.
    r"(pad|bos|eos|forced_bos|forced_eos)_token_id",
    r"forced_decoder_ids|(begin_)?suppress_tokens|max_length",
    # Any relevant difference in these settings already shows up in the tensor names and shapes.
    r"(.*_)?vocab_size|tie_word_embeddings|embedding_dimension",
    # Input truncation and padding in sentence-transformers.
    r"processing_kwargs|query_length|document_length",
)
_IGNORED_KEY = re.compile("|".join(_IGNORED_KEYS))
_DROPOUT_KEY = re.compile(r".*drop.*")
_UNNAMED_LABEL = re.compile(r"LABEL_\d+")
_LAZILY_SET_KEYS = ("problem_type", "num_buckets")
_LABEL_KEYS = ("id2label", "label2id", "problem_type")


def extract_model_settings(model: nn.Module, personal: Collection[Tensor] = ()) -> dict[str, str]:
    """Returns the model settings that must be identical on all peers of a run.

    Args:
        model: Any model. Settings are collected only from its transformers and
            sentence-transformers submodules.
        personal: The tensors that stay local to each peer. A submodule is skipped if all of its
            parameters are personal. Label settings are skipped if the classifier head is personal,
            which is assumed if a personal tensor has one row per label.

    Returns:
        The JSON-encoded values, keyed by a path such as "config.text_config.hidden_act".
    """
    personal_ids = {id(tensor) for tensor in personal}
    model_settings = {}
    for path, settings in _submodule_settings(model, "", personal_ids):
        prefix = unwrapped_name(path).removeprefix("base_model.model.")  # strip the PEFT prefix
        for key, value in settings.items():
            if not _is_ignored(key.rpartition(".")[2], value):
                model_settings[prefix + key] = json.dumps(value, sort_keys=True, ensure_ascii=False)
    return model_settings


def _submodule_settings(
    module: nn.Module, path: str, personal_ids: Collection[int]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields a (dot-terminated path, settings) pair for each submodule that has settings."""
    if is_transformers_model(module):
        if not _is_personal(module, personal_ids):
            yield f"{path}config.", _transformers_settings(module, personal_ids)
        return
    if is_sentence_model(module):
        classes = [type(child).__name__ for child in module.children()]
        yield path, {"modules": [name for name in classes if name != "Dropout"]}
    is_known = class_path(module) in (TRANSFORMER_CLASS, *HEAD_CLASSES)
    if is_known and not _is_personal(module, personal_ids):
        yield path, _as_json(module_settings(module))
    for name, child in module.named_children():
        yield from _submodule_settings(child, f"{path}{name}.", personal_ids)


def _is_personal(module: nn.Module, personal_ids: Collection[int]) -> bool:
    are_personal = [id(parameter) in personal_ids for parameter in module.parameters()]
    return bool(are_personal) and all(are_personal)


def _is_ignored(key: str, value: object) -> bool:
    # Boolean dropout flags, such as ESM's `token_dropout`, also affect inference and must match.
    is_dropout_rate = _DROPOUT_KEY.fullmatch(key) is not None and not isinstance(value, bool)
    return is_dropout_rate or _IGNORED_KEY.fullmatch(key) is not None


def _transformers_settings(model: Any, personal_ids: Collection[int]) -> dict[str, Any]:
    values = _as_json(model.config.to_dict())
    settings = _flatten(model.config, filter_config(values, dropped=[]))
    labels_shape = (model.config.num_labels,)
    has_personal_labels = any(
        id(parameter) in personal_ids and parameter.shape[:1] == labels_shape
        for parameter in model.parameters()
    )
    if has_personal_labels:
        return {key: value for key, value in settings.items() if key not in _LABEL_KEYS}
    return settings


def _as_json(values: Mapping[str, Any]) -> dict[str, Any]:
    """Converts settings to JSON types, dropping `quantization_config` and normalising 1.0 to 1."""

    def parse_float(text: str) -> float:
        number = float(text)
        return int(number) if number.is_integer() else number

    def without_quantization(entries: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in entries.items() if key != "quantization_config"}

    text = json.dumps(values, skipkeys=True, default=lambda _object: None)
    decoded: dict[str, Any] = json.loads(
        text, parse_float=parse_float, object_hook=without_quantization
    )
    return decoded


def _flatten(config: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Flattens sub-configs such as `text_config` into dotted keys."""
    settings = {}
    for key, value in _without_unset(values).items():
        section = getattr(config, key, None) if key in config.sub_configs else None
        if hasattr(section, "sub_configs"):
            for inner_key, inner_value in _flatten(section, value).items():
                settings[f"{key}.{inner_key}"] = inner_value
        else:
            settings[key] = value
    return settings


def _without_unset(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings without entries that are unset, placeholders, or have no effect."""
    settings = dict(values)
    for key in _LAZILY_SET_KEYS:
        if settings.get(key) is None:
            settings.pop(key, None)
    if all(map(_UNNAMED_LABEL.fullmatch, settings.get("label2id") or ())):
        settings.pop("label2id", None)

    rope = settings.get("rope_parameters")
    if isinstance(rope, dict) and "rope_type" in rope:
        # Older configs use the key `type`, which transformers retains alongside `rope_type`.
        settings["rope_parameters"] = {key: rope[key] for key in rope if key != "type"}
        if rope["rope_type"] == "default":  # only scaled RoPE depends on the context length
            settings.pop("max_position_embeddings", None)
    return settings
