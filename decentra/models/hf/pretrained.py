"""Loads pretrained models and adapters with transformers and PEFT, from a folder or the Hub.

All files pass `sanitiser` first, and a configuration is built under limits before it is used. A
meta model is on the meta device: it has the names and shapes of its tensors, and takes no memory.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import lru_cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import torch
from torch import Tensor

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.download import NO_WEIGHTS, download_config, download_weights
from decentra.hub.error_mapping import map_hub_errors
from decentra.hub.files import CONFIG_FILE, INDEX_FILE, WEIGHTS_FILE, TensorFiles, read_json
from decentra.hub.limits import run_with_limits
from decentra.models.hf import transformers_internals
from decentra.models.hf.quantization import keep_differentiable, prepare_loading

if TYPE_CHECKING:
    from peft import LoraConfig, PeftModel
    from transformers import GenerationConfig, PreTrainedConfig, PreTrainedModel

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
MAX_SAMPLE_BYTES = 100 << 20  # the first rows of one matrix

_HEADER_LENGTH_BYTES = 8
_SAFETENSORS_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
}


# ---------------------------------------------------------------- samples of weights


def find_saved_name(name: str, saved_names: Collection[str]) -> str | None:
    """Returns the name that a model's tensor has in a checkpoint, or None if it is not there.

    Args:
        name: The tensor's name in the model.
        saved_names: The names in the checkpoint. A model that was saved without its head lacks the
            first part of each name.
    """
    for candidate in (name, name.partition(".")[2]):
        if candidate in saved_names:
            return candidate
    return None


def read_first_rows(
    folder: Path,
    hub: str | None,
    names: Sequence[str],
    num_rows: int,
    first_row: int = 0,
) -> dict[str, Tensor]:
    """Reads the first rows of some matrices, without reading or downloading the other weights.

    Args:
        folder: The model's folder. It need not have the weights if `hub` is given.
        hub: The model's `owner/name@commit` on the Hub, or None.
        names: The matrices' names in the model.
        num_rows: The most rows to read of each.
        first_row: The number of rows to skip.

    Returns:
        The rows by name, in the dtype of the file. A name is left out if no file has a
        floating-point matrix for it.

    Raises:
        ConfigError: The model has no weights in safetensors.
    """
    rows_by_name = {}
    for file_name, names_in_file in _group_by_file(folder, names).items():
        with _open_weights(folder / file_name, hub) as file:
            header_bytes = int.from_bytes(file.read(_HEADER_LENGTH_BYTES), "little")
            if header_bytes > MAX_HEADER_BYTES:
                continue
            header = json.loads(file.read(header_bytes))
            data_start = _HEADER_LENGTH_BYTES + header_bytes
            for name in names_in_file:
                entry = header.get(find_saved_name(name, header), {})
                rows = _read_rows(file, entry, data_start, first_row, num_rows)
                if rows is not None:
                    rows_by_name[name] = rows
    return rows_by_name


def _group_by_file(folder: Path, names: Sequence[str]) -> dict[str, list[str]]:
    weight_map = {}
    if (folder / INDEX_FILE).is_file():
        weight_map = json.loads(sanitiser.read(folder, INDEX_FILE))["weight_map"]
    if not weight_map:
        weight_map = dict.fromkeys(names, WEIGHTS_FILE)

    names_by_file: dict[str, list[str]] = {}
    for name in names:
        saved_name = find_saved_name(name, weight_map)
        if saved_name is not None:
            names_by_file.setdefault(weight_map[saved_name], []).append(name)
    return names_by_file


@contextmanager
def _open_weights(path: Path, hub: str | None) -> Iterator[Any]:
    """Opens a file in the folder, or else the one on the Hub, which is read in ranges."""
    from huggingface_hub import HfFileSystem

    if path.is_file():
        with path.open("rb") as file:
            yield file
        return
    if hub is None:
        raise ConfigError(
            f"{path.parent} has no weights in safetensors; "
            "convert them, since other formats can hold code"
        )
    with map_hub_errors(hub, NO_WEIGHTS):
        with HfFileSystem().open(f"{hub}/{path.name}", "rb", cache_type="none") as file:
            yield file


def _read_rows(
    file: BinaryIO,
    entry: Mapping[str, Any],
    data_start: int,
    first_row: int,
    max_rows: int,
) -> Tensor | None:
    """Reads the tensor that an entry of a safetensors header describes, if it is a matrix."""
    dtype = _SAFETENSORS_DTYPES.get(entry.get("dtype", ""))
    if dtype is None or len(entry["shape"]) != 2:
        return None
    total_rows, num_columns = entry["shape"]
    num_rows = min(max_rows, total_rows - first_row)
    row_bytes = num_columns * dtype.itemsize
    num_bytes = num_rows * row_bytes
    if not 0 < num_bytes <= MAX_SAMPLE_BYTES:
        return None
    file.seek(data_start + entry["data_offsets"][0] + first_row * row_bytes)
    data = bytearray(file.read(num_bytes))
    return torch.frombuffer(data, dtype=dtype).view(num_rows, num_columns)


# ---------------------------------------------------------------- configurations and meta models


def check_is_causal_lm(config: PreTrainedConfig) -> None:
    """Raises ConfigError unless this is the configuration of a causal language model."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_MASKED_LM_MAPPING_NAMES

    model_class = _model_class(config)
    is_masked_lm = config.model_type in MODEL_FOR_MASKED_LM_MAPPING_NAMES
    is_encoder = is_masked_lm and not getattr(config, "is_decoder", False)
    has_other_head = hasattr(model_class, "can_generate") and not model_class.can_generate()
    if getattr(config, "is_encoder_decoder", False):
        task = "reads one text with an encoder and writes another"
    elif is_encoder or has_other_head:
        task = "classifies text, or fills gaps in it"
    else:
        return
    name = (config.architectures or [config.model_type])[0]
    raise ConfigError(
        f"{name} {task}; 'init --model' fine-tunes causal models, which continue a text. "
        "Train others in a script of your own, with decentra.Swarm"
    )


