"""Loads, validates and serialises the configuration of a PEFT adapter, which is untrusted."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from typing import Any, cast

import torch
lazy import transformers
lazy from peft import LoraConfig, PeftModel, get_peft_config, get_peft_model
lazy from transformers import PreTrainedConfig, PreTrainedModel
lazy from transformers.models.auto import modeling_auto

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.files import BASE_FOLDER
from decentra.models.hf.base_location import recorded_base
from decentra.models.hf.meta_model import build_meta_model, build_with_limits, count_parameters
from decentra.models.hf.pretrained import SPARE_PARAMETERS
from decentra.models.hf.quantization import keep_differentiable


def load_adapter_config(folder: Path) -> LoraConfig:
    """Returns the PEFT configuration in an adapter's folder.

    If `decentra pull` saved the base model inside the folder, the configuration refers to that
    copy, wherever the folder is now. Another local base model gets its recorded full path.

    Raises:
        ConfigError: If the configuration is missing or PEFT rejects it.
        IntegrityError: If the file fails the sanitiser's checks.
    """
    try:
        values = json.loads(sanitiser.read(folder, sanitiser.ADAPTER_CONFIG))
        base_path = Path(str(values.get("base_model_name_or_path")))
        is_local = base_path.name == BASE_FOLDER and not values.get("revision")
        if is_local and (folder / sanitiser.BASE_CONFIG).is_file():
            values["base_model_name_or_path"] = str((folder / BASE_FOLDER).absolute())
        elif recorded := recorded_base(folder, str(values.get("base_model_name_or_path"))):
            values["base_model_name_or_path"] = recorded
        return cast("LoraConfig", get_peft_config(values))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{folder}: PEFT cannot load it: {str(error).strip()[:500]}") from None


def check_adapter_limits(
    config: PreTrainedConfig, adapter: LoraConfig, max_parameters: int
) -> None:
    """Checks an adapter's size by building it on a meta model under resource limits.

    Args:
        config: The base model's configuration.
        adapter: The configuration returned by `load_adapter_config`.
        max_parameters: The maximum number of parameters that the adapter may add.

    Raises:
        ConfigError: If PEFT cannot build the adapter.
        IntegrityError: If the adapter has too many parameters or exceeds the resource limits.
    """
    # Import before forking. Otherwise PEFT would import bitsandbytes in the forked subprocess,
    # which must not access the GPU driver.
    with suppress(ImportError):
        import_module("bitsandbytes")

    def count_added() -> int:
        meta_model = build_meta_model(config)
        num_base_parameters = count_parameters(meta_model)
        with torch.device("meta"):
            peft_model = get_peft_model(meta_model, deepcopy(adapter))
        return count_parameters(peft_model) - num_base_parameters

    num_added = build_with_limits("building the adapter", count_added)
    if num_added is None:
        # The subprocess raised an exception. Reproduce it here on the meta model to get the error
        # message. On a model with real weights, PEFT could exhaust memory before failing.
        try:
            num_added = count_added()
        except Exception as error:  # an invalid configuration can raise any exception type
            raise ConfigError(
                f"PEFT cannot build this adapter; it may be for another model: {error!s:.500}"
            ) from None
    check_adapter_size(num_added, max_parameters)


def check_adapter_size(num_added: int, max_parameters: int) -> None:
    """Raises IntegrityError if `num_added` exceeds `max_parameters` plus a fixed tolerance."""
    if num_added > max_parameters + SPARE_PARAMETERS:
        raise IntegrityError(
            f"the adapter's configuration has {num_added} parameters, but its weights allow for "
            f"{max_parameters} at most; contact the adapter's provider"
        )


@contextmanager
def adapter_view(folder: Path, config: PreTrainedConfig) -> Iterator[str]:
    """Yields a temporary folder with the validated adapter files for PEFT to load.

    Args:
        folder: The adapter's folder.
        config: The base model's configuration.

    Raises:
        ConfigError: If the folder does not contain an adapter with safetensors weights.
        IntegrityError: If the adapter fails the sanitiser's checks or exceeds the resource limits.
    """
    weights = folder / sanitiser.ADAPTER_WEIGHTS
    if not weights.is_file():
        raise ConfigError(
            f"{folder} has no {weights.name}; convert its weights to safetensors, "
            "because other formats can contain executable code"
        )
    check_adapter_limits(config, load_adapter_config(folder), weights.stat().st_size)
    files = {sanitiser.ADAPTER_CONFIG: sanitiser.read(folder, sanitiser.ADAPTER_CONFIG)}
    with sanitiser.view(files, [weights]) as view:
        yield str(view)


def add_lora(model: PreTrainedModel, config: LoraConfig) -> PeftModel:
    """Wraps a model with a standard LoRA adapter. Peers load the adapter weights when they join.

    Both A and B are trained. The peers' deltas are summed separately for A and B, which matches
    summing their changes to `B @ A` only to first order. Freezing A would make the sum exact, but
    gives much worse results.

    Args:
        model: A transformers model, which PEFT modifies in place.
        config: A `peft.LoraConfig`.
    """
    keep_differentiable(model)
    return get_peft_model(model, config)


def peft_loader_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns adapter_config.json entries that make PEFT load the model class used in training.

    For a multimodal checkpoint, `AutoPeftModelForCausalLM` builds only the text model. That model
    has different tensor names, so the adapter would load but have no effect.

    Args:
        config: The base model's config.json.
    """
    name = (config.get("architectures") or [""])[0]
    causal_name = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.get("model_type", ""))
    has_head = name not in modeling_auto.MODEL_MAPPING_NAMES.values()
    if name == causal_name or not has_head or not hasattr(transformers, name):
        return {}
    auto_mapping = {"base_model_class": name, "parent_library": "transformers"}
    return {"task_type": None, "auto_mapping": auto_mapping}


def serialize_adapter_config(
    config: LoraConfig, base: str | None = None, revision: str | None = None
) -> bytes:
    """Serializes an adapter configuration to the JSON file that is stored with a run.

    Args:
        config: A PEFT configuration.
        base: The base model's name on the Hub, or None if the model is not on the Hub.
        revision: The base model's commit on the Hub.
    """
    values = {}
    for key, value in config.to_dict().items():
        values[key] = sorted(value) if isinstance(value, set) else value
    values["base_model_name_or_path"] = base
    values["revision"] = revision
    values["inference_mode"] = False
    return json.dumps(values, indent=2).encode()
