"""Pretrained models as transformers and PEFT know them: from a folder or the Hub, without values,
and with an adapter. Remote code is never run.
"""

from __future__ import annotations

import json
import tempfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from copy import deepcopy
from fnmatch import fnmatch
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.hf.companions import LEFT_OUT
from decentra.hf.files import CONFIG, INDEX, ONE, read_json
from decentra.modular.layout import plain_name

ADAPTER = "adapter/adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
# files in a repository on the Hub
NOT_NEEDED = [f"*{suffix}" for suffix in LEFT_OUT] + ["onnx/*", "original/*"]
MAX_HEADER_BYTES = 100 << 20  # the safetensors library has the same limit
_DTYPES = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def folder_of(model: str, *, with_weights: bool) -> tuple[Path, str | None]:
    """A model's local folder, and NAME@COMMIT if it is from the Hub. Raises ConfigError."""
    from huggingface_hub import HfApi, constants, hf_hub_download

    if (folder := Path(model).expanduser()).is_dir():
        return folder, None
    name, _, revision = model.partition("@")
    left_out = NOT_NEEDED if with_weights else [*NOT_NEEDED, "*.safetensors"]
    try:
        folder = Path(hf_hub_download(name, CONFIG, revision=revision or None)).parent
        found = (
            ()
            if constants.is_offline_mode()
            else HfApi().model_info(name, revision=folder.name).siblings or ()
        )
        for file in (
            one.rfilename
            for one in found
            if not any(fnmatch(one.rfilename, pattern) for pattern in left_out)
        ):
            hf_hub_download(name, file, revision=folder.name)
    except Exception as error:  # the Hub's client raises errors of a dozen classes
        reason = str(error).strip().splitlines()[0][:200]
        raise ConfigError(
            f"{model}: no such folder, and the Hugging Face Hub gives no model of this name ({reason})"
        ) from None
    return folder, f"{name}@{folder.name}"


def weights_folder(source: str) -> Path:
    """Returns the folder with a model's weights, and downloads those that the cache lacks.

    Args:
        source: A folder, or NAME@COMMIT on the Hub.

    Raises:
        ConfigError: The Hub does not give them.
    """
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError

    if Path(source).is_dir():
        return Path(source)
    name, _, revision = source.partition("@")
    download = partial(hf_hub_download, name, revision=revision or None)
    try:
        folder = Path(download(CONFIG)).parent
        try:
            file_names = set(read_json(Path(download(INDEX)))["weight_map"].values())
        except EntryNotFoundError:
            file_names = {ONE}
        for file_name in sorted(file_names):
            download(file_name)
    except Exception as error:  # the Hub's client raises errors of a dozen classes
        reason = str(error).strip()[:500]
        raise ConfigError(f"{source}: the Hugging Face Hub gives no weights: {reason}") from None
    return folder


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
    places = read_json(folder / INDEX).get("weight_map", {}) if (folder / INDEX).is_file() else {}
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
        why = "" if isinstance(error, FileNotFoundError) else f" ({str(error).strip()[:200]})"
        raise ConfigError(
            f"{hub or path.parent} has no weights in safetensors{why}; convert them, since other formats can hold code"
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
    why = (
        "reads one text with an encoder and writes another"
        if getattr(config, "is_encoder_decoder", False)
        else ""
    )
    is_encoder = config.model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES and not getattr(
        config, "is_decoder", False
    )
    if not why and (is_encoder or (hasattr(kind, "can_generate") and not kind.can_generate())):
        why = "classifies text, or fills gaps in it"
    if why:
        raise ConfigError(
            f"{name} {why}; 'init --model' fine-tunes causal models, which continue a text. Train others in a script of your own,"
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
    """The configuration of the model in a folder, or NAME@COMMIT on the Hub. Raises ConfigError."""
    from transformers import AutoConfig

    try:
        return AutoConfig.from_pretrained(**_place(source))
    except (OSError, ValueError, KeyError, ImportError) as error:
        raise ConfigError(
            f"{source}: transformers cannot load this model: {str(error).strip()[:500]}"
        ) from None


def config_from_bytes(data: bytes) -> Any:
    """Returns the configuration that a config.json describes. Raises ConfigError."""
    from transformers import AutoConfig

    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / CONFIG).write_bytes(data)
        try:
            config = AutoConfig.from_pretrained(folder, trust_remote_code=False)
        except Exception as error:  # configuration classes raise errors of many types
            reason = str(error).strip()[:500]
            raise ConfigError(f"transformers refuses this configuration: {reason}") from None
    config.name_or_path = ""
    return config


def _place(source: Path | str) -> dict[str, Any]:
    name, _, revision = (
        (str(source), "", "") if Path(source).exists() else str(source).partition("@")
    )
    return {
        "pretrained_model_name_or_path": name,
        "revision": revision or None,
        "trust_remote_code": False,
    }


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
    """The model in a folder, or NAME@COMMIT on the Hub. ``arguments``: of ``from_pretrained``, such
    as those of ``precision``. Raises ConfigError.
    """
    config = config_of(source)
    try:
        return class_of(config).from_pretrained(
            **_place(source), config=config, use_safetensors=True, **arguments
        )
    except (OSError, ValueError, KeyError, ImportError, RuntimeError) as error:
        raise ConfigError(
            f"{source}: transformers cannot load this model: {str(error).strip()[:500]}"
        ) from None


# ---------------------------------------------------------------- adapters


def with_adapter(model: Any, config: Any) -> Any:
    """The model with a LoRA adapter of which B learns; A is the same random matrix at all members
    and stays (FFA-LoRA, arXiv 2403.12313).

    So the mean of two adapters is the mean of what they change, and members send half as much.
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
