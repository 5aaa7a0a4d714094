"""Records the losses that trainers report, in bounded space however long a run lasts.

The records are for people, and the log does not need them. In a sync run they only give the curves:
the held-out losses of the result and of the headline are those of the log.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median

from decentra.ids import PeerId
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.membership import PeerRecord
from decentra.protocol.evaluation import PeerEvaluation, TrainingStats
from decentra.runs.losses import without_discarded
from decentra.runtime.system import EventSink
from decentra.storage.evaluations import EVALUATIONS_FILE, encode_evaluations, read_evaluations
from decentra.storage.files import Folder

SAMPLE_INTERVAL_S = 0.5  # trainers evaluate at most once a second
MAX_PEERS = 64  # the first trainers are recorded, and later ones in the place of those that left
MAX_POINTS_PER_PEER = 256
TRAINING_GAP = 0.02  # between evaluations, records are this fraction of the rounds so far apart


class EvaluationLog:
    """Keeps the trainers' evaluations in memory and in a file.

    Args:
        coordinator: Has the trainers' newest counters.
        folder: Where the file is.
        events: Gets a failure to write.
        wall: Returns the Unix time.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        folder: Folder,
        events: EventSink,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._coordinator = coordinator
        self._folder = folder
        self._events = events
        self._wall = wall
        self._curves: dict[PeerId, list[PeerEvaluation]] = {}
        self._branch = 0  # at the last sample
        self._must_rewrite = False
        self._last_write_failed = False

    def load(self) -> None:
        """Reads the file of earlier processes. Blocks."""
        for evaluation in read_evaluations(self._folder):
            self._add(evaluation)

    def read(self) -> list[PeerEvaluation]:
        """Returns the evaluations of all peers that are not revoked, each peer's oldest first."""
        self._follow_rollbacks()
        evaluations = []
        for curve in self._valid_curves():
            evaluations += curve
        return evaluations

    def newest(self) -> tuple[PeerEvaluation, ...]:
        """Returns the newest evaluation of each peer that is not revoked."""
        self.sample()
        return tuple(curve[-1] for curve in self._valid_curves())

    async def run(self) -> None:
        """Samples until it is cancelled. A failing disk is reported once and stops nothing."""
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            self.sample()

    def sample(self) -> None:
        """Records the evaluations that are new."""
        trainers = self._coordinator.admitted_trainers()
        present = {trainer.peer for trainer in trainers if trainer.is_live}
        self._follow_rollbacks()
        added = []
        for trainer in trainers:
            evaluation = self._new_evaluation(trainer)
            if evaluation is not None and self._make_room(trainer.peer, present):
                self._add(evaluation)
                added.append(evaluation)
        if added or (self._must_rewrite and not self._last_write_failed):
            self._save(added)

    def _follow_rollbacks(self) -> None:
        """Deletes the records of the weights that a rollback has discarded."""
        state = self._coordinator.state
        if state.branch == self._branch:
            return
        self._branch = state.branch
        curves = {peer: without_discarded(curve, state) for peer, curve in self._curves.items()}
        self._curves = {peer: curve for peer, curve in curves.items() if curve}
        self._must_rewrite = True

    def _valid_curves(self) -> list[list[PeerEvaluation]]:
        revoked = self._coordinator.state.revoked
        return [curve for peer, curve in self._curves.items() if peer not in revoked]

    def _new_evaluation(self, trainer: PeerRecord) -> PeerEvaluation | None:
        counters = trainer.counters
        if counters.branch != self._coordinator.state.branch or counters.state == "trial":
            return None
        num_rounds = self._coordinator.state.num_rounds
        reported = PeerEvaluation(
            peer=trainer.peer,
            name=trainer.name,
            time_s=round(self._wall(), 1),
            round=min(counters.held_out_round, num_rounds),  # the peer may lie
            held_out_loss=counters.held_out_loss,
            initial_held_out_loss=counters.initial_held_out_loss,
            stats=counters.stats,
            training_round=num_rounds,
            training_loss=counters.loss,
            work=counters.work,
            branch=counters.branch,
        )
        curve = self._curves.get(trainer.peer, ())
        if _is_new(reported, curve):
            return replace(reported, stats=self._with_base_loss(counters.stats))
        if curve and not trainer.is_live and counters.num_steps > curve[-1].work.num_steps:
            return replace(curve[-1], work=counters.work)  # the counters that it has left with
        return None

    def _with_base_loss(self, stats: TrainingStats) -> TrainingStats:
        """A late peer may never have had the base model. All peers have the same general text."""
        reported = [curve[-1].stats.initial_general_loss for curve in self._valid_curves()]
        known = [loss for loss in reported if loss is not None]
        if stats.initial_general_loss is not None or not known:
            return stats
        return replace(stats, initial_general_loss=median(known))

    def _make_room(self, peer: PeerId, present: set[PeerId]) -> bool:
        """Returns whether the peer may have a curve. It may displace that of an absent peer."""
        if peer in self._curves or len(self._curves) < MAX_PEERS:
            return True
        absent = self._curves.keys() - present
        if not absent or peer not in present:
            return False
        del self._curves[min(absent, key=lambda other: len(self._curves[other]))]
        self._must_rewrite = True
        return True

    def _add(self, evaluation: PeerEvaluation) -> None:
        curve = self._curves.setdefault(evaluation.peer, [])
        curve.append(evaluation)
        if len(curve) > MAX_POINTS_PER_PEER:
            curve[:] = _thin(curve)
            self._must_rewrite = True

    def _save(self, added: Sequence[PeerEvaluation]) -> None:
        try:
            if self._must_rewrite:
                self._folder.replace(EVALUATIONS_FILE, encode_evaluations(self.read()))
            else:
                self._folder.append(EVALUATIONS_FILE, encode_evaluations(added))
        except OSError as error:
            if not self._last_write_failed:
                reason = f"{EVALUATIONS_FILE}: {error.strerror}; the run continues, free some space"
                self._events.emit("progress-not-saved", reason=reason)
            self._last_write_failed = True
            self._must_rewrite = True
        else:
            self._last_write_failed = False
            self._must_rewrite = False


def _is_new(reported: PeerEvaluation, curve: Sequence[PeerEvaluation]) -> bool:
    """Returns whether a report has a new evaluation, or metrics of the training that are due."""
    losses = (reported.held_out_loss, reported.stats.general_loss)
    is_evaluated = losses != (None, None)
    if not curve:
        return is_evaluated or reported.training_loss is not None or bool(reported.stats.logged)

    last = curve[-1]
    if bool(reported.stats.loss_rise) != bool(last.stats.loss_rise):
        return True
    last_losses = (last.held_out_loss, last.stats.general_loss)
    if is_evaluated and (reported.round, losses) != (last.round, last_losses):
        return True
    has_trained = reported.training_loss not in (None, last.training_loss)
    has_trained |= reported.stats.logged not in ((), last.stats.logged)
    return has_trained and reported.training_round > (1 + TRAINING_GAP) * last.training_round


def _thin(curve: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
    """Returns at most about half of the points, evenly spread, with the first and the newest."""
    first, *middle, newest = curve
    min_gap = max(1.0, 2 * (newest.training_round - first.training_round) / MAX_POINTS_PER_PEER)
    kept = [first]
    for evaluation in middle:
        if evaluation.training_round >= kept[-1].training_round + min_gap:
            kept.append(evaluation)
    return [*kept[: MAX_POINTS_PER_PEER // 2], newest]
