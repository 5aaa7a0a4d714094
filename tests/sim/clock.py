"""asyncio on virtual time: where no task is ready, the clock jumps to the next timer. One seed, one
execution.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _NoWaiting(selectors.SelectSelector):
    loop: VirtualLoop

    def select(self, timeout: float | None = None) -> Any:
        if timeout is None:
            raise RuntimeError("no task is ready and no timer is set: the simulated swarm hangs")
        self.loop.now_s += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        selector = _NoWaiting()
        selector.loop, self.now_s = self, 0.0
        super().__init__(selector)

    def time(self) -> float:
        return self.now_s


def run(job: Coroutine[Any, Any, Any]) -> Any:
    """The job's result; what it left running is cancelled."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(job)
