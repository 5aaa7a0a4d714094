"""Keeps the experts that a peer does not train in RAM if they fit, and on disk otherwise.

In an MoE run, each peer stores all experts but may train only some. In a large model, the other
experts start in memory-mapped files, because the training process's memory usage is known only
after its first steps. Mapped files are expensive: even a sparse update touches every page, so each
round rewrites the whole file. Experts are therefore moved to RAM when possible, and moved back when
memory runs low. They move in fragments.
"""

import asyncio
import math
from collections.abc import Callable

from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.ipc.memory_policy import RESERVE_BYTES
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.weights.weight_table import WeightTable
from decentra.runtime.system import EventSink
from decentra.runtime.units import format_gib

# Experts move to disk when free memory falls below this. Training pauses at `RESERVE_BYTES`, so
# this threshold must be higher.
MIN_SPARE_BYTES = 2 * RESERVE_BYTES
# The memory that must remain free after a fragment moves to RAM. The gap between the two thresholds
# prevents fragments from moving back and forth.
AMPLE_SPARE_BYTES = 3 * RESERVE_BYTES
STORAGE_PEER_INTERVAL_S = 5.0


class Residency:
    """Moves other peers' experts between RAM and mapped files, and warns about disk writes.

    Args:
        weights: This peer's copy of the global weights.
        events: Receives messages for the user.
        available_bytes: Returns how much more memory this process can currently allocate.
        describe_writes: Converts the bytes written per round to a total that users can judge.
    """

    def __init__(
        self,
        weights: WeightTable,
        events: EventSink,
        available_bytes: Callable[[], int],
        describe_writes: Callable[[float], str],
    ) -> None:
        self._weights = weights
        self._events = events
        self._available_bytes = available_bytes
        self._describe_writes = describe_writes
        self._reported_bytes = 0

    async def track_free_memory(self, trainer: TrainerProxy | None) -> None:
        """Calls `balance` after each memory report from the trainer, until cancelled.

        A storage peer has no trainer, and calls `balance` at a fixed interval.
        """
        while True:
            if trainer is None:
                await asyncio.sleep(STORAGE_PEER_INTERVAL_S)
                await self.balance()
            else:
                await self.balance(await trainer.next_spare_bytes())

    async def balance(self, spare_bytes: float = math.inf) -> None:
        """Moves fragments between RAM and mapped files according to the free memory.

        Fragments are moved one at a time, because other processes may allocate memory in between.

        Args:
            spare_bytes: The memory that remains free at the trainer's peak usage.
        """
        spare_bytes = min(spare_bytes, self._available_bytes())
        mapped_bytes = 0
        for fragment in list(self._weights):
            if not self._weights.may_map(fragment):
                continue
            num_bytes = FLOAT_BYTES * self._weights.layout[fragment].num_elements
            if self._weights.is_mapped(fragment):
                if spare_bytes - num_bytes >= AMPLE_SPARE_BYTES:
                    await self._weights.move(fragment, is_mapped=False)
                    spare_bytes = min(spare_bytes - num_bytes, self._available_bytes())
            elif spare_bytes < MIN_SPARE_BYTES:
                await self._weights.move(fragment, is_mapped=True)
                spare_bytes += num_bytes
            if self._weights.is_mapped(fragment):
                mapped_bytes += num_bytes
        self._log_status(mapped_bytes)

    def _log_status(self, mapped_bytes: int) -> None:
        """Notifies the user when the mapped size has more than doubled or has dropped to zero."""
        if mapped_bytes > 2 * self._reported_bytes:
            notice = (
                f"memory is low, so {format_gib(mapped_bytes)} of other peers' experts stay on "
                "disk. Every round rewrites them: "
                f"{self._describe_writes(mapped_bytes)}, which wears out an SSD. Close "
                "other programs, or use a machine with more memory"
            )
        elif self._reported_bytes and not mapped_bytes:
            notice = "other peers' experts fit into memory now, so rounds no longer rewrite them"
        else:
            return
        self._reported_bytes = mapped_bytes
        self._events.emit("memory-state", reason=notice)