def _model_class(config: PreTrainedConfig, *, has_head: bool = True) -> Any:
    """Returns the class that config.json names, as TRL does, if that class has a head."""
    import transformers
    from transformers.models.auto.modeling_auto import MODEL_MAPPING_NAMES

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
    """Returns the meta model of a configuration: its model on the meta device.

    Args:
        config: A configuration of transformers, which is not changed.
        has_head: With False, the model only returns hidden states.
        **arguments: For `from_config`, such as `dtype`.

    Raises:
        ConfigError: transformers cannot build this model.
    """
    from_config = transformers_internals.from_config(_model_class(config, has_head=has_head))
    try:
        with torch.device("meta"):
            return from_config(deepcopy(config), **arguments)
    except Exception as error:  # a constructor meets a wrong configuration in many ways
        reason = str(error).strip()[:500]
        raise ConfigError(f"transformers cannot make this model: {reason}") from None


def build_without_weights(config: PreTrainedConfig) -> PreTrainedModel:
    """Returns a meta model in fp32 whose buffers, such as those of RoPE, are real."""
    from accelerate import init_empty_weights

    from_config = transformers_internals.from_config(_model_class(config))
    with init_empty_weights(include_buffers=False):
        return from_config(deepcopy(config), dtype=torch.float32)


def load_model_config(source: Path | str) -> PreTrainedConfig:
    """Returns the configuration of the model in a folder, or `owner/name@commit` on the Hub.

    Raises:
        ConfigError: There is none, or transformers refuses it.
        IntegrityError: It does not pass the sanitiser, or building its model exceeds the limits.
    """
    folder = download_config(source)
    read_json(folder / CONFIG_FILE)  # for its errors, which name the folder
    try:
        config = config_from_bytes((folder / CONFIG_FILE).read_bytes())
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None
    config.name_or_path = _display_name(source)
    return config


