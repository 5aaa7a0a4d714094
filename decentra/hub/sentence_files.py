"""The allowlist that `sanitiser` applies to an untrusted model's sentence-transformers files.

sentence-transformers imports the classes specified in these files and passes the entries to their
constructors, so classes, keys and paths must all be allowlisted. Because every entry affects the
model's output, a file with an unknown entry is rejected rather than filtered.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from decentra.errors import IntegrityError
from decentra.hub.files import CONFIG_FILE, parse_json

MODULES_FILE = "modules.json"
MODEL_SETTINGS_FILE = "config_sentence_transformers.json"
TRANSFORMER_SETTINGS_FILE = "sentence_bert_config.json"

MODEL_CLASSES = ("SentenceTransformer", "CrossEncoder", "SparseEncoder")
TRANSFORMER_CLASS = "sentence_transformers.base.modules.transformer.Transformer"
# These modules may follow the transformer module.
HEAD_CLASSES = (
    "sentence_transformers.base.modules.dense.Dense",
    "sentence_transformers.base.modules.normalize.Normalize",
    "sentence_transformers.cross_encoder.modules.logit_score.LogitScore",
    "sentence_transformers.sentence_transformer.modules.dropout.Dropout",
    "sentence_transformers.sentence_transformer.modules.layer_norm.LayerNorm",
    "sentence_transformers.sentence_transformer.modules.pooling.Pooling",
    "sentence_transformers.sentence_transformer.modules.weighted_layer_pooling.WeightedLayerPooling",
    "sentence_transformers.sparse_encoder.modules.splade_pooling.SpladePooling",
)
ACTIVATION_CLASSES = (
    "torch.nn.modules.activation.ELU",
    "torch.nn.modules.activation.GELU",
    "torch.nn.modules.activation.LeakyReLU",
    "torch.nn.modules.activation.Mish",
    "torch.nn.modules.activation.ReLU",
    "torch.nn.modules.activation.SiLU",
    "torch.nn.modules.activation.Sigmoid",
    "torch.nn.modules.activation.Softplus",
    "torch.nn.modules.activation.Tanh",
    "torch.nn.modules.linear.Identity",
)

_Check = Callable[[Any], bool]

_WORD = re.compile(r"[\w-]{1,64}", re.ASCII)
_HEAD_SETTINGS_FILE = re.compile(rf"\d{{1,2}}_[A-Za-z]{{1,32}}/{re.escape(CONFIG_FILE)}", re.ASCII)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | None)


def _is_word(value: Any) -> bool:
    return value is None or (isinstance(value, str) and _WORD.fullmatch(value) is not None)


def _is_plain(value: Any) -> bool:
    """Returns whether a value is a number, a short identifier, or a list of such values."""
    items = value if isinstance(value, list) else [value]
    return all(_is_number(item) or _is_word(item) for item in items)


def _is_text(value: Any) -> bool:
    return isinstance(value, str | None)


def _one_of(*choices: str) -> _Check:
    return lambda value: value in choices


def _table_of(check: _Check) -> _Check:
    """Returns a validator for a dict that has arbitrary keys and values that satisfy `check`."""
    return lambda value: isinstance(value, dict) and all(map(check, value.values()))


def _record_of(checks: Mapping[str, _Check]) -> _Check:
    """Returns a validator for a dict whose keys are in `checks` and whose values satisfy them."""
    return lambda value: isinstance(value, dict) and _first_refused(value, checks) is None


def _first_refused(values: Mapping[str, Any], checks: Mapping[str, _Check]) -> str | None:
    for key, value in values.items():
        if key not in checks or not checks[key](value):
            return key
    return None


_MODEL_SETTINGS: dict[str, _Check] = {
    "activation_fn": _one_of(*ACTIVATION_CLASSES),
    "default_prompt_name": _is_text,
    "keep_in_fp32_modules": _is_plain,
    "max_active_dims": _is_number,
    "model_type": _one_of(*MODEL_CLASSES),
    "prompts": _table_of(_is_text),
    "similarity_fn_name": _is_word,
    "truncate_dim": _is_number,
}
_MODALITY_SETTINGS: dict[str, _Check] = {
    "format": _is_word,
    "method": _one_of(
        "forward",
        "get_audio_features",
        "get_image_features",
        "get_text_features",
        "get_video_features",
    ),
    "method_output_name": _is_plain,
}
_PROCESSING_SETTINGS: dict[str, _Check] = {
    "add_generation_prompt": _is_number,
    "add_special_tokens": _is_number,
    "max_length": _is_number,
    "pad_to_multiple_of": _is_number,
    "padding": _is_plain,
    "padding_side": _is_word,
    "truncation": _is_plain,
}
_TRANSFORMER_SETTINGS: dict[str, _Check] = {
    "document_length": _is_number,
    "modality_config": _table_of(_record_of(_MODALITY_SETTINGS)),
    "module_output_name": _is_word,
    "processing_kwargs": _table_of(_record_of(_PROCESSING_SETTINGS)),
    "query_length": _is_number,
    "transformer_task": _is_word,
    "unpad_inputs": _is_number,
}
_HEAD_SETTINGS: dict[str, _Check] = {
    "activation_function": _one_of(*ACTIVATION_CLASSES, "relu", "log1p_relu"),
    "bias": _is_number,
    "dimension": _is_number,
    "dropout": _is_number,
    "embedding_dimension": _is_number,
    "false_token_id": _is_number,
    "in_features": _is_number,
    "include_prompt": _is_number,
    "layer_start": _is_number,
    "module_input_name": _is_word,
    "module_output_name": _is_word,
    "num_hidden_layers": _is_number,
    "out_features": _is_number,
    "pooling_mode": _is_plain,
    "pooling_strategy": _is_word,
    "true_token_id": _is_number,
    "use_residual": _is_number,
}
_SETTINGS_BY_FILE = {
    MODEL_SETTINGS_FILE: _MODEL_SETTINGS,
    TRANSFORMER_SETTINGS_FILE: _TRANSFORMER_SETTINGS,
}


def is_sentence_file(name: str) -> bool:
    """Returns whether `name` is the name of a file that is specific to sentence-transformers."""
    is_listed = name == MODULES_FILE or name in _SETTINGS_BY_FILE
    return is_listed or _HEAD_SETTINGS_FILE.fullmatch(name) is not None


def module_folder(index: int, class_path: str) -> str:
    """Returns a module's subfolder, such as "1_Pooling", or "" (the root) for the first module."""
    class_name = class_path.rpartition(".")[2]
    return "" if index == 0 else f"{index}_{class_name}"


