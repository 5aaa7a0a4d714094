"""The allowlist that `sanitiser` applies to an untrusted model's config.json.

A key is allowed if the installed transformers version reads it for the model family. That is the
case if the key is a field of the config class or appears in the family's source code, which
includes legacy keys such as `rope_theta`. All other keys are unused, so dropping them does not
change the model's output.

A value is allowed if it consists of numbers, booleans and plain words (strings without characters
such as dots and slashes). Such a value cannot refer to a file, a repository or a Python module.
Keys that select attention or expert kernels are always dropped, because the caller chooses the
kernels. This module builds no model and downloads nothing.
"""

import dataclasses
import inspect
import re
from collections.abc import Container, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

lazy import transformers
lazy from transformers import CONFIG_MAPPING, PreTrainedConfig
lazy from transformers.quantizers.auto import AUTO_QUANTIZATION_CONFIG_MAPPING

from decentra.errors import IntegrityError

Json = dict[str, Any]

DTYPES = frozenset({"float64", "float32", "float16", "bfloat16"})
QUANTIZATION_METHODS = ("bitsandbytes", "gptq", "awq", "fp8", "mxfp4", "compressed-tensors")

_WORDS = re.compile(r"[\w *+|,-]*", re.ASCII)
_VERSION = re.compile(r"\d[\w.+]{0,40}", re.ASCII)
_MODULE_PATTERN = re.compile(r"[^/@]*")
_FAMILY_KEY_PATTERN = re.compile(r"""["'](\w+)["']|(?:config|self)\.(\w+)""")
_CONFIG_ACCESS_PATTERN = re.compile(r"""config, ["'](\w+)["']|config\.(\w+)""")
# These transformers source files are shared by all model families.
_SHARED_SOURCES = (
    "cache_utils.py",
    "masking_utils.py",
    "modeling_layers.py",
    "modeling_rope_utils.py",
    "integrations/moe.py",
    "loss/loss_utils.py",
)
# The base classes read these keys in addition to their declared fields.
_COMMON_KEYS = (
    "model_type",
    "torch_dtype",
    "num_labels",
    "output_attentions",
    "per_layer_config",
    "tie_word_embeddings",
    "init_std",
    "initializer_factor",
    "initializer_range",
    "num_key_value_heads",
    "use_cache",
    "bos_token_id",
    "eos_token_id",
    "pad_token_id",
    "sep_token_id",
    "decoder_start_token_id",
    "rope_theta",
    "rope_scaling",
    "rope_type",
    "type",
    "partial_rotary_factor",
    "original_max_position_embeddings",
    "unpadded_vocab_size",
    "logits_mup_width_multiplier",
)


def filter_config(values: Mapping[str, Any], dropped: list[str]) -> Json:
    """Returns the allowed entries of a config.json.

    Args:
        values: The parsed file.
        dropped: An output list that receives the path of each dropped entry.

    Raises:
        IntegrityError: If the model uses an unsupported quantization method.
    """
    return _filter_section(values, _config_class(values.get("model_type")), dropped, "")


def filter_plain_entries(
    values: Mapping[str, Any],
    known_keys: Container[str] | None,
    dropped: list[str],
    path: str = "",
) -> Json:
    """Recursively filters a JSON object, retaining only numbers, booleans and plain words.

    Args:
        values: A JSON object.
        known_keys: The keys that may have string values, or None to allow strings for all keys.
            Numeric values are allowed for unknown keys as well.
        dropped: An output list that receives the path of each dropped entry.
        path: The dotted path of `values` within its file, including a trailing dot.
    """
    allowed = {}
    for key, value in values.items():
        is_known = known_keys is not None and key in known_keys
        is_private = key.startswith("_")
        may_have_words = (known_keys is None or is_known) and not is_private
        if key == "__float__" and value in ("Infinity", "-Infinity", "NaN"):
            allowed[key] = value  # transformers encodes non-finite floats in this form.
        elif _is_implementation_key(key) or (is_private and not is_known):
            dropped.append(path + key)
        elif isinstance(value, dict):
            entries = filter_plain_entries(value, known_keys, dropped, f"{path}{key}.")
            if entries or not value:
                allowed[key] = entries
        elif _is_safe_value(value, known_keys, may_have_words):
            allowed[key] = value
        else:
            dropped.append(path + key)
    return allowed


def all_text_matches(value: Any, pattern: re.Pattern[str] | None) -> bool:
    """Returns whether all strings in a JSON value match `pattern`. None disallows all strings."""
    if isinstance(value, dict):
        return all(all_text_matches(item, pattern) for item in value.values())
    if isinstance(value, list):
        return all(all_text_matches(item, pattern) for item in value)
    if not isinstance(value, str):
        return True
    return pattern is not None and pattern.fullmatch(value) is not None


def _is_safe_value(value: Any, known_keys: Container[str] | None, may_have_words: bool) -> bool:
    if isinstance(value, dict):
        return filter_plain_entries(value, known_keys, []) == value
    if isinstance(value, list):
        return all(_is_safe_value(item, known_keys, may_have_words) for item in value)
    return all_text_matches(value, _WORDS if may_have_words else None)


def _is_implementation_key(key: str) -> bool:
    return "implementation" in key or key.startswith("__")


