"""Lists the settings of a model that decide what its weights mean. No I/O.

Two models with equal shapes may still number their labels differently, or split their attention
into other heads. A run records these settings, and `ipc.model_check` compares a peer's with them.

Every setting counts that transformers reads, unless it is listed here. A wrong refusal names its
key and is easy to resolve, whereas a missed difference spoils the run in silence.

Only keys that both sides have are compared.
"""

from __future__ import annotations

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

# Patterns of the keys in which peers may differ.
_FREE_KEYS = (
    # Where the model is from, and how it is stored and computed.
    r"_.*|architectures|transformers_version|tokenizer_class|(.*_)?dtype",
    r"use_cache|.*_kernels|.*flash_att.*|.*_compile|.*checkpoint(ing)?|pretraining_tp",
    r"chunk_size_(feed_forward|lm_head)|unpad_inputs",
    # These choose the further outputs of a call.
    r"return_dict|output_(attentions|hidden_states|router_logits|past)",
    # How the first weights were drawn.
    r"(.*_)?init(ializer)?(_.*)?",
    # The loss, and noise that only training adds.
    r"(.*_)?loss(_.*)?|.*_cost|label_smoothing|ctc_zero_infinity|(.*_)?ignore_index",
    r"(class|dice|mask|no_object|cross_entropy|contrastive)_weight|eos_coefficient|focal_alpha",
    r".*jitter.*|apply_spec_augment|mask_(time|feature)_(prob|length|min_masks)",
    # `Trainer` takes the first three from the tokenizer. The others matter only in `generate`.
    r"(pad|bos|eos|forced_bos|forced_eos)_token_id",
    r"forced_decoder_ids|(begin_)?suppress_tokens|max_length",
    # The tensors show these, where they matter.
    r"(.*_)?vocab_size|tie_word_embeddings|embedding_dimension",
    # How sentence-transformers cuts and pads its inputs.
    r"processing_kwargs|query_length|document_length",
)
_FREE_KEY = re.compile("|".join(_FREE_KEYS))
_DROPOUT_KEY = re.compile(r".*drop.*")
_UNNAMED_LABEL = re.compile(r"LABEL_\d+")
_SET_BY_FIRST_CALL = ("problem_type", "num_buckets")
_LABEL_KEYS = ("id2label", "label2id", "problem_type")


def meaning_of_weights(model: nn.Module, personal: Collection[Tensor] = ()) -> dict[str, str]:
    """Returns the settings in which the peers of a run have to agree.

    Args:
        model: Any model. Only its parts from transformers and sentence-transformers have settings.
        personal: Tensors of which each peer has its own. A part that has no others is left out, and
            so are a classifier's labels if one of them has a row for each.

    Returns:
        The JSON text of each value, by a path such as "config.text_config.hidden_act".
    """
    personal_ids = {id(tensor) for tensor in personal}
    meaning = {}
    for path, settings in _settings_of_parts(model, "", personal_ids):
        prefix = unwrapped_name(path).removeprefix("base_model.model.")  # PEFT's wrappers
        for key, value in settings.items():
            if not _is_free(key.rpartition(".")[2], value):
                meaning[prefix + key] = json.dumps(value, sort_keys=True, ensure_ascii=False)
    return meaning


def _settings_of_parts(
    module: nn.Module, path: str, personal_ids: Collection[int]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the path of each part that has settings, with a dot at its end, and its settings."""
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
        yield from _settings_of_parts(child, f"{path}{name}.", personal_ids)


def _is_personal(module: nn.Module, personal_ids: Collection[int]) -> bool:
    are_personal = [id(parameter) in personal_ids for parameter in module.parameters()]
    return bool(are_personal) and all(are_personal)


def _is_free(key: str, value: object) -> bool:
    # A flag such as ESM's `token_dropout` also changes what a trained model computes.
    is_dropout_rate = _DROPOUT_KEY.fullmatch(key) is not None and not isinstance(value, bool)
    return is_dropout_rate or _FREE_KEY.fullmatch(key) is not None


def _transformers_settings(model: Any, personal_ids: Collection[int]) -> dict[str, Any]:
    values = _as_json(model.config.to_dict())
    settings = _flatten(model.config, filter_config(values, dropped=[]))
    labels_shape = (model.config.num_labels,)
    has_own_labels = any(
        id(parameter) in personal_ids and parameter.shape[:1] == labels_shape
        for parameter in model.parameters()
    )
    if has_own_labels:
        return {key: value for key, value in settings.items() if key not in _LABEL_KEYS}
    return settings


def _as_json(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings as plain data, without quantisation. Equal numbers get equal types."""

    def parse_float(text: str) -> float:
        number = float(text)
        return int(number) if number.is_integer() else number

    def without_quantization(entries: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in entries.items() if key != "quantization_config"}

    text = json.dumps(values, skipkeys=True, default=lambda _object: None)
    plain: dict[str, Any] = json.loads(
        text, parse_float=parse_float, object_hook=without_quantization
    )
    return plain


def _flatten(config: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Gives the entries of sections such as `text_config` keys of their own."""
    settings = {}
    for key, value in _without_undecided(values).items():
        section = getattr(config, key, None) if key in config.sub_configs else None
        if hasattr(section, "sub_configs"):
            for inner_key, inner_value in _flatten(section, value).items():
                settings[f"{key}.{inner_key}"] = inner_value
        else:
            settings[key] = value
    return settings


def _without_undecided(values: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out the entries of one configuration whose present value decides nothing."""
    settings = dict(values)
    for key in _SET_BY_FIRST_CALL:
        if settings.get(key) is None:
            settings.pop(key, None)
    if all(map(_UNNAMED_LABEL.fullmatch, settings.get("label2id") or ())):
        settings.pop("label2id", None)

    rope = settings.get("rope_parameters")
    if isinstance(rope, dict) and "rope_type" in rope:
        # Older files say `type`, and transformers keeps that beside `rope_type`.
        settings["rope_parameters"] = {key: rope[key] for key in rope if key != "type"}
        if rope["rope_type"] == "default":  # only scaled frequencies depend on the length
            settings.pop("max_position_embeddings", None)
    return settings
