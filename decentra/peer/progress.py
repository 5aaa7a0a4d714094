"""Tells people what a peer works on, if that takes long. No decision depends on it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from decentra.protocol import timing
from decentra.runtime.system import EventSink


@dataclass(frozen=True)
class FragmentProgress:
    """Something that a peer does fragment by fragment, such as "loading its weights"."""

    name: str
    num_done: int
    num_all: int

    def __str__(self) -> str:
        return f"{self.name}: {100 * self.num_done // max(1, self.num_all)} %"


@dataclass
class ProgressReporter:
    """Looks at a peer's work now and then, and reports what it has seen twice in a row.

    Attributes:
        current_work: Returns what the peer works on.
        events: Gets a line whenever the progress has changed.
        description: The newest line, for `status`. Empty if nothing takes long.
    """

    current_work: Callable[[], FragmentProgress | None]
    events: EventSink
    description: str = ""

    async def run(self) -> None:
        """Reports until the task is cancelled."""
        before = None
        while True:
            work = self.current_work()
            is_long = work is not None and before is not None and work.name == before.name
            description = str(work) if is_long else ""
            if description and description != self.description:
                self.events.emit("progress", reason=description)
            self.description = description
            before = work
            await asyncio.sleep(timing.CALL_S)
