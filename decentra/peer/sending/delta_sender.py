"""Turns this peer's training into deltas, in a run without slices.

`DeltaSchedule` says when, `DeltaEncoder` encodes them, and `DeltaPusher` delivers them.
"""

from __future__ import annotations

import asyncio
from itertools import filterfalse

from decentra.ids import Digest, FragmentId
from decentra.peer.network.session import ServiceSession
from decentra.peer.ports import Ports
from decentra.peer.sending.delta_encoder import DeltaEncoder
from decentra.peer.sending.delta_pusher import DeltaPusher
from decentra.peer.sending.delta_schedule import DeltaSchedule
from decentra.peer.tasks import Signal, loop_time, report_failure
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.protocol import validation
from decentra.protocol.messages import DeltaId


class DeltaSender:
    """The task that encodes deltas when they are due and has them delivered.

    Args:
        process: Identifies this process of the peer in its delta ids.
        session: The stream to the service.
        replica: The committed weights.
        trainer_sync: The trainer and the trackers.
        pusher: Delivers the deltas.
        ports: The worker and the events.

    Attributes:
        wakeup: Is set when `step` may have work.
        is_done: Is set once the trainer has made its steps, or the run is stopping.
    """

    def __init__(
        self,
        *,
        process: str,
        session: ServiceSession,
        replica: Replica,
        trainer_sync: TrainerSync,
        pusher: DeltaPusher,
        ports: Ports,
    ) -> None:
        self.schedule = DeltaSchedule(session.view.state.manifest, session, trainer_sync)
        self.pusher = pusher
        self.wakeup = Signal(
            session.changed, replica.progressed, self.schedule.timer, pusher.changed
        )
        self.is_done = asyncio.Event()
        self._session = session
        self._replica = replica
        self._trainer_sync = trainer_sync
        self._ports = ports
        self._encoder = DeltaEncoder(DeltaId(process, 0), replica.weights, trainer_sync, ports)
        self._final_steps = 0  # the trainer's steps when `is_done` was set
        # Fragments that no token had trained, with the weights and the steps at that time.
        self._untrained: dict[FragmentId, tuple[Digest, int]] = {}
        self._cut_off: set[FragmentId] = set()  # their last deltas after a stop left something out
        trainer_sync.trainer.watch_steps(self._on_trainer_steps)

    @property
    def has_sent_all(self) -> bool:
        """Whether the trainer has made its steps, and the log has all that it will take of them."""
        trackers = self._trainer_sync.trackers
        if not self._final_steps or not trackers:
            return False
        return all(self._is_merged(fragment) or fragment in self._cut_off for fragment in trackers)

    def pace_trainer(self) -> None:
        """Tells the trainer the run's progress, and after which step it has to wait."""
        self.schedule.pace_trainer()

    def _is_merged(self, fragment: FragmentId) -> bool:
        tracker = self._trainer_sync.trackers[fragment]
        return tracker.is_complete and tracker.num_steps >= self._final_steps

    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Encodes the deltas that are due, and starts to deliver all that reducers lack."""
        trainer = self._trainer_sync.trainer
        view = self._session.view
        now = loop_time()
        if view.swarm.is_stopping or (trainer.is_finished and not self._final_steps):
            self._final_steps = max(1, trainer.totals.num_steps)
            self.is_done.set()
            self._cut_off_unmerged()
        self.schedule.pace_trainer()
        if self.schedule.should_encode(now):
            await self._encode_batch()
            self.schedule.pace_trainer()
        if self._session.is_open:
            # The weights of an unsettled fragment may come from entries that the run has lost.
            is_unsettled = self._replica.backlog.is_unsettled
            self.pusher.push(filterfalse(is_unsettled, self._trainer_sync.trackers), pushes)
        return False

    def _cut_off_unmerged(self) -> None:
        """Gives up the progress for which a run that is stopping takes no further delta."""
        view = self._session.view
        for fragment, tracker in self._trainer_sync.trackers.items():
            has_left = validation.has_deltas_left(view.state.newest_delta(view.me, fragment))
            if has_left or tracker.delta is not None or self._is_merged(fragment):
                continue
            if not self._cut_off:
                reason = "the run is ending, and takes only a part of this peer's last steps"
                report_failure(self._ports.events, "sending the last deltas", reason)
            self._cut_off.add(fragment)

    def _on_trainer_steps(self) -> None:
        if self._trainer_sync.trainer.is_finished or self.schedule.is_due(loop_time()):
            self.wakeup.set()

    def _free_fragments(self) -> list[FragmentId]:
        """Returns the fragments that have no delta in flight and may have new progress."""
        weights = self._replica.weights
        num_steps = self._trainer_sync.trainer.totals.num_steps
        free = []
        for fragment, tracker in self._trainer_sync.trackers.items():
            if tracker.delta is not None or fragment not in weights or fragment in self._cut_off:
                continue
            if self._untrained.get(fragment) != (weights[fragment].digest, num_steps):
                free.append(fragment)
        return free

    async def _encode_batch(self) -> None:
        fragments = self._free_fragments()
        if not fragments:
            return
        began = loop_time()
        await self._encoder.encode(fragments, lambda: self.schedule.is_ending)

        encoded = []
        for fragment in fragments:
            tracker = self._trainer_sync.trackers.get(fragment)
            if tracker is None:
                continue  # the expert has moved to another peer meanwhile
            if tracker.delta is not None:
                encoded.append(fragment)
                continue
            self._untrained[fragment] = (self._replica.weights[fragment].digest, tracker.num_steps)
            self.pusher.announce_untrained(fragment, self._encoder.delta_id)
        self.schedule.start_batch(encoded, began)
        if not encoded and self._final_steps:
            self._session.is_heartbeat_due.set()
