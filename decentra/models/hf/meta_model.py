"""Loads a model's configuration, and builds the model without weights.

Model files are untrusted. The sanitiser (`hub.sanitiser`) first validates them against allowlists,
and each configuration is then built in a subprocess with CPU time and memory limits. A "meta model"
is a model on the meta device, which provides tensor names and shapes without allocating memory.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
lazy import transformers
lazy from accelerate import init_empty_weights
lazy from transformers import (
    CONFIG_MAPPING,
    MODEL_FOR_CAUSAL_LM_MAPPING,
    AutoConfig,
    PreTrainedConfig,
    PreTrainedModel,
)
lazy from transformers.models.auto.modeling_auto import (
    MODEL_FOR_MASKED_LM_MAPPING_NAMES,
    MODEL_MAPPING_NAMES,
)

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.download import download_config
from decentra.hub.files import CONFIG_FILE, read_json
from decentra.hub.limits import run_with_limits
from decentra.models.hf import transformers_internals

MAX_LAYERS = 2048
BUILD_CPU_S = 60
BUILD_MEMORY_BYTES = 1 << 30

SPARE_BUFFER_BYTES = 1 << 29  # allowance for attention masks and position tables


def check_is_causal_lm(config: PreTrainedConfig) -> None:
    """Raises ConfigError unless `config` describes a causal language model."""
    model_class = find_model_class(config)
    is_masked_lm = config.model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES
    is_encoder = is_masked_lm and not getattr(config, "is_decoder", False)
    has_other_head = hasattr(model_class, "can_generate") and not model_class.can_generate()
    if getattr(config, "is_encoder_decoder", False):
        task = "is an encoder-decoder model"
    elif is_encoder or has_other_head:
        task = "is a classifier or masked language model"
    else:
        return
    name = (config.architectures or [config.model_type])[0]
    raise ConfigError(
        f"{name} {task}; 'init --model' fine-tunes only causal language models. "
        "Train other models in a custom script with decentra.Swarm"
    )


def find_model_class(config: PreTrainedConfig, *, has_head: bool = True) -> Any:
    """Returns the model class to instantiate.

    Like TRL, this function prefers the class listed in config.json if that class has a head, and
    otherwise uses `AutoModelForCausalLM`. With `has_head=False`, it returns `AutoModel`.
    """
    if not has_head:
        return transformers.AutoModel
    name = (config.architectures or [""])[0]
    names_head = name not in MODEL_MAPPING_NAMES.values()
    named_class = getattr(transformers, name, None) if names_head else None
    if isinstance(named_class, type) and issubclass(named_class, transformers.PreTrainedModel):
        return named_class
    return transformers.AutoModelForCausalLM


def build_meta_model(
    config: PreTrainedConfig, *, has_head: bool = True, **arguments: Any
) -> PreTrainedModel:
    """Builds the model described by `config` on the meta device.

    Args:
        config: A transformers configuration. It is not modified.
        has_head: If False, build only the backbone, which returns hidden states.
        **arguments: Keyword arguments for `from_config`, such as `dtype`.

    Raises:
        ConfigError: If transformers cannot build the model.
    """
    from_config = transformers_internals.from_config(find_model_class(config, has_head=has_head))
    try:
        with torch.device("meta"):
            return from_config(deepcopy(config), **arguments)
    except Exception as error:  # an invalid configuration can raise any exception type
        reason = str(error).strip()[:500]
        raise ConfigError(f"transformers cannot build this model: {reason}") from None


def build_without_weights(config: PreTrainedConfig) -> PreTrainedModel:
    """Builds an fp32 model with meta parameters but allocated buffers, such as RoPE frequencies."""
    from_config = transformers_internals.from_config(find_model_class(config))
    with init_empty_weights(include_buffers=False):
        return from_config(deepcopy(config), dtype=torch.float32)


def load_model_config(source: Path | str) -> PreTrainedConfig:
    """Loads a model configuration from a local folder or from `owner/name@commit` on the Hub.

    Raises:
        ConfigError: If config.json is missing or transformers rejects it.
        IntegrityError: If config.json fails the sanitiser's checks, or building the model exceeds
            the resource limits.
    """
    folder = download_config(source)
    read_json(folder / CONFIG_FILE)  # called only to raise errors that include the folder path
    try:
        config = config_from_bytes((folder / CONFIG_FILE).read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None
    config.name_or_path = display_name(source)
    return config


def display_name(source: Path | str) -> str:
    """Returns the path of a local folder, or the Hub name without the `@commit` suffix."""
    if Path(source).is_dir():
        return str(source)
    return str(source).partition("@")[0]


def config_from_bytes(data: bytes) -> PreTrainedConfig:
    """Validates and parses the contents of a config.json file.

    Raises:
        ConfigError: If transformers rejects the configuration.
        IntegrityError: If the file fails the sanitiser's checks, or building the model exceeds the
            resource limits.
    """
    allowed = sanitiser.sanitise(CONFIG_FILE, data)
    _check_build_limits(allowed)
    return _parse_config(allowed)


def _parse_config(allowed: bytes) -> PreTrainedConfig:
    with sanitiser.view({CONFIG_FILE: allowed}) as folder:
        try:
            config: PreTrainedConfig = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        except Exception as error:  # configuration classes raise errors of many types
            reason = str(error).strip()[:500]
            raise ConfigError(f"transformers cannot load this model: {reason}") from None
    config.name_or_path = ""
    return config


@lru_cache(maxsize=64)
def _check_build_limits(allowed: bytes) -> None:
    """Raises IntegrityError if building the configured model needs too much time or memory."""
    values = json.loads(allowed)
    num_layers = values.get("num_hidden_layers")
    if isinstance(num_layers, int) and num_layers > MAX_LAYERS:
        raise IntegrityError(f"expected at most {MAX_LAYERS} layers, got {num_layers}")
    if _has_backbone_name(values):
        raise IntegrityError(
            f"this {CONFIG_FILE} specifies another model as its backbone, "
            "which transformers would load; contact the model's provider"
        )
    _import_model_code(values)  # import before forking so that the subprocess need not repeat it

    def has_large_buffers() -> bool:
        meta_model = build_meta_model(_parse_config(allowed))
        buffer_bytes = sum(buffer.nbytes for buffer in meta_model.buffers())
        return bool(buffer_bytes > count_parameters(meta_model) + SPARE_BUFFER_BYTES)

    if build_with_limits(f"building the model from this {CONFIG_FILE}", has_large_buffers):
        raise IntegrityError(
            f"this {CONFIG_FILE} specifies buffers that are far larger than the weights; "
            "contact the model's provider"
        )


def build_with_limits(description: str, build: Callable[[], Any]) -> Any:
    return run_with_limits(description, build, cpu_s=BUILD_CPU_S, memory_bytes=BUILD_MEMORY_BYTES)


def _import_model_code(values: Mapping[str, Any]) -> None:
    """Triggers the lazy import of the model's transformers module by looking up its class."""
    with suppress(KeyError, TypeError, ImportError):
        MODEL_FOR_CAUSAL_LM_MAPPING[CONFIG_MAPPING[values["model_type"]]]
    with suppress(LookupError, TypeError, ImportError):
        getattr(transformers, values["architectures"][0], None)


def _has_backbone_name(values: Any) -> bool:
    """Returns whether the config or any nested section sets `backbone` to a string.

    Vision models interpret any string in this field as a local folder or a Hub model name.
    """
    if not isinstance(values, dict):
        return False
    return isinstance(values.get("backbone"), str) or any(map(_has_backbone_name, values.values()))


def count_parameters(model: torch.nn.Module) -> int:
    """Returns the number of parameters in a model, counting tied parameters once."""
    return sum(parameter.numel() for parameter in model.parameters())
