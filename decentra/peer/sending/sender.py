"""The interface through which a sidecar paces its trainer and sends deltas.

`SliceSender` implements it for sync runs, and `DeltaSender` for async ones.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass

from decentra.peer.network.session import ServiceSession
from decentra.peer.ports import Ports
from decentra.peer.sending.delta_encoder import DeltaEncoder
from decentra.peer.sending.delta_pusher import DeltaPusher
from decentra.peer.sending.finite_guard import FiniteGuard
from decentra.peer.tasks import Signal
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.protocol.messages import DataSize, DeltaId


@dataclass
class Sender(ABC):
    """The task that paces the trainer, encodes its deltas and has them delivered.

    Attributes:
        process: Identifies this process of the peer in its delta ids.
        session: The stream to the service.
        replica: The committed weights.
        trainer_sync: The trainer and the trackers.
        pusher: Delivers the deltas.
        ports: The worker and the events.
        wakeup: Is set when `step` may have work.
        guard: Pauses the trainer while its steps are not finite.
    """

    process: str
    session: ServiceSession
    replica: Replica
    trainer_sync: TrainerSync
    pusher: DeltaPusher
    ports: Ports

    def __post_init__(self) -> None:
        self.wakeup = Signal(self.session.changed, self.replica.progressed, self.pusher.changed)
        self._view = self.session.view
        self._trainer = self.trainer_sync.trainer
        self.guard = FiniteGuard(self.session, self.trainer_sync, self.ports.events)
        first_id = DeltaId(self.process, 0)
        self._encoder = DeltaEncoder(
            first_id, self.replica.weights, self.trainer_sync, self.ports, self._view, self.guard
        )

    @abstractmethod
    def pace_trainer(self) -> None:
        """Tells the trainer the run's progress, and after which step it has to wait."""

    @abstractmethod
    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Does what is due, and starts transfers in `pushes`. Returns whether to call it again."""

    @abstractmethod
    async def wait_for_departure(self) -> str:
        """Returns the reason for leaving, once this peer should leave before the run is over."""

    @property
    @abstractmethod
    def activity(self) -> str:
        """The trainer's state, for people."""

    @property
    def data_size(self) -> DataSize | None:
        """The rows and steps with which this peer enrols in a sync run, once they are known."""
        return None

    @property
    def tokens_per_s(self) -> float:
        """See `Counters.tokens_per_s`."""
        return self._trainer.totals.tokens_per_s

    @property
    def round_steps(self) -> int:
        """See `Counters.round_steps`."""
        return 0

    @property
    def has_sent_all(self) -> bool:
        """Whether the trainer is done before the run is over, and has nothing left to send."""
        return False

    @property
    def has_ended_loop(self) -> bool:
        """Whether a stop of the run has ended the trainer's loop, so that it cannot be resumed."""
        return False
