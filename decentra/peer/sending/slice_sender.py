"""Drives a peer through the rounds of a synchronous run.

In each round, the training process (the trainer) takes a fixed number of local steps, called a
slice. The peer then uploads one delta per fragment, and the trainer waits at a barrier until the
next round. The barrier is implemented as a limit on the trainer's step count. If the global weights
change before the deltas are merged, as in a rollback, the slice is stale and is discarded.

There are two special cases:

- A "trial" is a dry run without a step limit or uploads. It applies to a script that exits without
  waiting for other peers, if the script starts before the first round has completed.
- When the run stops, a trainer with a validation set passes the barrier once more, to evaluate the
  final weights.
"""

import asyncio
from dataclasses import dataclass, replace

from decentra.errors import ConfigError
from decentra.ids import Digest
from decentra.ipc.messages import TrainerSchedule
from decentra.peer.sending.sender import Sender
from decentra.protocol import exposure, log, participation, results
from decentra.protocol.messages import NO_DIGEST, DataSize


@dataclass
class _Slice:
    """A slice that the trainer has begun.

    Attributes:
        round: The round that the slice belongs to.
        weights: The digest of the global weights at the start of the slice.
        start: The version of each fragment, and the set of trained fragments, at the start of the
            slice. If either changes, the slice is invalid.
        steps: The slice's range of steps, counted across all of this peer's epochs.
        step_limit: The value of the trainer's own step counter at the end of the slice.
        num_missed_steps: The number of earlier steps that this peer skipped by missing rounds.
        is_encoded: Whether the slice's deltas have been encoded. They are then being sent or
            merged.
    """

    round: int
    weights: Digest
    start: object
    steps: range
    step_limit: int
    num_missed_steps: int
    is_encoded: bool = False