def _display_name(source: Path | str) -> str:
    """Returns a folder's path, or a name on the Hub without its commit."""
    if Path(source).is_dir():
        return str(source)
    return str(source).partition("@")[0]


def config_from_bytes(data: bytes) -> PreTrainedConfig:
    """Returns the configuration that a config.json describes.

    Raises:
        ConfigError: transformers refuses it.
        IntegrityError: It does not pass the sanitiser, or building its model exceeds the limits.
    """
    allowed = sanitiser.sanitise(CONFIG_FILE, data)
    _check_build_limits(allowed)
    return _parse_config(allowed)


def _parse_config(allowed: bytes) -> PreTrainedConfig:
    from transformers import AutoConfig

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
    """Raises IntegrityError for a config.json whose meta model takes much time or memory."""
    values = json.loads(allowed)
    num_layers = values.get("num_hidden_layers")
    if isinstance(num_layers, int) and num_layers > MAX_LAYERS:
        raise IntegrityError(f"expected a model of {MAX_LAYERS} layers at most, got {num_layers}")
    if _names_backbone(values):
        raise IntegrityError(
            f"this {CONFIG_FILE} names another model as its backbone, "
            "which transformers would load; ask whoever gave you this model"
        )
    _import_model_code(values)  # otherwise both the child and this process would import it

    def has_large_buffers() -> bool:
        meta_model = build_meta_model(_parse_config(allowed))
        buffer_bytes = sum(buffer.nbytes for buffer in meta_model.buffers())
        return bool(buffer_bytes > count_parameters(meta_model) + SPARE_BUFFER_BYTES)

    if _build_with_limits(f"building the model of this {CONFIG_FILE}", has_large_buffers):
        raise IntegrityError(
            f"the model of this {CONFIG_FILE} has far larger masks or tables than weights; "
            "ask whoever gave you this model"
        )


def _build_with_limits(description: str, build: Callable[[], Any]) -> Any:
    return run_with_limits(description, build, cpu_s=BUILD_CPU_S, memory_bytes=BUILD_MEMORY_BYTES)


def _import_model_code(values: Mapping[str, Any]) -> None:
    """transformers imports a model's module when its class is first looked up."""
    import transformers
    from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING

    with suppress(KeyError, TypeError, ImportError):
        MODEL_FOR_CAUSAL_LM_MAPPING[CONFIG_MAPPING[values["model_type"]]]
    with suppress(LookupError, TypeError, ImportError):
        getattr(transformers, values["architectures"][0], None)


def _names_backbone(values: Any) -> bool:
    """Vision models take even a plain word there for a folder or a name on the Hub."""
    if not isinstance(values, dict):
        return False
    return isinstance(values.get("backbone"), str) or any(map(_names_backbone, values.values()))


# ---------------------------------------------------------------- models


def max_checkpoint_bytes(num_parameters: int) -> int:
    """Returns an upper bound for the size of the weights files of such a model."""
    return MAX_BYTES_PER_PARAMETER * num_parameters + SPARE_CHECKPOINT_BYTES


def download_weights_for(source: Path | str, meta_model: PreTrainedModel) -> Path:
    """Calls `download_weights`, and limits the download to the size of `meta_model`."""
    return download_weights(source, max_checkpoint_bytes(count_parameters(meta_model)))


def count_parameters(model: torch.nn.Module) -> int:
    """Returns the number of a model's parameters, in which tied ones count once."""
    return sum(parameter.numel() for parameter in model.parameters())


def check_fits_weights(meta_model: PreTrainedModel, weights: TensorFiles) -> None:
    """Raises IntegrityError for a model far larger than its files, which would fill memory."""
    num_bytes = sum((weights.folder / name).stat().st_size for name in weights.files)
    num_parameters = count_parameters(meta_model)
    if num_parameters > MAX_PARAMETERS_PER_BYTE * num_bytes + SPARE_PARAMETERS:
        raise IntegrityError(
            f"{weights.folder}: its {CONFIG_FILE} has {num_parameters} parameters, and its weights "
            f"have only {num_bytes} bytes; it is that of another model"
        )


