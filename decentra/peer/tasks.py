"""Helpers that let a peer's asyncio tasks wait for changes and retry after failures.

Most background tasks are loops that call a step function, and then sleep until a `Signal` announces
more work. These steps are unrelated to training steps.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from decentra.errors import DecentraError, describe_error
from decentra.protocol import timing
from decentra.runtime.system import EventSink

# Failures of other peers, the network or the disk. They may be temporary, so the work is retried.
TRANSIENT_ERRORS = (DecentraError, OSError, TimeoutError)


class Signal:
    """Wakes the tasks that wait for a change.

    Each component of the peer sets its own signal when its state changes. A task waits on a signal
    that combines the signals of all components that it depends on.

    Args:
        sources: Other signals. Setting any of them also sets this signal.
    """

    def __init__(self, *sources: Signal) -> None:
        self._listeners: list[Signal] = []
        self._event: asyncio.Event | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_at = math.inf
        for source in sources:
            source._listeners.append(self)

    def next(self) -> asyncio.Event:
        """Returns an event that is set on the next change.

        Call this before reading the state, so that no change is missed.
        """
        if self._event is None:
            self._event = asyncio.Event()
        return self._event

    def set(self) -> None:
        """Wakes all tasks that wait on this signal or on a signal derived from it."""
        if self._event is not None:
            self._event.set()
            self._event = None
        for listener in self._listeners:
            listener.set()

    def set_at(self, time_s: float) -> None:
        """Schedules the signal to be set at event loop time `time_s`.

        Only the earliest scheduled time is kept, so a task that wakes up before its own deadline
        must call this method again.
        """
        if time_s >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(time_s, self._on_timer)
        self._timer_at = time_s

    def _on_timer(self) -> None:
        self._timer_at = math.inf
        self.set()


async def run_steps(
    name: str,
    step: Callable[[], Awaitable[bool]],
    wakeup: Signal,
    events: EventSink,
) -> None:
    """Calls `step` whenever there may be work for it, until the task is cancelled.

    A step that raises a transient error is retried after a pause.

    Args:
        name: The name of the operation, used in failure reports.
        step: Performs the available work, and returns whether to call it again immediately.
        wakeup: The signal that is set when `step` may have more work.
        events: Receives the failure reports.
    """
    while True:
        changed = wakeup.next()
        try:
            has_progressed = await step()
        except TRANSIENT_ERRORS as error:
            report_failure(events, name, error)
            await asyncio.sleep(timing.RETRY_S)
            continue
        if not has_progressed:
            await changed.wait()


async def uncancellable(job: Coroutine[Any, Any, None]) -> None:
    """Runs a job to completion. Cancellation is deferred, so the job's errors are not lost."""
    task = asyncio.create_task(job)
    try:
        await asyncio.wait([task])  # `asyncio.shield` would also log an error after a cancellation
    finally:
        await task


def report_failure(events: EventSink, description: str, error: BaseException | str) -> None:
    """Reports a failed operation that does not stop the peer."""
    events.emit("operation-failed", what=description, reason=describe_error(error))


def loop_time() -> float:
    """Returns the time of the event loop in seconds. It is virtual in the simulator."""
    return asyncio.get_running_loop().time()
