"""Lets a CPU multiply with frozen matrices in bf16, as a GPU does. All else stays in fp32.

It only shortens long benchmarks, on CPUs with AVX512-BF16. It replaces methods for the whole
process, and uses operators that torch does not document, so the product has nothing of it.

Shapes: T tokens, A of them learnt, V vocabulary, I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from decentra.models.moe.grouped import Loop
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.trainer import SwarmTrainer

MIN_SIDE = 128  # an adapter's matrices are narrower
USUAL_TOKENS = 64

# By address and strides. The original is kept, so that no other matrix gets its address.
_packed: dict[tuple[int, ...], tuple[Tensor, Tensor]] = {}


def install() -> None:
    """Changes linear layers, experts and the loss. Only for adapters, in `splits_trial`."""
    nn.Linear.forward = _with_frozen_product(nn.Linear.forward)
    Loop.multiply = _multiply_experts
    SwarmTrainer.compute_loss = _loss_of_answers


def release() -> None:
    """Frees the matrices of the models so far."""
    _packed.clear()


def _product(x_TI: Tensor, weight_OI: Tensor) -> Tensor:
    if min(weight_OI.shape) < MIN_SIDE:
        return x_TI @ weight_OI.T
    key = (weight_OI.data_ptr(), *weight_OI.stride())
    if key not in _packed:
        rounded_OI = weight_OI.bfloat16().contiguous()
        _packed[key] = weight_OI, torch.ops.mkldnn._reorder_linear_weight(rounded_OI, USUAL_TOKENS)
    _, packed = _packed[key]
    return torch.ops.mkldnn._linear_pointwise(x_TI.bfloat16(), packed, None, "none", [], "").float()


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_TI: Tensor, weight_OI: Tensor) -> Tensor:
        ctx.weight_OI = weight_OI
        return _product(x_TI, weight_OI)

    @staticmethod
    def backward(ctx: Any, grad_TO: Tensor) -> tuple[Tensor, None]:
        return _product(grad_TO, ctx.weight_OI.T), None


def _with_frozen_product(original: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def forward(layer: nn.Linear, x_TI: Tensor) -> Tensor:
        if layer.weight.requires_grad or layer.bias is not None or x_TI.is_meta:
            return original(layer, x_TI)
        return _FrozenLinear.apply(x_TI, layer.weight)

    return forward


def _multiply_experts(loop: Loop, x_TI: Tensor, matrices_EIO: Any) -> Tensor:
    by_expert = enumerate(x_TI.split(loop.counts_E.tolist()))
    return torch.cat([_product(x, matrices_EIO[number].T) for number, x in by_expert if len(x)])


def _loss_of_answers(_trainer: Any, model: Any, inputs: Any, num_items_in_batch: Tensor) -> Tensor:
    """TRL's loss for a batch without padding. TRL also computes the logits of the prompts."""
    (labels_T,) = inputs.pop("labels")
    (positions_A,) = torch.where(labels_T[1:] != IGNORED_LABEL)
    (logits_AV,) = model(**inputs, use_cache=False, logits_to_keep=positions_A).logits
    nats = nn.functional.cross_entropy(logits_AV, labels_T[positions_A + 1], reduction="sum")
    return nats / num_items_in_batch
