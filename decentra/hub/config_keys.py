"""Decides which entries of a config.json pass the sanitiser. Nothing is built or fetched.

A key passes if the installed transformers reads it for this family of models: it is a field of the
configuration class, or the family's source code names it. So older keys such as `rope_theta` stay,
and dropping the others changes nothing that this installation computes.

A value passes if it is made of numbers, booleans and plain words. Such a value cannot name a file,
a repository or a module. The kernels for attention and experts are always the caller's choice.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Container, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from decentra.errors import IntegrityError

Json = dict[str, Any]

DTYPES = frozenset({"float64", "float32", "float16", "bfloat16"})
QUANTIZATION_METHODS = ("bitsandbytes", "gptq", "awq", "fp8", "mxfp4", "compressed-tensors")

_WORDS = re.compile(r"[\w *+|,-]*", re.ASCII)
_VERSION = re.compile(r"\d[\w.+]{0,40}", re.ASCII)
_MODULE_PATTERN = re.compile(r"[^/@]*")
_NAMED_IN_FAMILY = re.compile(r"""["'](\w+)["']|(?:config|self)\.(\w+)""")
_READ_FROM_CONFIG = re.compile(r"""config, ["'](\w+)["']|config\.(\w+)""")
# Code of transformers that computes for all families.
_SHARED_SOURCES = (
    "cache_utils.py",
    "masking_utils.py",
    "modeling_layers.py",
    "modeling_rope_utils.py",
    "integrations/moe.py",
    "loss/loss_utils.py",
)
# Keys that the base classes read, beside their fields.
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
    """Returns the entries of a config.json that pass.

    Args:
        values: The parsed file.
        dropped: Gets the path of each entry that does not pass.

    Raises:
        IntegrityError: The model is quantised with a method that is not allowed.
    """
    return _filter_section(values, _config_class(values.get("model_type")), dropped, "")


def filter_plain_entries(
    values: Mapping[str, Any],
    known: Container[str] | None,
    dropped: list[str],
    path: str = "",
) -> Json:
    """Returns the entries, at any depth, that are made of numbers, booleans and plain words.

    Args:
        values: A JSON object.
        known: The keys that may have words; any key may have numbers. None: all may have words.
        dropped: Gets the path of each entry that does not pass.
        path: The path of `values` in its file, with a dot at its end.
    """
    allowed = {}
    for key, value in values.items():
        is_known = known is not None and key in known
        is_private = key.startswith("_")
        may_have_words = (known is None or is_known) and not is_private
        if key == "__float__" and value in ("Infinity", "-Infinity", "NaN"):
            allowed[key] = value  # how transformers writes what JSON lacks
        elif _chooses_code(key) or (is_private and not is_known):
            dropped.append(path + key)
        elif isinstance(value, dict):
            entries = filter_plain_entries(value, known, dropped, f"{path}{key}.")
            if entries or not value:
                allowed[key] = entries
        elif _is_plain(value, known, may_have_words):
            allowed[key] = value
        else:
            dropped.append(path + key)
    return allowed


def all_text_matches(value: Any, pattern: re.Pattern[str] | None) -> bool:
    """Returns whether all strings in a JSON value match a pattern. None allows no strings."""
    if isinstance(value, dict):
        return all(all_text_matches(item, pattern) for item in value.values())
    if isinstance(value, list):
        return all(all_text_matches(item, pattern) for item in value)
    if not isinstance(value, str):
        return True
    return pattern is not None and pattern.fullmatch(value) is not None


def _is_plain(value: Any, known: Container[str] | None, may_have_words: bool) -> bool:
    if isinstance(value, dict):
        return filter_plain_entries(value, known, []) == value
    if isinstance(value, list):
        return all(_is_plain(item, known, may_have_words) for item in value)
    return all_text_matches(value, _WORDS if may_have_words else None)


def _chooses_code(key: str) -> bool:
    return "implementation" in key or key.startswith("__")


def _filter_section(
    values: Mapping[str, Any],
    config_class: Any,
    dropped: list[str],
    path: str,
) -> Json:
    """Without a class, as for a user's own architecture, any key with a plain value passes."""
    known = None if config_class is None else _known_keys(config_class)
    sections = {} if config_class is None else config_class.sub_configs
    allowed = {}
    for key, value in values.items():
        if key == "quantization_config" and isinstance(value, dict):
            allowed[key] = _filter_quantization(value, dropped, f"{path}{key}.")
        elif known is not None and key not in known:
            dropped.append(path + key)
        elif key in sections and isinstance(value, dict):
            section_class = _section_class(config_class, key, value)
            allowed[key] = _filter_section(value, section_class, dropped, f"{path}{key}.")
        elif key.endswith("per_layer_config") and isinstance(value, dict):
            allowed[key] = _filter_layers(value, config_class, dropped, f"{path}{key}.")
        elif _is_description(key, value):
            allowed[key] = value
        elif key in ("dtype", "torch_dtype") and value is not None and str(value) not in DTYPES:
            dropped.append(path + key)  # transformers would take any attribute of torch
        else:
            allowed |= filter_plain_entries({key: value}, known, dropped, path)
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
    """Returns whether an entry is text that transformers only stores, which may be any text."""
    if key == "transformers_version":
        return all_text_matches(value, _VERSION) and isinstance(value, str)
    if key in ("id2label", "label2id") and isinstance(value, dict):
        return all(isinstance(item, str | int) for item in value.values())
    return False


def _config_class(model_type: Any) -> Any:
    from transformers import CONFIG_MAPPING

    is_installed = isinstance(model_type, str) and model_type in CONFIG_MAPPING
    return CONFIG_MAPPING[model_type] if is_installed else None


def _section_class(config_class: Any, key: str, values: Mapping[str, Any]) -> Any:
    """Returns the class of a configuration inside another one, such as `text_config`."""
    from transformers import PreTrainedConfig

    if issubclass(config_class.sub_configs[key], PreTrainedConfig):
        return config_class.sub_configs[key]
    default_type = getattr(config_class.sub_configs_defaults.get(key), "model_type", None)
    return _config_class(values.get("model_type", default_type))


@cache
def _known_keys(config_class: Any) -> frozenset[str]:
    """Returns the keys that the installed transformers reads in a configuration of this class."""
    import transformers

    library = Path(transformers.__file__).parent
    shared_sources = [library / name for name in _SHARED_SOURCES]
    named = _find_names(shared_sources, _READ_FROM_CONFIG)
    base_classes = config_class.__mro__[:-1]  # without `object`, which has no file
    for family in {Path(inspect.getfile(base)).parent for base in base_classes}:
        if family.parent == library / "models":
            sources = [*family.glob("configuration_*.py"), *family.glob("modeling_*.py")]
            named |= _find_names(sources, _NAMED_IN_FAMILY)
    # An entry becomes an attribute of the configuration, and would hide a method of that name.
    keys = {name for name in named if not _is_part_of_class(config_class, name)}
    keys |= {field.name for field in dataclasses.fields(config_class)}
    keys |= {*config_class.attribute_map, *config_class.attribute_map.values(), *_COMMON_KEYS}
    # Older files have the keys of the sections at the top.
    for section_class in config_class.sub_configs.values():
        if dataclasses.is_dataclass(section_class):
            keys |= {field.name for field in dataclasses.fields(section_class)}
    return frozenset(key for key in keys if not _chooses_code(key))


def _is_part_of_class(config_class: Any, name: str) -> bool:
    from transformers import PreTrainedConfig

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
    """Dropping the whole entry would change what the weights mean, so another method is refused."""
    from transformers.quantizers.auto import AUTO_QUANTIZATION_CONFIG_MAPPING

    method = values.get("quant_method", "bitsandbytes")  # its older files name none
    if method not in QUANTIZATION_METHODS:
        raise IntegrityError(
            f"the model is quantised with {method!r:.40}, and decentra loads only "
            f"{', '.join(QUANTIZATION_METHODS)}; take the model in 16 or 32 bits"
        )
    known = {"quant_method"}
    # transformers lists bitsandbytes once for each width, with the same class.
    listed_name = "bitsandbytes_4bit" if method == "bitsandbytes" else method
    for base in AUTO_QUANTIZATION_CONFIG_MAPPING[listed_name].__mro__:
        constructor = inspect.getattr_static(base, "__init__")
        known |= set(inspect.signature(constructor).parameters)
    known -= {"self", "args", "kwargs", "tokenizer", "dataset"}  # the last two are for calibration
    allowed = {}
    for key, value in values.items():
        if key in known and not _chooses_code(key) and all_text_matches(value, _MODULE_PATTERN):
            allowed[key] = value
        else:
            dropped.append(path + key)
    return allowed
