"""The trainer's channel to its sidecar, for one process or for all ranks of a distributed job."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from decentra.ipc.messages import SidecarEnded, StopCalled, TrainerEvent, TrainerMessage
from decentra.ipc.sidecar import SidecarProcess

# The other ranks wait for rank 0, which may wait for other peers for any time. They notice at once
# when it dies.
RANK_TIMEOUT = timedelta(days=365)


class SidecarChannel:
    """Sends and receives the trainer's messages.

    In a distributed job only rank 0 has a sidecar. `open`, `receive` and `broadcast` are then
    collective calls, so all ranks get the same events in the same order.

    Attributes:
        launch: Starts a sidecar.
        timeout_s: The longest silence that a waiting trainer accepts.
        num_ranks: The size of the distributed job, known after `open`.
        memory_M: fp32 [M elements of the model]. Rank 0 shares it with the sidecar.
        is_open: True from `open` until `close`.
    """

    def __init__(self, launch: Callable[[], SidecarProcess], timeout_s: float) -> None:
        self.launch = launch
        self.timeout_s = timeout_s
        self.num_ranks = 1
        self.memory_M = torch.empty(0)
        self.is_open = False
        self._sidecar: SidecarProcess | None = None
        self._group: dist.ProcessGroup | None = None

    def open(self, num_elements: int) -> None:
        """Starts a new sidecar, with memory for a model of this size."""
        is_distributed = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
        if is_distributed and self._group is None:
            self._group = dist.new_group(backend="gloo", timeout=RANK_TIMEOUT)
            self.num_ranks = dist.get_world_size()
        if self.num_ranks == 1 or dist.get_rank() == 0:
            self._sidecar = self.launch()
            self.memory_M = self._sidecar.map_memory(num_elements)
        else:
            self.memory_M = torch.empty(num_elements)
        self.is_open = True

    def send(self, message: TrainerMessage) -> None:
        """Sends a message. Does nothing on ranks without a sidecar."""
        if self._sidecar is not None:
            self._sidecar.send(message)

    def receive(
        self, wait_s: float, stop: StopCalled | None, silent_since: float = math.inf
    ) -> TrainerEvent | None:
        """Returns rank 0's next event, or None if it has none within `wait_s`.

        Args:
            wait_s: How long to wait for a message.
            stop: A call of `Swarm.stop` that is not handled yet. It goes before all messages.
            silent_since: The `time.monotonic` of the last message. `timeout_s` after it, the
                event is a `SidecarEnded`.
        """
        event: TrainerEvent | None = None
        if self._sidecar is not None:
            event = stop or self._sidecar.receive(wait_s)
            if event is None and time.monotonic() > silent_since + self.timeout_s:
                event = SidecarEnded(
                    f"no answer from the run's host for {self.timeout_s:g} s; "
                    "does 'decentra host' run?"
                )
        if self._group is None:
            return event
        events = [event]
        dist.broadcast_object_list(events, 0, self._group)
        return events[0]

    def broadcast(self, vector_N: Tensor) -> None:
        """Overwrites the vector with rank 0's on all ranks."""
        if self._group is not None:
            dist.broadcast(vector_N, 0, self._group)

    def close(self, timeout_s: float) -> None:
        """Ends the sidecar as `SidecarProcess.close` does, and releases the memory."""
        if self._sidecar is not None:
            self._sidecar.close(timeout_s)
        self._sidecar = None
        self.memory_M = torch.empty(0)
        self.is_open = False
