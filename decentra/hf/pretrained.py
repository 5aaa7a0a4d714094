"""Pretrained models as transformers and PEFT know them: from a folder or the Hub, without values,
and with an adapter. All files pass `gate.py` first.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentra.errors import ConfigError, IntegrityError
from decentra.fragments.layout import plain_name
from decentra.hf import gate
from decentra.hf.files import CONFIG, INDEX, ONE, TensorFiles, read_json
from decentra.hf.hub import config_folder, weights_folder
from decentra.hf.limits import try_limited

MAX_LAYERS = 2048
BUILD_CPU_S = 60
BUILD_MEMORY_BYTES = 1 << 30
MAX_PARAMETERS_PER_BYTE = 4  # a 4-bit checkpoint has two
SPARE_PARAMETERS = 1 << 20
# Checkpoints have fp32 at most, and may have tensors that the model does not use.
MAX_BYTES_PER_PARAMETER = 8
SPARE_CHECKPOINT_BYTES = 64 << 20
SPARE_BUFFER_BYTES = 1 << 29  # for masks and tables of positions
MAX_HEADER_BYTES = 100 << 20  # the safetensors library has the same limit
_DTYPES = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def found_as(name: str, known: Collection[str]) -> str | None:
    """Name in a file of the tensor that a model has as ``name``: the same, or without the first
    part, as models without a head are saved.
    """
    return next((one for one in (name, name.partition(".")[2]) if one in known), None)


def first_rows(
    folder: Path, hub: str | None, names: Sequence[str], num_rows: int
) -> dict[str, Tensor]:
    """The first rows of some matrices, by name, without reading more of the weights, which may
    still be on the Hub.

    Names that are in no file are left out. Raises ConfigError where there are no weights in
    safetensors.
    """
    has_index = (folder / INDEX).is_file()
    places = json.loads(gate.read(folder, INDEX))["weight_map"] if has_index else {}
    files: dict[str, list[str]] = {}
    for name in names:
        if not places or (theirs := found_as(name, places)) is not None:
            files.setdefault(places[theirs] if places else ONE, []).append(name)
    found = {}
    for file, some in files.items():
        with _opened(folder / file, hub) as opened:
            size = int.from_bytes(opened.read(8), "little")
            header = json.loads(opened.read(size)) if size <= MAX_HEADER_BYTES else {}
            for name in some:
                entry = header.get(found_as(name, header), {})
                if (dtype := _DTYPES.get(entry.get("dtype"))) is not None and len(
                    entry["shape"]
                ) == 2:
                    opened.seek(8 + size + entry["data_offsets"][0])
                    rows, width = min(num_rows, entry["shape"][0]), entry["shape"][1]
                    if not 0 < rows * width * dtype.itemsize <= MAX_HEADER_BYTES:
                        continue
                    found[name] = torch.frombuffer(
                        bytearray(opened.read(rows * width * dtype.itemsize)), dtype=dtype
                    ).view(rows, width)
    return found


def _opened(path: Path, hub: str | None) -> Any:
    from huggingface_hub import HfFileSystem

    try:
        return (
            path.open("rb")
            if path.is_file() or hub is None
            else HfFileSystem().open(f"{hub}/{path.name}", "rb", cache_type="none")
        )
    except Exception as error:  # as above
        reason = "" if isinstance(error, FileNotFoundError) else f" ({str(error).strip()[:200]})"
        raise ConfigError(
            f"{hub or path.parent} has no weights in safetensors{reason}; convert them, since other formats can hold code"
        ) from None


# ---------------------------------------------------------------- as transformers loads them


def class_of(config: Any) -> Any:
    """The class that config.json names, as TRL chooses it, or a causal language model where it
    names one without a head.
    """
    import transformers
    from transformers.models.auto.modeling_auto import MODEL_MAPPING_NAMES

    name = (config.architectures or [""])[0]
    named = None if name in MODEL_MAPPING_NAMES.values() else getattr(transformers, name, None)
    return (
        named
        if isinstance(named, type) and issubclass(named, transformers.PreTrainedModel)
        else transformers.AutoModelForCausalLM
    )


def check_generates(config: Any) -> None:
    """Raise ConfigError for a model that does not continue text."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

    kind, name = class_of(config), (config.architectures or [config.model_type])[0]
    reason = (
        "reads one text with an encoder and writes another"
        if getattr(config, "is_encoder_decoder", False)
        else ""
    )
    is_encoder = config.model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES and not getattr(
        config, "is_decoder", False
    )
    if not reason and (is_encoder or (hasattr(kind, "can_generate") and not kind.can_generate())):
        reason = "classifies text, or fills gaps in it"
    if reason:
        raise ConfigError(
            f"{name} {reason}; 'init --model' fine-tunes causal models, which continue a text. Train others in a script of your own,"
            " with decentra.Swarm"
        )


