"""Stores each peer's loss curve on the host, for status reports and plots.

Peers that train (trainers) periodically report their latest losses and step counts (`Counters`). A
background task on the host polls these reports and appends new values to one time series per peer,
in memory and in a file. Long series are downsampled, so storage stays bounded. If the run is rolled
back to earlier weights, the points of the undone rounds are deleted.

A synchronous run does not use these records to select its final model. That selection uses the
validation losses in the run's signed history.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median

from decentra.ids import PeerId
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.membership import PeerRecord
from decentra.protocol.evaluation import (
    NO_WEIGHTS,
    PeerEvaluation,
    TrainingStats,
)
from decentra.runs.learning import with_supporting_records
from decentra.runs.losses import without_discarded
from decentra.runtime.system import EventSink
from decentra.storage.evaluations import EVALUATIONS_FILE, encode_evaluations, read_evaluations
from decentra.storage.files import Folder

SAMPLE_INTERVAL_S = 0.5  # trainers evaluate at most once a second
MAX_PEERS = 64  # at this limit, a new trainer's curve evicts an offline trainer's curve
MAX_POINTS_PER_PEER = 256
TRAINING_GAP = 0.02  # training metrics are recorded when the round number has grown by 2 %


class EvaluationLog:
    """Keeps the trainers' evaluations in memory and in a file.

    Args:
        coordinator: The host's coordinator, which has each trainer's latest report.
        folder: The folder that contains the evaluations file.
        events: Receives an event if writing the file fails.
        wall_clock: Returns the Unix time.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        folder: Folder,
        events: EventSink,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._coordinator = coordinator
        self._folder = folder
        self._events = events
        self._wall_clock = wall_clock
        self._curves: dict[PeerId, list[PeerEvaluation]] = {}
        self._branch = 0  # the number of rollbacks when the reports were last polled
        self._must_rewrite = False
        self._last_write_failed = False

    def load(self) -> None:
        """Loads the evaluations saved by earlier host processes. This call blocks on disk I/O."""
        for evaluation in read_evaluations(self._folder):
            self._add(evaluation)

    def read(self) -> list[PeerEvaluation]:
        """Returns all evaluations, oldest first per peer, omitting guests and revoked peers."""
        self.sample()  # `pull` asks at once when the final losses have ended the run
        return self._valid_records()

    def newest(self) -> tuple[PeerEvaluation, ...]:
        """Returns the newest evaluation of each peer that is not revoked.

        If a peer's loss has not fallen, a few of its earlier records precede its newest one.
        """
        self.sample()
        return tuple(
            record for curve in self._valid_curves() for record in with_supporting_records(curve)
        )

    async def run(self) -> None:
        """Samples periodically until cancelled. A write failure is reported once, not raised."""
        while True:
            try:
                await asyncio.sleep(SAMPLE_INTERVAL_S)
            finally:  # a host may be stopped right after the final losses have arrived
                self.sample()

    def sample(self) -> None:
        """Records any new evaluations from the trainers' reports."""
        trainers = self._coordinator.admitted_trainers()
        live_peers = {trainer.peer for trainer in trainers if trainer.is_live}
        self._drop_rolled_back()
        added = []
        for trainer in trainers:
            evaluation = self._new_evaluation(trainer)
            if evaluation is not None and self._ensure_capacity(trainer.peer, live_peers):
                self._add(evaluation)
                added.append(evaluation)
        if added or (self._must_rewrite and not self._last_write_failed):
            self._save(added)

    def _drop_rolled_back(self) -> None:
        """Deletes the evaluations of rounds that were rolled back."""
        state = self._coordinator.state
        if state.branch == self._branch:
            return
        self._branch = state.branch
        curves = {peer: without_discarded(curve, state) for peer, curve in self._curves.items()}
        self._curves = {peer: curve for peer, curve in curves.items() if curve}
        self._must_rewrite = True

    def _valid_curves(self) -> list[list[PeerEvaluation]]:
        state = self._coordinator.state
        curves = self._curves.items()
        return [
            curve for peer, curve in curves if not (peer in state.revoked or state.is_guest(peer))
        ]

    def _valid_records(self) -> list[PeerEvaluation]:
        return [record for curve in self._valid_curves() for record in curve]

    def _new_evaluation(self, trainer: PeerRecord) -> PeerEvaluation | None:
        counters = trainer.counters
        if counters.branch != self._coordinator.state.branch or counters.state == "trial":
            return None
        rules = self._coordinator.state.rules
        has_digests = not rules.is_sync and rules.pacing.awaits_final_losses
        num_rounds = self._coordinator.state.num_rounds
        reported = PeerEvaluation(
            peer=trainer.peer,
            name=trainer.name,
            time_s=round(self._wall_clock(), 1),
            round=min(counters.held_out_round, num_rounds),  # the reported round is untrusted
            held_out_loss=counters.held_out_loss,
            initial_held_out_loss=counters.initial_held_out_loss,
            stats=counters.stats,
            training_round=num_rounds,
            training_loss=counters.loss,
            work=counters.work,
            branch=counters.branch,
            weights=counters.held_out_weights if has_digests else NO_WEIGHTS,
        )
        curve = self._curves.get(trainer.peer, ())
        if _is_new(reported, curve):
            if curve and not rules.is_sync:
                reported = _with_initial_losses(reported, curve[-1])
            return replace(reported, stats=self._with_base_loss(reported.stats))
        if curve and not trainer.is_live and counters.num_steps > curve[-1].work.num_steps:
            return replace(curve[-1], work=counters.work)  # record the peer's final work counts
        return None

    def _with_base_loss(self, stats: TrainingStats) -> TrainingStats:
        """Imputes a peer's missing baseline for the forgetting metric.

        The baseline is the base model's loss on a general-domain text that all peers use. A peer
        that joined late may not have measured it, so the median over the peers is used instead.
        """
        reported = [curve[-1].stats.initial_general_loss for curve in self._valid_curves()]
        known_losses = [loss for loss in reported if loss is not None]
        if stats.initial_general_loss is not None or not known_losses:
            return stats
        return replace(stats, initial_general_loss=median(known_losses))

    def _ensure_capacity(self, peer: PeerId, live_peers: set[PeerId]) -> bool:
        """Returns whether the peer can be recorded, evicting an offline peer's curve if needed."""
        if peer in self._curves or len(self._curves) < MAX_PEERS:
            return True
        absent = self._curves.keys() - live_peers
        if not absent or peer not in live_peers:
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
                self._folder.replace(EVALUATIONS_FILE, encode_evaluations(self._valid_records()))
            else:
                self._folder.append(EVALUATIONS_FILE, encode_evaluations(added))
        except OSError as error:
            if not self._last_write_failed:
                reason = (
                    f"{EVALUATIONS_FILE}: {error.strerror}; the run continues; free some disk space"
                )
                self._events.emit("progress-not-saved", reason=reason)
            self._last_write_failed = True
            self._must_rewrite = True
        else:
            self._last_write_failed = False
            self._must_rewrite = False


