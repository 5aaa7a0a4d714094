"""The loop that uploads a peer's local progress in an asynchronous run.

The training process (the trainer) does not wait for rounds. In the background, this loop copies its
weights and encodes one delta per fragment. It uploads each delta to the fragment's reducer, which
is the peer that aggregates them.

The protocol is stop-and-wait per fragment: a delta is in flight until it has been merged, and only
then is the next one encoded. When training ends, a bounded number of final deltas flushes the
remaining progress. The trainer then evaluates the last weights, before the run ends or the peer
leaves.

`DeltaSchedule` decides when to encode, `DeltaEncoder` compresses, and `DeltaPusher` uploads.
"""

import asyncio
from collections.abc import Iterable
from itertools import filterfalse

from decentra.ids import Digest, FragmentId
from decentra.peer.sending.delta_schedule import DeltaSchedule, Group, LinkQueues
from decentra.peer.sending.departure import Departure
from decentra.peer.sending.sender import Sender
from decentra.peer.tasks import Signal, loop_time, report_failure
from decentra.protocol import log, validation


class DeltaSender(Sender):
    """Encodes deltas according to the schedule, and sends them to their reducers."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.schedule = DeltaSchedule(self.replica.weights.layout, self.session, self.trainer_sync)
        self.wakeup = Signal(self.wakeup, self.schedule.timer)
        self._is_done = asyncio.Event()  # the trainer has finished, or the run is stopping
        self._final_steps = 0  # the trainer's steps when `_is_done` was set
        # Fragments that had no new training at their last encoding. They are skipped until their
        # weight digest or the trainer's step count changes.
        self._untrained: dict[FragmentId, tuple[Digest, int]] = {}
        # Fragments with unmerged progress that was abandoned because the run is stopping.
        self._abandoned: set[FragmentId] = set()
        self._end_reason = ""  # set once the trainer is asked to evaluate the last weights
        self._stepped_at = loop_time()
        self._trainer.set_step_callback(self._on_trainer_steps)

    @property
    def has_sent_all(self) -> bool:
        """Whether the trainer has finished, and all its progress is merged or abandoned."""
        trackers = self.trainer_sync.trackers
        if not self._final_steps or not trackers:
            return False
        return all(
            self._is_merged(fragment) or fragment in self._abandoned for fragment in trackers
        )

    @property
    def tokens_per_s(self) -> float:
        """The trainer's throughput in tokens per second.

        The value decays while a step is overdue. The host schedules the peers according to their
        reported throughput, so a hung trainer must not keep reporting its old value. The pause is
        averaged over a round, so that an evaluation does not get a trainer classified as slow.
        """
        totals = self._trainer.totals
        if not totals.num_tokens or not totals.tokens_per_s:
            return totals.tokens_per_s
        step_s = totals.num_tokens / totals.num_steps / totals.tokens_per_s
        round_s = max(1, self.round_steps) * step_s
        overdue_s = max(0.0, loop_time() - self._stepped_at - step_s)
        return totals.tokens_per_s * (round_s / (round_s + overdue_s))

    @property
    def round_steps(self) -> int:
        return self.schedule.round_steps

    @property
    def owes_evaluation(self) -> bool:
        is_awaited = self._view.state.rules.pacing.awaits_final_losses
        return is_awaited and self._trainer.totals.owes_evaluation

    @property
    def has_ended_loop(self) -> bool:
        return self._view.swarm.is_stopping

    @property
    def activity(self) -> str:
        return "done" if self.has_sent_all else "training"

    async def wait_for_departure(self) -> str:
        await self._is_done.wait()
        departure = Departure(self.session, self.replica, self._trainer, self, self.deps.events)
        reason = await departure.wait()
        if self.has_sent_all and self.session.is_open:
            self._end_reason = self._end_reason or reason
            self.schedule_trainer()
            while self._trainer.totals.owes_evaluation:
                await self.wakeup.next().wait()
        return reason

    def schedule_trainer(self) -> None:
        self.guard.update()
        self.schedule.schedule_trainer(
            must_wait=self.replica.is_rolling_back or self.guard.is_paused,
            end_reason=self._end_reason if self._trainer.totals.owes_evaluation else "",
        )

    async def _release_for_evaluation(self) -> None:
        """Ends the trainer's loop on the final weights, once the run waits for their losses."""
        swarm = self._view.swarm
        if self._end_reason or not (swarm.clock.final_weights and self.owes_evaluation):
            return
        if log.combined_digest(self.replica.weights.digests()) == swarm.clock.final_weights:
            await self.trainer_sync.discard_progress(list(self.trainer_sync.trackers))
            await self._trainer.wait_until_applied()
            self._end_reason = swarm.reason

    def _is_merged(self, fragment: FragmentId) -> bool:
        tracker = self.trainer_sync.trackers[fragment]
        return tracker.is_complete and tracker.num_steps >= self._final_steps

    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Encodes new deltas if they are due, and starts uploading all pending deltas."""
        trainer = self._trainer
        view = self._view
        now = loop_time()
        if view.swarm.is_stopping or (trainer.is_finished and not self._final_steps):
            self._final_steps = max(1, trainer.totals.num_steps)
            self._is_done.set()
            self._abandon_unmerged()
            await self._release_for_evaluation()
        self.schedule_trainer()
        group = self.schedule.next_group(now, self._link_queues())
        if group is not None:
            pushing = pushes.create_task(self._keep_pushing(pushes))
            try:
                await self._encode(group)
            finally:
                pushing.cancel()
            self.schedule_trainer()
        self._push(pushes)
        return group is not None and self.schedule.is_streaming

    def _push(self, pushes: asyncio.TaskGroup) -> None:
        if self.session.is_open:
            # Skip fragments that may have diverged from the global model and await a download.
            is_unsettled = self.replica.backlog.is_unsettled
            self.pusher.push(filterfalse(is_unsettled, self.schedule.upload_order), pushes)

    async def _keep_pushing(self, pushes: asyncio.TaskGroup) -> None:
        """Keeps the uplink busy while a snapshot waits for the end of a step."""
        while True:
            self._push(pushes)
            await self.pusher.changed.next().wait()

    def _abandon_unmerged(self) -> None:
        """Stops flushing the fragments that have used up their quota of final deltas."""
        view = self._view
        for fragment, tracker in self.trainer_sync.trackers.items():
            has_left = validation.has_deltas_left(
                view.state.newest_delta(view.local_peer, fragment)
            )
            if has_left or tracker.delta is not None or self._is_merged(fragment):
                continue
            if not self._abandoned:
                reason = "the run is ending, so only part of this peer's last steps is merged"
                report_failure(self.deps.events, "sending the last deltas", reason)
            self._abandoned.add(fragment)

    def _on_trainer_steps(self) -> None:
        self._stepped_at = loop_time()
        has_stopped = self._trainer.is_finished or self.guard.has_new_overflow
        if has_stopped or self.schedule.is_streaming or self.schedule.is_due(loop_time()):
            self.wakeup.set()

    def _link_queues(self) -> LinkQueues:
        trackers = self.trainer_sync.trackers
        in_flight = [fragment for fragment in trackers if trackers[fragment].delta is not None]
        return LinkQueues(
            up=list(filterfalse(self.pusher.is_delivered, in_flight)),
            down=list(filter(self.replica.backlog.has, in_flight)),
        )

    def _free_fragments(self, fragments: Iterable[FragmentId]) -> list[FragmentId]:
        """Returns those fragments that have no delta in flight and may have new progress."""
        weights = self.replica.weights
        num_steps = self._trainer.totals.num_steps
        free = []
        for fragment in fragments:
            tracker = self.trainer_sync.trackers.get(fragment)
            if tracker is None or tracker.delta is not None:
                continue
            if fragment not in weights or fragment in self._abandoned:
                continue
            if self._untrained.get(fragment) != (weights[fragment].digest, num_steps):
                free.append(fragment)
        return free

    async def _encode(self, group: Group) -> None:
        fragments = self._free_fragments(group.fragments)
        started_at = loop_time()
        totals = self._trainer.totals
        if not fragments and group.ends_batch:
            return
        if group.begins_batch:
            self._encoder.begin_batch()
        if fragments:
            is_finite = await self._encoder.encode(
                fragments, lambda: self.schedule.is_ending, ends_batch=group.ends_batch
            )
            if not is_finite:
                self.schedule.cancel_batch()

        encoded = []
        for fragment in fragments:
            tracker = self.trainer_sync.trackers.get(fragment)
            if tracker is None:
                continue  # the expert was reassigned to another peer in the meantime
            if tracker.delta is not None:
                encoded.append(fragment)
                continue
            self._untrained[fragment] = (self.replica.weights[fragment].digest, tracker.num_steps)
            self.pusher.report_untrained(fragment, self._encoder.delta_id)
        self.schedule.record_group(group, encoded, started_at, totals)
        if not encoded and self._final_steps:
            self.session.is_heartbeat_due.set()
