"""Notices changes to tensors by samples of their values, so it costs little for any model.

A rank samples only its own part of a sharded tensor, and asks no other rank.

Shapes: K sampled values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

import torch
from torch import Tensor

from decentra.models.sharing import sharding
from decentra.models.sharing.shared import ModelTensor

# Multiples of a large prime spread over all columns, which a fixed stride would not.
_PRIME = 2_654_435_761

MIN_SAMPLED_VALUES = 1024
MAX_SAMPLED_VALUES = 1 << 18
NUM_COMPARED_VALUES = 16
# 16 bits round a value by at most 0.4 %, and fp16 ends at 65,504.
MAX_ROUNDING = 0.01
MAX_COMPARED_VALUE = 6e4


class ChangeWatch:
    """Compares some tensors with the values that they had at the last `remember`.

    Args:
        tensors: By name. Each `has_plain_values`.
        count_values: Returns the size of a tensor's sample, such as `Tensor.numel`.
    """

    def __init__(
        self, tensors: Mapping[str, ModelTensor], count_values: Callable[[Tensor], int]
    ) -> None:
        self._tensors = tensors
        self._count_values = count_values
        self.remember()

    def remember(self) -> None:
        """Takes new samples. They stay on their device, so this does not wait for a GPU."""
        self._samples = {name: self._sample(entry) for name, entry in self._tensors.items()}

    def find_changed(self) -> list[str]:
        """Returns the names of the tensors whose samples differ now."""
        changed = []
        for name, entry in self._tensors.items():
            sample_K = self._sample(entry)
            if not has_equal_values(self._samples[name].to(sample_K), sample_K):
                changed.append(name)
        return changed

    def _sample(self, entry: ModelTensor) -> Tensor:
        tensor = getattr(entry.owner, entry.key, None)
        if tensor is None:  # the loop has removed it
            return torch.empty(0)
        values = sharding.local_part(entry.tensor).detach()
        return take_sample(values, self._count_values(values))


def some_of_each_row(tensor: Tensor) -> int:
    """Returns a size of sample that shows a change to one row, such as a new token's."""
    num_rows = max(1, len(tensor)) if tensor.ndim > 1 else 1
    return min(MAX_SAMPLED_VALUES, num_rows * math.ceil(MIN_SAMPLED_VALUES / num_rows))


def portable_sample(tensor: Tensor) -> tuple[float, ...]:
    """Returns a few finite values of a tensor, for `is_rounding_of` on another machine."""
    sample_K = take_sample(tensor.detach(), NUM_COMPARED_VALUES).flatten().cpu().double()
    return tuple(sample_K.nan_to_num().clamp(-MAX_COMPARED_VALUE, MAX_COMPARED_VALUE).tolist())


def is_rounding_of(first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether two results of `portable_sample` differ no more than dtypes explain."""
    if len(first) != len(second):
        return False
    return math.dist(first, second) <= MAX_ROUNDING * math.hypot(*first)


def has_equal_values(first: Tensor, second: Tensor) -> bool:
    """Works like `torch.equal`, but NaN equals NaN."""
    if first.shape != second.shape:
        return False
    return bool(((first == second) | (first.isnan() & second.isnan())).all())


def take_sample(values: Tensor, size: int) -> Tensor:
    """Returns a copy of at most `size` values. Their places depend only on their number."""
    if values.numel() <= size:
        return values.clone()
    return values.take(_positions(values.numel(), size, values.device))


@lru_cache(maxsize=1024)
def _positions(num_elements: int, size: int, device: torch.device) -> Tensor:
    """Returns one position in each of `size` equal stretches."""
    index_K = torch.arange(size, device="cpu")
    offsets_K = index_K * _PRIME % (num_elements // size)
    return (index_K * num_elements // size + offsets_K).to(device)