def _with_initial_losses(reported: PeerEvaluation, previous: PeerEvaluation) -> PeerEvaluation:
    """Keeps the recorded initial losses of a restarted peer that can no longer measure them."""
    initial_loss = reported.initial_held_out_loss
    if initial_loss is None and reported.stats.held_out_id == previous.stats.held_out_id:
        initial_loss = previous.initial_held_out_loss
    recorded = {each.name: each.initial_loss for each in previous.stats.earlier_sets}
    sets = tuple(
        replace(each, initial_loss=recorded.get(each.name)) if each.initial_loss is None else each
        for each in reported.stats.earlier_sets
    )
    stats = replace(reported.stats, earlier_sets=sets)
    return replace(reported, initial_held_out_loss=initial_loss, stats=stats)


def _is_new(reported: PeerEvaluation, curve: Sequence[PeerEvaluation]) -> bool:
    """Returns whether a report should be recorded.

    New evaluations are always recorded, as is the start or end of a divergence (`loss_rise`). New
    training metrics are recorded only if enough rounds have passed (see `TRAINING_GAP`).
    """
    losses = _evaluated_losses(reported)
    is_evaluated = any(loss is not None for loss in losses)
    if not curve:
        return is_evaluated or reported.training_loss is not None or bool(reported.stats.logged)

    last = curve[-1]
    if bool(reported.stats.loss_rise) != bool(last.stats.loss_rise):
        return True
    is_other_model = (reported.round, reported.weights) != (last.round, last.weights)
    if is_evaluated and (is_other_model or losses != _evaluated_losses(last)):
        return True
    has_trained = reported.training_loss not in (None, last.training_loss)
    has_trained |= reported.stats.logged not in ((), last.stats.logged)
    return has_trained and reported.training_round > (1 + TRAINING_GAP) * last.training_round


def _evaluated_losses(evaluation: PeerEvaluation) -> list[float | None]:
    stats = evaluation.stats
    earlier_losses = [earlier_set.loss for earlier_set in stats.earlier_sets]
    return [evaluation.held_out_loss, stats.general_loss, *earlier_losses]


def _thin(curve: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
    """Downsamples a curve evenly to about `MAX_POINTS_PER_PEER / 2`, keeping both endpoints."""
    first, *middle, newest = curve
    min_gap = max(1.0, 2 * (newest.training_round - first.training_round) / MAX_POINTS_PER_PEER)
    retained = [first]
    for evaluation in middle:
        if evaluation.training_round >= retained[-1].training_round + min_gap:
            retained.append(evaluation)
    return [*retained[: MAX_POINTS_PER_PEER // 2], newest]
