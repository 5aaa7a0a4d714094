"""Keeps transformers' attention layers on fast kernels, and rejects inputs that they cannot take.

Shapes: B batch, H heads, T tokens, D head size.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from torch import Tensor, nn
lazy from transformers import AttentionInterface
lazy from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
lazy from transformers.utils.import_utils import is_causal_conv1d_available

from decentra.errors import ConfigError


def repeat_key_heads() -> None:
    """Makes SDPA in this process repeat grouped keys and values for each query head.

    Call it for GPUs without flash attention. Their memory-efficient kernel does not support
    grouped-query attention, so torch would use the math kernel, which stores all scores in fp32.
    """
    AttentionInterface.register("sdpa", _attend_with_repeated_heads)


def _attend_with_repeated_heads(
    module: nn.Module,
    query_BHTD: Tensor,
    key_BHTD: Tensor,
    value_BHTD: Tensor,
    *args: Any,
    **kwargs: Any,
) -> Any:
    num_groups = getattr(module, "num_key_value_groups", 1)
    layer: Any = module
    if query_BHTD.shape[2] > 1:  # a single token has few scores, and a large cache to repeat
        key_BHTD, value_BHTD = repeat_kv(key_BHTD, num_groups), repeat_kv(value_BHTD, num_groups)
        layer = SimpleNamespace(is_causal=getattr(module, "is_causal", True))  # has no groups
    return sdpa_attention_forward(layer, query_BHTD, key_BHTD, value_BHTD, *args, **kwargs)


@contextmanager
def skip_padding_mask(model: Any, mask_BT: Tensor | None) -> Iterator[None]:
    """Withholds a batch's attention mask from the model's layers if it only marks right padding.

    In a causal model, no token attends to later padding anyway. Without a mask, SDPA can use flash
    attention, and batches with and without padding share a compiled graph.

    Args:
        model: A causal language model of transformers or PEFT.
        mask_BT: The batch's mask, on the CPU so that checking it needs no device sync.
    """
    if mask_BT is None or mask_BT.ndim != 2 or (mask_BT[:, 1:] > mask_BT[:, :-1]).any():
        yield
        return

    def remove_mask(_decoder: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        has_mask = "attention_mask" in kwargs
        return args, (kwargs | {"attention_mask": None} if has_mask else kwargs)

    with model.get_decoder().register_forward_pre_hook(remove_mask, with_kwargs=True):
        yield


def check_can_pack(meta_model: nn.Module, device: str) -> None:
    """Raises ConfigError if the model cannot keep packed sequences apart on this device.

    Linear attention, Mamba and similar layers begin with a convolution over tokens. Only the kernel
    of the causal-conv1d package stops it at the boundaries between sequences.
    """
    sources = {type(layer).__module__ for layer in meta_model.modules()}
    if not any(hasattr(import_module(source), "causal_conv1d_fn") for source in sources):
        return
    if not (device.startswith("cuda") and is_causal_conv1d_available()):
        raise ConfigError(
            f"{type(meta_model).__name__} has recurrent or convolutional layers, which can keep "
            "packed rows apart only on a GPU with the package causal-conv1d. Install that package, "
            "or pass --sft packing=false"
        )
