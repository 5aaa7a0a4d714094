"""The interface for pacing the training process (the trainer) and sending its deltas.

A sender runs in the sidecar. `SliceSender` implements the interface for synchronous runs, and
`DeltaSender` for asynchronous runs.
"""

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass

from decentra.peer.dependencies import Dependencies
from decentra.peer.network.session import ServiceSession
from decentra.peer.sending.delta_encoder import DeltaEncoder
from decentra.peer.sending.delta_pusher import DeltaPusher
from decentra.peer.sending.finite_guard import FiniteGuard
from decentra.peer.tasks import Signal
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.protocol.messages import DataSize, DeltaId


@dataclass
class Sender(ABC):
    """The task that sets the trainer's step limit, and encodes and sends its deltas.

    Attributes:
        process: A unique id for this sidecar process. It is part of each delta's id.
        session: The connection to the coordinator on the host.
        replica: This peer's copy of the global weights.
        trainer_sync: The link to the trainer, which also tracks its unmerged deltas.
        pusher: Uploads the deltas.
        guard: Pauses the trainer while its steps are not finite.
        deps: This peer's I/O interfaces, including the worker thread and the event sink.
        wakeup: A signal that is set when `step` may have work.
    """

    process: str
    session: ServiceSession
    replica: Replica
    trainer_sync: TrainerSync
    pusher: DeltaPusher
    guard: FiniteGuard
    deps: Dependencies

    def __post_init__(self) -> None:
        self.wakeup = Signal(self.session.changed, self.replica.progressed, self.pusher.changed)
        self._view = self.session.view
        self._trainer = self.trainer_sync.trainer
        first_id = DeltaId(self.process, 0)
        self._encoder = DeltaEncoder(
            first_id, self.replica.weights, self.trainer_sync, self.deps, self._view, self.guard
        )

    @abstractmethod
    def schedule_trainer(self) -> None:
        """Sends the trainer the run's progress, and its step limit."""

    @abstractmethod
    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Performs pending work, and returns whether to call it again immediately.

        Uploads are started as tasks in `pushes`.
        """

    @abstractmethod
    async def wait_for_departure(self) -> str:
        """Waits until this peer should leave before the end of the run, and returns the reason."""

    @property
    @abstractmethod
    def activity(self) -> str:
        """A short description of the trainer's state, for display."""

    @property
    def data_size(self) -> DataSize | None:
        """This peer's number of examples and steps in a synchronous run, once known."""
        return None

    @property
    def tokens_per_s(self) -> float:
        """The recent training throughput in tokens per second."""
        return self._trainer.totals.tokens_per_s

    @property
    def round_steps(self) -> int:
        """The typical number of local steps per delta in an asynchronous run; 0 if unknown."""
        return 0

    @property
    def has_sent_all(self) -> bool:
        """Whether the trainer has finished before the run's end and has nothing left to send."""
        return False

    @property
    def owes_evaluation(self) -> bool:
        """Whether an asynchronous run should wait for this trainer's loss of the final weights."""
        return False

    @property
    def has_ended_loop(self) -> bool:
        """Whether the training loop has exited for good because the run is stopping."""
        return False