class SliceSender(Sender):
    """Assigns the trainer its local steps for each round, and sends the resulting deltas."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._slice: _Slice | None = None
        self._is_trial: bool | None = None  # None until the run's round is known
        self._declared: tuple[DataSize | None, bool] = (None, False)
        self._end_reason = ""
        self._trainer.set_step_callback(self.wakeup.set)

    @property
    def data_size(self) -> DataSize | None:
        """The trainer's number of examples and steps. None in a trial, if unknown or if refused."""
        return None if self._refusal else self._reported_size

    @property
    def _refusal(self) -> str:
        size = self._reported_size
        name = self._participant.name
        return "" if size is None else exposure.describe_refusal(self._view.state, name, size)

    @property
    def _reported_size(self) -> DataSize | None:
        totals = self._trainer.totals
        if self._is_trial is not False or totals.total_steps is None:
            return None
        return DataSize(totals.stats.num_rows or 0, totals.total_steps)

    @property
    def has_sent_all(self) -> bool:
        is_finished = self._trainer.is_finished and not self._trainer.totals.owes_evaluation
        return bool(self._end_reason) and is_finished and self._has_last_weights

    @property
    def activity(self) -> str:
        if self._is_trial:
            return "trial"
        if self._participant.is_excused:
            return "excused"
        return "waiting" if self._slice is None or self._slice.is_encoded else "training"

    def schedule_trainer(self) -> None:
        """Sends the trainer its schedule and step limit. A stale slice pauses the trainer."""
        view = self._view
        self.guard.update()
        if self._is_trial is None and view.is_current and view.peer(view.local_peer).name:
            state = view.state
            is_alone = state.rules.admission.num_awaited == 1 and len(state.participants) <= 1
            has_started = is_alone or bool(state.closed_rounds)
            self._is_trial = self._trainer.totals.has_own_end and not has_started
            if self._is_trial:
                self.deps.events.emit("trial")
        if self._has_last_weights and results.is_final_score_pending(
            view.state, self._participant.name
        ):
            self._end_reason = view.state.stop_reason or ""
        current = self._slice
        schedule = TrainerSchedule(
            view.swarm.clock,
            view.state.rules.slices.epochs,
            num_rounds=view.state.num_rounds,
            weights_to_validate=self._weights_to_validate(),
            end_reason=self._end_reason,
            lr_factor=view.state.lr_factor,
        )
        limit = None if self._is_trial else 0
        if current is not None:
            schedule = replace(
                schedule,
                step_offset=current.steps.stop - current.step_limit,
                slice_start=current.steps.start,
                num_missed_steps=current.num_missed_steps,
            )
            limit = current.step_limit if self._is_open(current) else 0
        self._trainer.set_schedule(schedule)
        self._trainer.set_step_limit(0 if self.guard.is_paused else limit)

    async def step(self, pushes: asyncio.TaskGroup) -> bool:
        """Advances the round's state machine. Returns whether to call it again immediately."""
        self.schedule_trainer()
        if self._refusal:
            return False
        if (self.data_size, self.has_sent_all) != self._declared:
            self._declared = (self.data_size, self.has_sent_all)
            self.session.is_heartbeat_due.set()
        if self.guard.is_paused:
            return False
        current = self._slice
        if current is None or not self._is_open(current):
            return await self._begin_next()
        if not current.is_encoded:
            return await self._encode_if_trained(current)
        if self.session.is_open:
            self.pusher.push(self.trainer_sync.trackers, pushes)
        return False

    async def wait_for_departure(self) -> str:
        while not self._trainer.is_finished or self._trainer.waits_for_others:
            if refusal := self._refusal:
                raise ConfigError(refusal)
            if self._end_reason and not self._view.state.is_stopping:
                return "the run was stopped and has been resumed; join again to continue training"
            await self.wakeup.next().wait()
        if self._is_trial:
            return "this was a trial before the run's first round, so no delta was sent"
        return "the run waits for this peer until it joins again, or the organiser excuses it"

    @property
    def _participant(self) -> log.Participant:
        name = self._view.peer(self._view.local_peer).name
        return self._view.state.participants.get(name, log.Participant(name))

    @property
    def _has_last_weights(self) -> bool:
        return self._view.state.is_stopping and self.replica.is_up_to_date

    def _weights_to_validate(self) -> Digest:
        state = self._view.state
        number = len(state.closed_rounds)
        return (
            state.get_round_weights(number) if results.accepts_score(state, number) else NO_DIGEST
        )

    def _start(self) -> object:
        return dict(self._view.state.fragment_states), frozenset(self.trainer_sync.trackers)

    def _is_open(self, current: _Slice) -> bool:
        trackers = self.trainer_sync.trackers.values()
        if current.is_encoded and any(tracker.delta is None for tracker in trackers):
            return False  # already merged, even if a restarted host has lost the update
        return current.round == self._view.state.open_round and current.start == self._start()

    async def _begin_next(self) -> bool:
        state = self._view.state
        number = state.open_round
        size = self.data_size
        participant = self._participant
        if number is None or size is None or participant.data_size is None:
            return False
        if not state.may_merge and exposure.lacks_steps(state, participant.name, size):
            return False  # With a shared invite, the number of peers is known once the run starts.
        if participant.is_excused:
            reason = "is excused, so the rounds continue without it; restart it to take part"
            self.deps.events.emit("waiting", reason=reason)
            return False
        if self._trainer.is_paused or self._end_reason or not self.replica.is_up_to_date:
            return False

        weights = state.get_round_weights(number - 1)
        start = self._start()
        num_missed_steps = participation.num_missed_steps(state, participant.name, size)
        await self._drop_unmerged()
        await self._trainer.settle()
        steps = size.steps_in_round(number, state.rules.slices.num_rounds)
        step_limit = self._trainer.totals.num_steps + len(steps)
        self._slice = _Slice(number, weights, start, steps, step_limit, num_missed_steps)
        return True

    async def _drop_unmerged(self) -> None:
        trackers = self.trainer_sync.trackers
        is_pending = any(tracker.delta is not None for tracker in trackers.values())
        if self._slice is not None and (is_pending or not self._slice.is_encoded):
            await self._trainer.settle()  # so that the step in progress is discarded too
            await self.trainer_sync.discard_progress(list(trackers))

    async def _encode_if_trained(self, current: _Slice) -> bool:
        """Encodes the deltas if the round's local steps are done, and returns whether it did.

        If the training loop has ended early, the peer sends its partial progress, followed by empty
        deltas in later rounds.
        """
        trainer = self._trainer
        num_missing = max(0, current.step_limit - trainer.totals.num_steps)
        if num_missing and not (trainer.is_finished and trainer.waits_for_others):
            return False
        self.pusher.trained_fraction = 1 - num_missing / max(1, len(current.steps))
        is_last = current.round == self._view.state.last_round
        fragments = list(self.trainer_sync.trackers)
        encoder = self._encoder
        encoder.delta_id = replace(encoder.delta_id, round=current.round, start=current.weights)
        encoder.begin_batch()
        while not await encoder.encode(fragments, lambda: is_last):
            if self.guard.is_paused:
                # Send nothing, so that the round waits instead of skipping this peer's examples.
                self._slice = None
                return False
            self.pusher.trained_fraction = 0.0
        current.is_encoded = True
        return True