def _filter_section(
    values: Mapping[str, Any],
    config_class: Any,
    dropped: list[str],
    path: str,
) -> Json:
    """Returns the allowed entries of a config or sub-config of type `config_class`.

    If `config_class` is None, as for a custom architecture, any key with a plain value is allowed.
    """
    known_keys = None if config_class is None else _known_keys(config_class)
    sections = {} if config_class is None else config_class.sub_configs
    allowed = {}
    for key, value in values.items():
        if key == "quantization_config" and isinstance(value, dict):
            allowed[key] = _filter_quantization(value, dropped, f"{path}{key}.")
        elif known_keys is not None and key not in known_keys:
            dropped.append(path + key)
        elif key in sections and isinstance(value, dict):
            section_class = _section_class(config_class, key, value)
            allowed[key] = _filter_section(value, section_class, dropped, f"{path}{key}.")
        elif key.endswith("per_layer_config") and isinstance(value, dict):
            allowed[key] = _filter_layers(value, config_class, dropped, f"{path}{key}.")
        elif _is_description(key, value):
            allowed[key] = value
        elif key in ("dtype", "torch_dtype") and value is not None and str(value) not in DTYPES:
            dropped.append(path + key)  # transformers would accept any attribute name of `torch`.
        else:
            allowed |= filter_plain_entries({key: value}, known_keys, dropped, path)
    return allowed


def _filter_layers(
    changes_by_layer: Mapping[str, Any],
    config_class: Any,
    dropped: list[str],
    path: str,
) -> Json:
    allowed = {}
    for layer, changes in changes_by_layer.items():
        if isinstance(changes, dict):
            allowed[layer] = _filter_section(changes, config_class, dropped, f"{path}{layer}.")
    return allowed


def _is_description(key: str, value: Any) -> bool:
    """Returns whether an entry is metadata that transformers only stores, such as label names."""
    if key == "transformers_version":
        return all_text_matches(value, _VERSION) and isinstance(value, str)
    if key in ("id2label", "label2id") and isinstance(value, dict):
        return all(isinstance(item, str | int) for item in value.values())
    return False


def _config_class(model_type: Any) -> Any:
    is_installed = isinstance(model_type, str) and model_type in CONFIG_MAPPING
    return CONFIG_MAPPING[model_type] if is_installed else None


def _section_class(config_class: Any, key: str, values: Mapping[str, Any]) -> Any:
    """Returns the config class of a nested sub-config, such as `text_config`."""
    if issubclass(config_class.sub_configs[key], PreTrainedConfig):
        return config_class.sub_configs[key]
    default_type = getattr(config_class.sub_configs_defaults.get(key), "model_type", None)
    return _config_class(values.get("model_type", default_type))


@cache
def _known_keys(config_class: Any) -> frozenset[str]:
    """Returns the keys that the installed transformers version reads for `config_class`."""
    library = Path(transformers.__file__).parent
    shared_sources = [library / name for name in _SHARED_SOURCES]
    referenced_keys = _find_names(shared_sources, _CONFIG_ACCESS_PATTERN)
    base_classes = config_class.__mro__[:-1]  # Skip `object`, which has no source file.
    for family in {Path(inspect.getfile(base)).parent for base in base_classes}:
        if family.parent == library / "models":
            sources = [*family.glob("configuration_*.py"), *family.glob("modeling_*.py")]
            referenced_keys |= _find_names(sources, _FAMILY_KEY_PATTERN)
    # Entries become attributes of the config object, so they must not shadow its methods.
    keys = {name for name in referenced_keys if not _is_part_of_class(config_class, name)}
    keys |= {field.name for field in dataclasses.fields(config_class)}
    keys |= {*config_class.attribute_map, *config_class.attribute_map.values(), *_COMMON_KEYS}
    # Older files store the sub-config keys at the top level.
    for section_class in config_class.sub_configs.values():
        if dataclasses.is_dataclass(section_class):
            keys |= {field.name for field in dataclasses.fields(section_class)}
    return frozenset(key for key in keys if not _is_implementation_key(key))


def _is_part_of_class(config_class: Any, name: str) -> bool:
    attribute = inspect.getattr_static(config_class, name, None)
    if isinstance(attribute, property):
        return attribute.fset is None
    return hasattr(PreTrainedConfig, name) or callable(getattr(config_class, name, None))


def _find_names(sources: Iterable[Path], pattern: re.Pattern[str]) -> set[str]:
    names: set[str] = set()
    for path in sources:
        if path.is_file():
            matches = pattern.findall(path.read_text("utf-8"))
            names |= {quoted or attribute for quoted, attribute in matches}
    return names


def _filter_quantization(values: Mapping[str, Any], dropped: list[str], path: str) -> Json:
    """Returns the allowed entries of a `quantization_config`.

    Raises:
        IntegrityError: If the quantization method is unsupported. The section cannot simply be
            dropped, because the weights would then be misinterpreted.
    """
    method = values.get("quant_method", "bitsandbytes")  # Older bitsandbytes files omit this key.
    if method not in QUANTIZATION_METHODS:
        raise IntegrityError(
            f"the model is quantized with {method!r:.40}, and decentra loads only "
            f"{', '.join(QUANTIZATION_METHODS)}; use a 16-bit or 32-bit checkpoint"
        )
    known_keys = {"quant_method"}
    # transformers registers the same bitsandbytes class once per bit width.
    listed_name = "bitsandbytes_4bit" if method == "bitsandbytes" else method
    for base in AUTO_QUANTIZATION_CONFIG_MAPPING[listed_name].__mro__:
        constructor = inspect.getattr_static(base, "__init__")
        known_keys |= set(inspect.signature(constructor).parameters)
    known_keys -= {
        "self",
        "args",
        "kwargs",
        "tokenizer",
        "dataset",
    }  # The last two are for calibration.
    allowed = {}
    for key, value in values.items():
        if (
            key in known_keys
            and not _is_implementation_key(key)
            and all_text_matches(value, _MODULE_PATTERN)
        ):
            allowed[key] = value
        else:
            dropped.append(path + key)
    return allowed
