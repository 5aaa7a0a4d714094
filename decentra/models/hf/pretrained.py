"""Loads a pretrained model with transformers, from a folder or the Hub.

Model files are untrusted, so the size of the weights is checked against the configuration.
"""

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
lazy from transformers import BitsAndBytesConfig, GenerationConfig, PreTrainedModel

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.download import download_weights
from decentra.hub.files import CONFIG_FILE, INDEX_FILE, TensorFiles
from decentra.models.hf.meta_model import (
    build_meta_model,
    count_parameters,
    display_name,
    find_model_class,
    load_model_config,
)
from decentra.models.hf.quantization import prepare_loading

MAX_PARAMETERS_PER_BYTE = 4  # twice the density of a 4-bit checkpoint, to leave a margin
SPARE_PARAMETERS = 1 << 20
# Checkpoints use at most 4 bytes per parameter (fp32), but may also contain unused tensors.
MAX_BYTES_PER_PARAMETER = 8
SPARE_CHECKPOINT_BYTES = 64 << 20


def max_checkpoint_bytes(num_parameters: int) -> int:
    """Returns an upper bound on the checkpoint size of a model with `num_parameters` parameters."""
    return MAX_BYTES_PER_PARAMETER * num_parameters + SPARE_CHECKPOINT_BYTES


def download_model_weights(source: Path | str, meta_model: PreTrainedModel) -> Path:
    """Calls `download_weights` with a size limit derived from the model's parameter count."""
    return download_weights(source, max_checkpoint_bytes(count_parameters(meta_model)))


def check_fits_weights(meta_model: PreTrainedModel, weights: TensorFiles) -> None:
    """Raises IntegrityError if the model is far larger than its weight files.

    This check prevents an incorrect config.json from exhausting memory.
    """
    num_bytes = sum((weights.folder / name).stat().st_size for name in weights.files)
    num_parameters = count_parameters(meta_model)
    if num_parameters > MAX_PARAMETERS_PER_BYTE * num_bytes + SPARE_PARAMETERS:
        raise IntegrityError(
            f"{weights.folder}: {CONFIG_FILE} specifies {num_parameters} parameters, but the "
            f"weights have only {num_bytes} bytes; the configuration belongs to another model"
        )


def load_generation_config(folder: Path) -> GenerationConfig | None:
    """Returns the generation config stored in a folder, or None if the file does not exist.

    Raises:
        ConfigError: If transformers rejects the settings.
        IntegrityError: If the file is corrupt.
    """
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
    """Returns the `from_pretrained` arguments that load weights at the given precision.

    Args:
        bits: 32 (fp32), 16, or 4 (NF4 with double quantization, arXiv 2305.14314).
        device: The compute device. Defaults to the CPU.
        compute_dtype: The compute dtype. 16-bit weights are loaded in fp16 if this dtype is fp16,
            and in bf16 otherwise.

    Raises:
        ConfigError: If `bits` is 4 and bitsandbytes is not installed.
    """
    # Without `device_map`, transformers would place a quantized model on any available accelerator.
    placement = {"device_map": {"": device or torch.device("cpu")}}
    if bits != 4:
        half = torch.float16 if compute_dtype == torch.float16 else torch.bfloat16
        return {"dtype": torch.float32 if bits == 32 else half, **placement}

    if find_spec("bitsandbytes") is None:
        raise ConfigError("4-bit weights require bitsandbytes: pip install bitsandbytes")
    quantization = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=compute_dtype,
    )
    return {"dtype": compute_dtype, "quantization_config": quantization, **placement}


def load_model(source: Path | str, *, has_head: bool = True, **arguments: Any) -> PreTrainedModel:
    """Loads a pretrained model from a local folder or from the Hub.

    Args:
        source: A local folder, or `owner/name@commit` on the Hub.
        has_head: If False, load only the backbone, which returns hidden states.
        **arguments: Keyword arguments for `from_pretrained`. See `precision_arguments`.

    Raises:
        ConfigError: If transformers cannot load the model or a weight matrix is missing.
        IntegrityError: If the files fail the sanitiser's checks, or config.json describes a much
            larger model than the checkpoint contains.
    """
    config = load_model_config(source)
    meta_model = build_meta_model(config, has_head=has_head)
    folder = download_model_weights(source, meta_model)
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
            loaded, loading_info = find_model_class(config, has_head=has_head).from_pretrained(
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
    matrices.discard("pooler.dense.weight")  # the pooler does not affect the hidden states
    if missing := sorted(matrices.intersection(loading_info["missing_keys"])):
        raise ConfigError(
            f"{source} is missing the weights {', '.join(missing):.300}, which each process would "
            "initialise randomly; choose a complete checkpoint of a language model"
        )
    model.name_or_path = display_name(source)
    model.config.name_or_path = model.name_or_path
    return model
