"""Notices changes to tensors by samples of their values, so it costs little for any model.

A rank samples only its own part of a sharded tensor, and asks no other rank.

Shapes: K sampled values.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import torch
from torch import Tensor

from decentra.models.sharing import sharding
from decentra.models.sharing.shared import ModelTensor

# Multiples of a large prime spread over all rows and columns, which a fixed stride would not.
_PRIME = 2_654_435_761


class ChangeWatch:
    """Compares some tensors with the values that they had at the last `remember`.

    Args:
        tensors: By name. Each `has_plain_values`.
        max_values: The size of a tensor's sample. With None it is compared as a whole.
    """

    def __init__(self, tensors: Mapping[str, ModelTensor], max_values: int | None) -> None:
        self._tensors = tensors
        self._max_values = max_values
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
        if self._max_values is None or values.numel() <= self._max_values:
            return values.clone()
        return values.take(_positions(values.numel(), self._max_values, values.device))


def has_equal_values(first: Tensor, second: Tensor) -> bool:
    """Works like `torch.equal`, but NaN equals NaN."""
    if first.shape != second.shape:
        return False
    return bool(((first == second) | (first.isnan() & second.isnan())).all())


@lru_cache(maxsize=1024)
def _positions(num_elements: int, num_positions: int, device: torch.device) -> Tensor:
    return (torch.arange(num_positions, device="cpu") * _PRIME % num_elements).to(device)