def load_generation_config(folder: Path) -> GenerationConfig | None:
    """Returns a folder's settings for generating text; None if it has none.

    Raises:
        ConfigError: transformers refuses them.
        IntegrityError: Their file is damaged.
    """
    from transformers import GenerationConfig

    if not (folder / sanitiser.GENERATION_CONFIG).is_file():
        return None
    try:
        return GenerationConfig.from_dict(
            json.loads(sanitiser.read(folder, sanitiser.GENERATION_CONFIG))
        )
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{folder / sanitiser.GENERATION_CONFIG}: {str(error)[:500]}") from None


def precision_arguments(
    bits: int, device: torch.device | None = None, compute_dtype: torch.dtype = torch.float32
) -> dict[str, Any]:
    """Returns the arguments of `from_pretrained` for weights of this size.

    Args:
        bits: 32 (fp32), 16, or 4 (NF4 with double quantisation, arXiv 2305.14314).
        device: Where the model computes; default: the CPU.
        compute_dtype: What the device computes in. Weights of 16 bits are bf16 unless it is fp16.

    Raises:
        ConfigError: bitsandbytes is needed and not installed.
    """
    # Without a map, transformers would put a quantised model on whichever accelerator it finds.
    placement = {"device_map": {"": device or torch.device("cpu")}}
    if bits != 4:
        half = torch.float16 if compute_dtype == torch.float16 else torch.bfloat16
        return {"dtype": torch.float32 if bits == 32 else half, **placement}

    from transformers import BitsAndBytesConfig

    if find_spec("bitsandbytes") is None:
        raise ConfigError("4 bits need the package bitsandbytes: pip install bitsandbytes")
    quantization = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=compute_dtype,
    )
    return {"dtype": compute_dtype, "quantization_config": quantization, **placement}


def load_model(source: Path | str, *, has_head: bool = True, **arguments: Any) -> PreTrainedModel:
    """Returns the model in a folder, or `owner/name@commit` on the Hub.

    Args:
        source: The folder or the name.
        has_head: With False, the model only returns hidden states.
        **arguments: For `from_pretrained`, such as those of `precision_arguments`.

    Raises:
        ConfigError: transformers cannot load it, or its checkpoint lacks a matrix.
        IntegrityError: Its files do not pass the sanitiser, or config.json is of a larger model.
    """
    config = load_model_config(source)
    meta_model = build_meta_model(config, has_head=has_head)
    folder = download_weights_for(source, meta_model)
    with TensorFiles(folder) as weights:
        shards = [folder / name for name in weights.files]
    check_fits_weights(meta_model, weights)
    # On an accelerator, transformers would by default download kernels from the Hub and run them.
    arguments = {"use_kernels": False, **prepare_loading(config, arguments)}
    names = [
        name
        for name in (CONFIG_FILE, INDEX_FILE, sanitiser.GENERATION_CONFIG)
        if (folder / name).is_file()
    ]
    small_files = {name: sanitiser.read(folder, name) for name in names}
    with sanitiser.view(small_files, shards) as view:
        try:
            loaded, loading_info = _model_class(config, has_head=has_head).from_pretrained(
                view,
                config=config,
                use_safetensors=True,
                output_loading_info=True,
                trust_remote_code=False,
                **arguments,
            )
        except (OSError, ValueError, KeyError, ImportError, RuntimeError) as error:
            reason = str(error).strip()[:500]
            raise ConfigError(f"{source}: transformers cannot load this model: {reason}") from None
    model: PreTrainedModel = loaded
    matrices = {name for name, parameter in model.named_parameters() if parameter.ndim > 1}
    matrices.discard("pooler.dense.weight")  # no hidden state depends on it
    if missing := sorted(matrices.intersection(loading_info["missing_keys"])):
        raise ConfigError(
            f"{source} lacks the weights {', '.join(missing):.300}, which would be random in each "
            "process; choose a complete checkpoint of a language model"
        )
    model.name_or_path = _display_name(source)
    model.config.name_or_path = model.name_or_path
    return model


