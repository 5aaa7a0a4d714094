"""Breaks a trainer's wall-clock time down by activity.

The activities are training steps (`steps_s`), data loading (`rows_s`), exchanging weights
(`updates_s`), evaluation (`evaluation_s`) and waiting for other peers (`peers_s`). The trainer
includes the totals in its progress reports.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import islice
from typing import Literal, TypeVar

from decentra.protocol.evaluation import TimeSpent

Batch = TypeVar("Batch")
Purpose = Literal["steps_s", "rows_s", "updates_s", "evaluation_s", "peers_s"]


class TimeSheet:
    """Accumulates the time between `start` and `stop` by activity.

    Time outside any `spending_on` block is attributed to training steps.

    Args:
        clock: A function that returns the current time in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._seconds = defaultdict[str, float](float)
        self._purpose: Purpose = "steps_s"
        self._since_s: float | None = None
        self._thread = threading.get_ident()

    def start(self) -> None:
        """Starts or resumes timing."""
        self._book()
        self._since_s = self._clock()
        self._thread = threading.get_ident()

    def stop(self) -> None:
        """Stops timing."""
        self._book()
        self._since_s = None

    @contextmanager
    def spending_on(self, purpose: Purpose) -> Iterator[None]:
        """Attributes the time inside the context to `purpose`, excluding nested contexts."""
        self._book()
        outer = self._purpose
        self._purpose = purpose
        try:
            yield
        finally:
            self._book()
            self._purpose = outer

    def waiting_for(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yields the batches, and attributes the time spent waiting for them to data loading.

        Time spent in a background prefetching thread is not counted.
        """
        while True:
            is_trainer = threading.get_ident() == self._thread
            with self.spending_on("rows_s") if is_trainer else nullcontext():
                batch = list(islice(batches, 1))
            if not batch:
                return
            yield batch.pop()

    def total(self) -> TimeSpent:
        """Returns the time spent on each activity so far."""
        self._book()
        return TimeSpent(**{name: round(value, 3) for name, value in self._seconds.items()})

    def _book(self) -> None:
        if self._since_s is not None:
            now_s = self._clock()
            self._seconds[self._purpose] += now_s - self._since_s
            self._since_s = now_s
