"""Splits a trainer's time by what it is spent on."""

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
    """Counts the time between `start` and `stop`. What no block claims belongs to the steps.

    Args:
        clock: Returns seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._seconds = defaultdict[str, float](float)
        self._purpose: Purpose = "steps_s"
        self._since_s: float | None = None
        self._thread = threading.get_ident()

    def start(self) -> None:
        """Begins to count, or goes on."""
        self._book()
        self._since_s = self._clock()
        self._thread = threading.get_ident()

    def stop(self) -> None:
        """Counts no further time."""
        self._book()
        self._since_s = None

    @contextmanager
    def spending_on(self, purpose: Purpose) -> Iterator[None]:
        """Claims the time of a block, apart from that of inner blocks."""
        self._book()
        outer = self._purpose
        self._purpose = purpose
        try:
            yield
        finally:
            self._book()
            self._purpose = outer

    def waiting_for(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Yields the batches, and claims the time that each takes to come.

        A thread that only fetches them for the one that trains claims nothing.
        """
        while True:
            is_trainer = threading.get_ident() == self._thread
            with self.spending_on("rows_s") if is_trainer else nullcontext():
                batch = list(islice(batches, 1))
            if not batch:
                return
            yield batch.pop()

    def total(self) -> TimeSpent:
        """Returns the time so far."""
        self._book()
        return TimeSpent(**{name: round(value, 3) for name, value in self._seconds.items()})

    def _book(self) -> None:
        if self._since_s is not None:
            now_s = self._clock()
            self._seconds[self._purpose] += now_s - self._since_s
            self._since_s = now_s