# ---------------------------------------------------------------- adapters


def load_adapter_config(folder: Path) -> LoraConfig:
    """Returns the PEFT configuration in an adapter's folder.

    Raises:
        ConfigError: There is none, or PEFT refuses it.
        IntegrityError: It does not pass the sanitiser.
    """
    from peft import get_peft_config

    try:
        values = json.loads(sanitiser.read(folder, sanitiser.ADAPTER_CONFIG))
        return cast("LoraConfig", get_peft_config(values))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{folder}: PEFT cannot load it: {str(error).strip()[:500]}") from None


def check_adapter_limits(
    config: PreTrainedConfig, adapter: LoraConfig, max_parameters: int
) -> None:
    """Checks the size of an adapter by building it on a meta model, under limits.

    Args:
        config: The base model's configuration.
        adapter: From `load_adapter_config`.
        max_parameters: The most that the adapter may add to the model.

    Raises:
        ConfigError: PEFT cannot build it.
        IntegrityError: It adds more, or exceeds the limits.
    """
    from peft import get_peft_model

    # PEFT would import it in the child, which must not touch a GPU's driver after the fork.
    with suppress(ImportError):
        import_module("bitsandbytes")

    def count_added() -> int:
        meta_model = build_meta_model(config)
        num_before = count_parameters(meta_model)
        with torch.device("meta"):
            adapted = get_peft_model(meta_model, deepcopy(adapter))
        return count_parameters(adapted) - num_before

    num_added = _build_with_limits("building the adapter", count_added)
    if num_added is None:
        # The child met an error. Find it on the meta model, since on a real model PEFT would fill
        # the memory first.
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
def adapter_view(folder: Path, config: PreTrainedConfig) -> Iterator[str]:
    """Yields a folder from which PEFT can load the adapter in `folder`.

    Args:
        folder: The adapter's folder.
        config: The base model's configuration.

    Raises:
        ConfigError: The folder has no adapter with weights in safetensors.
        IntegrityError: The adapter does not pass the sanitiser, or exceeds the limits.
    """
    weights = folder / sanitiser.ADAPTER_WEIGHTS
    if not weights.is_file():
        raise ConfigError(
            f"{folder} has no {weights.name}; convert its weights, other formats can hold code"
        )
    check_adapter_limits(config, load_adapter_config(folder), weights.stat().st_size)
    files = {sanitiser.ADAPTER_CONFIG: sanitiser.read(folder, sanitiser.ADAPTER_CONFIG)}
    with sanitiser.view(files, [weights]) as view:
        yield str(view)


def add_lora(model: PreTrainedModel, config: LoraConfig) -> PeftModel:
    """Returns the model with an ordinary LoRA adapter. A peer gets its values when it joins.

    Both factors are trained. Adding up their deltas is exact only to first order, but a fixed A
    learns much less (tests/bench/LOG.md, 27 December 2026).

    Args:
        model: A model of transformers, which PEFT changes in place.
        config: A `peft.LoraConfig`.
    """
    from peft import get_peft_model

    keep_differentiable(model)
    return get_peft_model(model, config)


def peft_loader_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the entries of adapter_config.json that make PEFT load the class that was trained.

    For a multimodal checkpoint `AutoPeftModelForCausalLM` builds the text model alone. Its tensors
    have other names, so the adapter would be loaded without any effect.

    Args:
        config: The base model's config.json.
    """
    import transformers
    from transformers.models.auto import modeling_auto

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
    """Returns the JSON file in which a run stores an adapter's configuration.

    Args:
        config: A configuration of PEFT.
        base: The base model's name on the Hub. None if it is not there.
        revision: The base model's commit on the Hub.
    """
    values = {}
    for key, value in config.to_dict().items():
        values[key] = sorted(value) if isinstance(value, set) else value
    values["base_model_name_or_path"] = base
    values["revision"] = revision
    values["inference_mode"] = False
    return json.dumps(values, indent=2).encode()