def without_values(config: Any, **arguments: Any) -> Any:
    """Returns the model of a configuration on the meta device, where it takes no memory.

    Args:
        config: A configuration of transformers, which is not changed.
        **arguments: For `from_config`, such as `dtype`.

    Raises:
        ConfigError: transformers cannot build this model.
    """
    with torch.device("meta"):
        return _built(config, **arguments)


def with_random_values(config: Any) -> Any:
    """Returns the model of a configuration in fp32. Raises ConfigError."""
    return _built(config, dtype=torch.float32)


def _built(config: Any, **arguments: Any) -> Any:
    kind = class_of(config)
    from_config = kind.from_config if kind.__name__.startswith("Auto") else kind._from_config
    try:
        return from_config(deepcopy(config), **arguments)
    except Exception as error:  # a constructor meets a wrong configuration in many ways
        reason = str(error).strip()[:500]
        raise ConfigError(f"transformers cannot make this model: {reason}") from None


def config_of(source: Path | str) -> Any:
    """Returns the configuration of the model in a folder, or NAME@COMMIT on the Hub.

    Raises:
        ConfigError: There is none, or transformers refuses it.
        IntegrityError: It does not pass the gate, or building its model exceeds the limits.
    """
    folder = config_folder(source)
    read_json(folder / CONFIG)  # for its errors, which name the folder
    try:
        config = config_from_bytes((folder / CONFIG).read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None
    config.name_or_path = _name_of(source)
    return config


def _name_of(source: Path | str) -> str:
    return str(source) if Path(source).is_dir() else str(source).partition("@")[0]


def config_from_bytes(data: bytes) -> Any:
    """Returns the configuration that a config.json describes. Raises as `config_of`."""
    allowed = gate.admit(CONFIG, data)
    _try_building(allowed)
    return _parse_config(allowed)


def _parse_config(allowed: bytes) -> Any:
    from transformers import AutoConfig

    with gate.view({CONFIG: allowed}) as folder:
        try:
            config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        except Exception as error:  # configuration classes raise errors of many types
            reason = str(error).strip()[:500]
            raise ConfigError(f"transformers cannot load this model: {reason}") from None
    config.name_or_path = ""
    return config


@lru_cache(maxsize=64)
def _try_building(allowed: bytes) -> None:
    """Raises IntegrityError for a config.json that takes much time or memory even without values."""
    import transformers
    from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING

    values = json.loads(allowed)
    num_layers = values.get("num_hidden_layers")
    if isinstance(num_layers, int) and num_layers > MAX_LAYERS:
        raise IntegrityError(f"expected a model of {MAX_LAYERS} layers at most, got {num_layers}")
    if _names_backbone(values):
        raise IntegrityError(
            f"this {CONFIG} names another model as its backbone, which transformers would load; "
            "ask whoever gave you this model"
        )
    # Import the model's module here, or both the child and this process would.
    with suppress(KeyError, TypeError, ImportError):
        MODEL_FOR_CAUSAL_LM_MAPPING[CONFIG_MAPPING[values["model_type"]]]
    with suppress(LookupError, TypeError, ImportError):
        getattr(transformers, values["architectures"][0], None)

    def has_large_buffers() -> bool:
        skeleton = without_values(_parse_config(allowed))
        buffer_bytes = sum(buffer.nbytes for buffer in skeleton.buffers())
        return bool(buffer_bytes > _count_parameters(skeleton) + SPARE_BUFFER_BYTES)

    what = f"building the model of this {CONFIG}"
    if try_limited(what, has_large_buffers, cpu_s=BUILD_CPU_S, memory_bytes=BUILD_MEMORY_BYTES):
        raise IntegrityError(
            f"the model of this {CONFIG} has far larger masks or tables than weights; "
            "ask whoever gave you this model"
        )


def _names_backbone(values: Any) -> bool:
    """Vision models take even a plain word there for a folder or a name on the Hub."""
    if not isinstance(values, dict):
        return False
    return isinstance(values.get("backbone"), str) or any(map(_names_backbone, values.values()))


def max_checkpoint_bytes(num_parameters: int) -> int:
    """Returns the most that the weights files of a model of this size can have."""
    return MAX_BYTES_PER_PARAMETER * num_parameters + SPARE_CHECKPOINT_BYTES


def weights_folder_for(source: Path | str, skeleton: Any) -> Path:
    """As `weights_folder`, but downloads no more than a model like `skeleton` can have."""
    return weights_folder(source, max_checkpoint_bytes(_count_parameters(skeleton)))


def _count_parameters(model: Any) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def check_fits_weights(skeleton: Any, weights: TensorFiles) -> None:
    """Raises IntegrityError for a model far larger than its files: building it would fill memory."""
    num_bytes = sum((weights.folder / name).stat().st_size for name in weights.files)
    num_parameters = _count_parameters(skeleton)
    if num_parameters > MAX_PARAMETERS_PER_BYTE * num_bytes + SPARE_PARAMETERS:
        raise IntegrityError(
            f"{weights.folder}: its {CONFIG} has {num_parameters} parameters, and its weights "
            f"have only {num_bytes} bytes; it is that of another model"
        )


def generation_config_of(folder: Path) -> Any:
    """Returns a folder's settings for generating text; None if it has none.

    Raises:
        ConfigError: transformers refuses them.
        IntegrityError: Their file is damaged.
    """
    from transformers import GenerationConfig

    if not (folder / gate.GENERATION_CONFIG).is_file():
        return None
    try:
        return GenerationConfig.from_dict(json.loads(gate.read(folder, gate.GENERATION_CONFIG)))
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{folder / gate.GENERATION_CONFIG}: {str(error)[:500]}") from None


def precision(bits: int) -> dict[str, Any]:
    """Arguments of ``from_pretrained`` for weights of 32, 16 or 4 bits. Raises ConfigError."""
    is_cuda = torch.cuda.is_available()
    where = {"device_map": {"": 0}} if is_cuda else {}
    if bits != 4:
        return {"dtype": torch.float32 if bits == 32 else torch.bfloat16, **where}
    from transformers import BitsAndBytesConfig

    if find_spec("bitsandbytes") is None:
        raise ConfigError("4 bits need the package bitsandbytes: pip install bitsandbytes")
    # for the arithmetic; a CPU takes many times as long with 16 bits
    dtype = torch.bfloat16 if is_cuda else torch.float32
    how: Any = BitsAndBytesConfig  # without types
    kind = {
        "bnb_4bit_quant_type": "nf4",
        "bnb_4bit_use_double_quant": True,
        "bnb_4bit_compute_dtype": dtype,
    }
    return {"dtype": dtype, "quantization_config": how(load_in_4bit=True, **kind), **where}


def load_model(source: Path | str, **arguments: Any) -> Any:
    """Returns the model in a folder, or NAME@COMMIT on the Hub.

    Args:
        source: The folder or the name.
        **arguments: For `from_pretrained`, such as those of `precision`.

    Raises:
        ConfigError: transformers cannot load it.
        IntegrityError: Its files do not pass the gate, or config.json is of a larger model.
    """
    config = config_of(source)
    skeleton = without_values(config)
    folder = weights_folder_for(source, skeleton)
    with TensorFiles(folder) as weights:
        shards = [folder / name for name in weights.files]
    check_fits_weights(skeleton, weights)
    names = [name for name in (CONFIG, INDEX, gate.GENERATION_CONFIG) if (folder / name).is_file()]
    with gate.view({name: gate.read(folder, name) for name in names}, shards) as view:
        try:
            model = class_of(config).from_pretrained(
                view, config=config, use_safetensors=True, trust_remote_code=False, **arguments
            )
        except (OSError, ValueError, KeyError, ImportError, RuntimeError) as error:
            reason = str(error).strip()[:500]
            raise ConfigError(f"{source}: transformers cannot load this model: {reason}") from None
    model.name_or_path = _name_of(source)
    model.config.name_or_path = model.name_or_path
    return model


# ---------------------------------------------------------------- adapters


def adapter_config_of(folder: Path) -> Any:
    """Returns the PEFT configuration in an adapter's folder.

    Raises:
        ConfigError: There is none, or PEFT refuses it.
        IntegrityError: It does not pass the gate.
    """
    from peft import get_peft_config

    try:
        return get_peft_config(json.loads(gate.read(folder, gate.ADAPTER_CONFIG)))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{folder}: PEFT cannot load it: {str(error).strip()[:500]}") from None


def try_adapter(config: Any, adapter: Any, max_parameters: int) -> None:
    """Builds an adapter without values, under limits.

    Args:
        config: The base model's configuration.
        adapter: From `adapter_config_of`.
        max_parameters: The most that the adapter may add to the model.

    Raises:
        ConfigError: PEFT cannot build it.
        IntegrityError: It adds more, or exceeds the limits.
    """
    from peft import get_peft_model

    def count_added() -> int:
        skeleton = without_values(config)
        num_before = _count_parameters(skeleton)
        with torch.device("meta"):
            return _count_parameters(get_peft_model(skeleton, deepcopy(adapter))) - num_before

    what = "building the adapter"
    num_added = try_limited(what, count_added, cpu_s=BUILD_CPU_S, memory_bytes=BUILD_MEMORY_BYTES)
    if num_added is None:
        # With values PEFT would fill the memory before it meets the same error.
        try:
            num_added = count_added()
        except Exception as error:  # PEFT meets a wrong configuration in many ways
            raise ConfigError(
                f"PEFT cannot build this adapter; it may be of another model: {error!s:.500}"
            ) from None
    check_adapter_size(num_added, max_parameters)


def check_adapter_size(num_added: int, max_parameters: int) -> None:
    """Raises IntegrityError if an adapter adds more parameters to its model than it may."""
    if num_added > max_parameters + SPARE_PARAMETERS:
        raise IntegrityError(
            f"the adapter's configuration has {num_added} parameters, and its weights allow for "
            f"{max_parameters} at most; ask whoever gave you this adapter"
        )


@contextmanager
def adapter_view(folder: Path, config: Any) -> Iterator[str]:
    """Yields a folder from which PEFT can load the adapter in `folder`.

    Args:
        folder: The adapter's folder.
        config: The base model's configuration.

    Raises:
        ConfigError: The folder has no adapter with weights in safetensors.
        IntegrityError: The adapter does not pass the gate, or exceeds the limits.
    """
    weights = folder / gate.ADAPTER_WEIGHTS
    if not weights.is_file():
        raise ConfigError(
            f"{folder} has no {weights.name}; convert its weights, other formats can hold code"
        )
    try_adapter(config, adapter_config_of(folder), weights.stat().st_size)
    files = {gate.ADAPTER_CONFIG: gate.read(folder, gate.ADAPTER_CONFIG)}
    with gate.view(files, [weights]) as view:
        yield str(view)


def with_adapter(model: Any, config: Any) -> Any:
    """The model with a LoRA adapter of which B learns; A is the same random matrix at all peers
    and stays (FFA-LoRA, arXiv 2403.12313).

    So the mean of two adapters is the mean of what they change, and peers send half as much.
    """
    from peft import get_peft_model

    adapted: Any = get_peft_model(model, config)
    with torch.no_grad():
        for name, parameter in adapted.named_parameters():
            if ".lora_A." in name:
                parameter.requires_grad_(False)
                if not parameter.is_meta:
                    parameter.copy_(drawn(plain_name(name), parameter.shape))
    return adapted


def drawn(name: str, shape: Sequence[int]) -> Tensor:
    """The values of an A by its name, fp32: the same in every version of numpy."""
    draws = np.random.RandomState(zlib.crc32(name.encode()))
    return torch.from_numpy(draws.uniform(-1.0, 1.0, tuple(shape)) / shape[1] ** 0.5).float()


def loader_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the entries of adapter_config.json that make PEFT load the class that was trained.

    For a multimodal checkpoint `AutoPeftModelForCausalLM` builds the text model alone. Its tensors
    have other names, so the adapter would be loaded without any effect.

    Args:
        config: The base model's config.json.
    """
    import transformers
    from transformers.models.auto import modeling_auto

    name = (config.get("architectures") or [""])[0]
    causal = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.get("model_type", ""))
    has_head = name not in modeling_auto.MODEL_MAPPING_NAMES.values()
    if name == causal or not has_head or not hasattr(transformers, name):
        return {}
    auto_mapping = {"base_model_class": name, "parent_library": "transformers"}
    return {"task_type": None, "auto_mapping": auto_mapping}


def adapter_json(config: Any, base: str | None = None, revision: str | None = None) -> bytes:
    """A PEFT configuration. ``base``: name of its base model on the Hub; None: it has none there."""
    values = {
        key: sorted(value) if isinstance(value, set) else value
        for key, value in config.to_dict().items()
    }
    return json.dumps(
        values | {"base_model_name_or_path": base, "revision": revision, "inference_mode": False},
        indent=2,
    ).encode()