def parse_sentence_file(name: str, data: bytes) -> Any:
    """Parses and validates a sentence-transformers file, and returns its JSON value.

    Args:
        name: A file name for which `is_sentence_file` returns True.
        data: The file contents.

    Raises:
        IntegrityError: If the file is malformed or contains an entry that is not allowlisted.
    """
    if name == MODULES_FILE:
        return _parse_modules(data)
    settings = parse_json(data, f"the model's {name}")
    _check_entries(name, settings, _SETTINGS_BY_FILE.get(name, _HEAD_SETTINGS))
    return settings


def _parse_modules(data: bytes) -> list[Any]:
    try:
        modules = json.loads(data)
    except (ValueError, RecursionError):
        modules = None
    if not isinstance(modules, list) or not all(isinstance(entry, dict) for entry in modules):
        raise IntegrityError(f"the model's {MODULES_FILE} is not a list of modules")
    for index, entry in enumerate(modules):
        classes = (TRANSFORMER_CLASS,) if index == 0 else HEAD_CLASSES
        checks = {
            "type": _one_of(*classes),
            "path": _one_of(module_folder(index, str(entry.get("type")))),
            "idx": _is_number,
            "name": _is_word,
            "kwargs": _is_plain,
        }
        _check_entries(MODULES_FILE, entry, checks)
    return modules


def _check_entries(name: str, values: Mapping[str, Any], checks: Mapping[str, _Check]) -> None:
    key = _first_refused(values, checks)
    if key is not None:
        raise IntegrityError(
            f"the model's {name} has {key!r:.40}: {values[key]!r:.120}, "
            "which is not on decentra's list of safe settings"
        )
