"""A decoded packet: some values of a fragment dense, some sparse. Adds itself to a sum without
becoming a whole vector first.

``dense`` is elementwise fp32, so every machine gets the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from decentra.compression.codec.block import Blocks
from decentra.fragments.raw import Floats, Ints

# N elements of a fragment, n of a run of it, K values of the sparse part


@dataclass(frozen=True, eq=False)
class Decoded:
    """One peer's delta of one fragment. Elements in no run and at no position are zero."""

    num_elements: int
    codec: str = "fp32"  # in which the packet came
    runs: tuple[tuple[int, Tensor | Blocks], ...] = ()  # (start, fp32 [n])
    positions_K: Ints = field(default_factory=lambda: np.empty(0, np.int64))  # each once
    values_K: Floats = field(default_factory=lambda: np.empty(0, np.float32))

    def dense(self) -> Tensor:
        """fp32 [N]; perhaps this delta's own memory."""
        if (
            len(self.runs) == 1
            and isinstance(run_n := self.runs[0][1], Tensor)
            and run_n.numel() == self.num_elements
        ):
            return run_n
        is_covered = sum(run_n.numel() for _, run_n in self.runs) == self.num_elements
        values_N = (torch.empty if is_covered else torch.zeros)(
            self.num_elements, dtype=torch.float32
        )
        for start, run_n in self.runs:
            out_n = values_N[start : start + run_n.numel()]
            run_n.write_to(out_n) if isinstance(run_n, Blocks) else out_n.copy_(run_n)
        values_N.numpy()[self.positions_K] = self.values_K
        return values_N

    def largest(self) -> float:
        """No absolute value is larger than this."""
        dense = [
            run_n.largest() if isinstance(run_n, Blocks) else float(run_n.abs().max())
            for _, run_n in self.runs
            if run_n.numel()
        ]
        return max(float(np.abs(self.values_K).max(initial=0.0)), *dense, 0.0)

    def add_to(self, total_N: Tensor, weight: float) -> None:
        """``total_N`` += weight * self."""
        for start, run_n in self.runs:
            out_n = total_N[start : start + run_n.numel()]
            run_n.write_to(out_n, weight) if isinstance(run_n, Blocks) else out_n.add_(
                run_n, alpha=weight
            )
        if len(self.positions_K):
            total_N.numpy()[self.positions_K] += self.values_K * np.float32(weight)

    def cut(self, spans: Sequence[tuple[int, int]]) -> list[Decoded]:
        """One delta for every (start, length) of ``spans``, each counted from its own start. Runs
        are views.
        """
        order_K = np.argsort(self.positions_K)
        sorted_K = self.positions_K[order_K]
        parts = []
        for start, length in spans:
            first, last = np.searchsorted(sorted_K, (start, start + length))
            runs = []
            for at, run_n in self.runs:
                low, high = max(at, start), min(at + run_n.numel(), start + length)
                if low < high:
                    runs.append((low - start, run_n.narrow(0, low - at, high - low)))
            parts.append(
                Decoded(
                    length,
                    self.codec,
                    tuple(runs),
                    sorted_K[first:last] - start,
                    self.values_K[order_K[first:last]],
                )
            )
        return parts
