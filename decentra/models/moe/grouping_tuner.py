"""Finds the fastest grouped matmul for a device by timing the first training passes."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, repeat
from statistics import median

import torch
from torch import nn

from decentra.models.moe.experts import expert_layers
from decentra.models.moe.grouped import Grouping

NUM_TIMED_PASSES = 5  # per grouping, after one pass that loads its kernels


class GroupingTuner:
    """Lets the groupings take turns in a model's first passes, and then keeps the fastest.

    Whole forward and backward passes are timed, because the cost of a launch or a device sync
    depends on the work that the other layers have queued. All groupings compute the same result, so
    no pass is wasted. Nothing is timed on a CPU or for a dense model.

    Args:
        model: A model whose experts have been separated.
        device: The compute device.
        dtype: The compute dtype.
        clock: Returns the time in seconds.
    """

    def __init__(
        self,
        model: nn.Module,
        device: torch.device,
        dtype: torch.dtype,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._layers = list(expert_layers(model).values())
        self._device = device
        self._clock = clock
        usable = [layer.usable_groupings(device, dtype) for layer in self._layers]
        candidates = min(usable, key=len, default=())
        self._token_times_s: dict[type[Grouping], list[float]] = {each: [] for each in candidates}
        num_turns = 1 + NUM_TIMED_PASSES if len(candidates) > 1 else 0
        self._turns = list(chain.from_iterable(repeat(candidates, num_turns)))

    @property
    def is_done(self) -> bool:
        return not self._turns

    @contextmanager
    def measure(self, num_tokens: int) -> Iterator[None]:
        """Wraps one forward and backward pass. Until `is_done`, it waits for the device."""
        if self.is_done:
            yield
            return
        grouping = self._turns[0]
        self._use(grouping)
        start_s = self._now_s()
        yield
        self._token_times_s[grouping].append((self._now_s() - start_s) / num_tokens)
        del self._turns[0]
        if not self._turns:
            times_s = self._token_times_s
            self._use(min(times_s, key=lambda each: median(times_s[each][1:])))

    def _use(self, grouping: type[Grouping]) -> None:
        for layer in self._layers:
            layer.grouping_type = grouping

    def _now_s(self) -> float:
        torch.accelerator.synchronize(self._device)
        return self._clock()
