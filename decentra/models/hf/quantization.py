"""Determines how a quantized checkpoint is loaded and whether it can be fine-tuned.

- bitsandbytes checkpoints stay in 4 or 8 bits and support adapter training.
- FP8 and MXFP4 checkpoints also support adapter training. They are dequantized on load, because
  their kernels require specific GPUs and code downloaded from the Hub.
- Other formats cannot be fine-tuned, because they need packages that decentra does not install.

After dequantization, an FP8 or MXFP4 MoE model is treated like an unquantized model: each peer can
train a subset of its experts and store the others at reduced precision.
"""

from collections.abc import Mapping
from typing import Any

lazy from torch import nn
lazy from transformers import PreTrainedConfig

from decentra.config.sections import Bits
from decentra.errors import ConfigError

BITSANDBYTES = "bitsandbytes"
DEQUANTIZED_METHODS = ("fp8", "mxfp4")


def saved_quantization(config: PreTrainedConfig) -> dict[str, Any] | None:
    """Returns the model's `quantization_config`, or None if the checkpoint is not quantized."""
    for section in (config, config.get_text_config(decoder=True)):
        settings = getattr(section, "quantization_config", None)
        if settings:
            return dict(settings)
    return None


def _method(settings: Mapping[str, Any]) -> str:
    return str(settings.get("quant_method", BITSANDBYTES))  # old bitsandbytes configs omit the key


def is_dequantized(config: PreTrainedConfig) -> bool:
    """Returns whether a checkpoint uses an FP8 or MXFP4 format that is dequantized on load."""
    settings = saved_quantization(config)
    if settings is None or _method(settings) not in DEQUANTIZED_METHODS:
        return False
    return settings.get("expert_dtype", getattr(config, "expert_dtype", None)) != "fp4"


def is_bitsandbytes(config: PreTrainedConfig) -> bool:
    """Returns whether a checkpoint is quantized to 4 or 8 bits with bitsandbytes."""
    settings = saved_quantization(config)
    return settings is not None and _method(settings) == BITSANDBYTES


def possible_bits(config: PreTrainedConfig) -> tuple[Bits, ...]:
    """Returns the bit widths at which a quantized checkpoint can load, or () if not quantized."""
    settings = saved_quantization(config)
    if settings is None:
        return ()
    if _method(settings) in DEQUANTIZED_METHODS:
        return (32, 16)
    has_4_bits = settings.get("load_in_4bit") or settings.get("bits") == 4
    return (4,) if has_4_bits else (8,)


def check_can_finetune(config: PreTrainedConfig, name: str, *, is_full: bool) -> None:
    """Checks that the checkpoint's quantization, if any, supports the requested fine-tuning.

    Args:
        config: The model's configuration.
        name: The model name to use in error messages.
        is_full: Whether the run uses full fine-tuning instead of an adapter.

    Raises:
        ConfigError: If the quantization method is unsupported, or if `is_full` is set for a
            quantized checkpoint.
    """
    settings = saved_quantization(config)
    if settings is None:
        return
    method = _method(settings)
    if method not in (BITSANDBYTES, *DEQUANTIZED_METHODS):
        raise ConfigError(
            f"{name} is quantized with {method}, which decentra does not fine-tune. Use the "
            "original unquantized model; peers with little memory will load it in 4 bits"
        )
    if is_full:
        raise ConfigError(
            f"{name} is quantized with {method}, but --full requires 16-bit or 32-bit weights. "
            "Omit --full to train an adapter, or use the original unquantized model"
        )


def prepare_loading(config: PreTrainedConfig, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Updates `config` and the `from_pretrained` arguments for loading a quantized checkpoint.

    Args:
        config: The model's configuration. It is modified in place if the checkpoint is quantized.
        arguments: The keyword arguments for `from_pretrained`.

    Returns:
        A copy of `arguments`, without `quantization_config` if the weights are already quantized.
    """
    settings = saved_quantization(config)
    if settings is None:
        return dict(arguments)
    if _method(settings) in DEQUANTIZED_METHODS:
        settings["dequantize"] = True
    elif settings.get("load_in_4bit") and arguments.get("dtype") not in (None, "auto"):
        # Override the saved compute dtype, which was chosen for the checkpoint author's hardware.
        settings["bnb_4bit_compute_dtype"] = arguments["dtype"]
    config.quantization_config = settings
    return {key: value for key, value in arguments.items() if key != "quantization_config"}


def keep_differentiable(model: nn.Module) -> None:
    """Disables bitsandbytes' inference-only CPU repacking so that 4-bit layers stay trainable.

    On CPUs with AVX512-BF16, bitsandbytes repacks 4-bit weights during the first evaluation for a
    kernel that has no backward pass. Earlier layers would then receive incorrect gradients.

    Raises:
        ConfigError: If the weights have already been repacked.
    """
    layer: Any  # bitsandbytes adds attributes that nn.Module does not declare
    for layer in model.modules():
        if not hasattr(layer, "support_avx512bf16_for_cpu"):
            continue
        layer.support_avx512bf16_for_cpu = False
        if getattr(layer.weight.quant_state, "packing_format_for_cpu", False):
            raise ConfigError(
                "this 4-bit model was evaluated on the CPU, so bitsandbytes has repacked it and "
                "its gradients would be wrong. Load it again, and evaluate it only after creating "
                "the Swarm; for a Trainer, set eval_on_start=True"
            )
