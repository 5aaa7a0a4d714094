"""Reads a run's held-out losses from where its mode records them. This module performs no I/O.

A synchronous run logs one score per peer and validated round. In an asynchronous run, peers
evaluate when they have time, and only their `PeerEvaluation` records have the losses. `status`, its
exit code, the web page and `pull` all judge a run through `RunLosses`.
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from decentra.config import Manifest, RunKind
from decentra.config.formats import Feature
from decentra.ids import PeerId
from decentra.protocol import log, results
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.run_state import RunState
from decentra.runs import earlier_sets, learning, losses

UNCHECKED = (
    "No peer has reported a loss, so this model has not been evaluated. Test it before you use it. "
    "A custom loop reports losses with swarm.log or swarm.evaluate, and a Trainer with "
    "logging_steps or do_eval."
)


def read_losses(manifest: Manifest, state: RunState) -> RunLosses:
    """Returns the reader of the losses for a run's mode."""
    return SyncLosses(manifest, state) if manifest.is_sync else AsyncLosses(manifest, state)


@dataclass(frozen=True)
class RunLosses(ABC):
    """The held-out losses of a run, and the warnings that follow from them.

    Arguments named `evaluations` are records, oldest first for each peer. `newest` has only the
    last record of each peer.
    """

    manifest: Manifest
    state: RunState

    @abstractmethod
    def current(self, newest: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
        """Returns each peer's current validation loss, if it has one."""

    @abstractmethod
    def no_gain_warning(self, evaluations: Iterable[PeerEvaluation], num_rounds: int) -> str:
        """Returns a warning about peers whose held-out loss had not fallen by round `num_rounds`.

        The warning also lists the earlier sets whose loss had risen.
        """

    @abstractmethod
    def find_stuck(self, evaluations: Sequence[PeerEvaluation], number: int) -> list[bool]:
        """Returns for each evaluated set whether its loss in round `number` shows no gain."""

    @abstractmethod
    def describe_next_evaluation(self) -> str:
        """Returns when the first held-out loss of trained weights is due."""

    def held_out_results(self, newest: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
        """Returns a record with the current and the initial loss for each validation set."""
        merged_groups = []
        current = {item.peer: item for item in self.current(newest)}
        for group in losses.group_by_rows(newest):
            # A peer that has left may be the only one that has evaluated the initial weights.
            members = [
                current.get(item.peer) or replace(item, held_out_loss=None) for item in group
            ]
            if (merged := losses.merge_group(members)).held_out_loss is not None:
                merged_groups.append(merged)
        return merged_groups

    def model_warning(self, evaluations: Sequence[PeerEvaluation] | None, num_rounds: int) -> str:
        """Returns the warnings that `pull` prints about the losses of a model, or "".

        Args:
            evaluations: The records, or None if they are unavailable.
            num_rounds: The round of the model.
        """
        if evaluations is None or not num_rounds:
            return ""
        is_custom = self.manifest.kind is RunKind.CUSTOM
        if is_custom and not losses.is_checked(evaluations, self.state, num_rounds):
            return UNCHECKED
        divergence = losses.divergence_warning(evaluations, self.state, num_rounds)
        return _join(divergence, self.no_gain_warning(evaluations, num_rounds))


class SyncLosses(RunLosses):
    """Takes the losses from the scores in the log, which override the peers' reports."""

    def current(self, newest: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
        """Uses the selected round or, until one is selected, each peer's latest validation."""
        return [item for item in map(self._with_score, newest) if item.round]

    def no_gain_warning(self, evaluations: Iterable[PeerEvaluation], num_rounds: int) -> str:
        state = self.state
        if state.is_over:
            return ""  # The run's `ResultReport` has this warning.
        advice = "its rows may be overfitted. Check its data and its coverage."
        curves = learning.logged_curves(state, num_rounds)
        return _join(
            learning.describe_stuck_peers(curves, state, num_rounds, advice),
            earlier_sets.forgetting_warning(earlier_sets.logged_changes(state, num_rounds)),
        )

    def find_stuck(self, evaluations: Sequence[PeerEvaluation], number: int) -> list[bool]:
        curves = map(results.get_losses, self.state.scores.values())
        return [
            learning.has_not_improved(curve[0], curve[number])
            for curve in curves
            if number in curve
        ]

    def describe_next_evaluation(self) -> str:
        rules = self.state.rules.slices
        upcoming_rounds = itertools.count(max(1, self.state.num_rounds))
        number = next(each for each in upcoming_rounds if results.is_validated(rules, each))
        return f"The held-out loss will be available after round {number}."

    def _with_score(self, evaluation: PeerEvaluation) -> PeerEvaluation:
        state = self.state
        scores = state.scores.get(evaluation.name, {})
        number = max(scores, default=0)
        if state.result is not None:
            number = state.result.round
            scores = earlier_sets.scores_until(state, evaluation.name, number)[-1]
        scores = results.with_baseline(state.rules.slices, scores)
        unknown = log.Score(evaluation.name, number)
        score = scores.get(number, unknown)
        return replace(
            evaluation,
            round=number,
            held_out_loss=score.loss,
            initial_held_out_loss=scores.get(0, unknown).loss,
            stats=replace(
                evaluation.stats,
                general_loss=score.general_loss,
                earlier_sets=earlier_sets.earlier_sets_at(scores, number),
            ),
        )


class AsyncLosses(RunLosses):
    """Takes the losses from the peers' reports, and drops those that are stale."""

    def current(self, newest: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
        """Uses only the losses of the final weights, if the run has ended and there are any."""
        final = losses.final_evaluations(newest, self.state)
        return final or self._without_stale(newest, self.state.num_rounds)

    def no_gain_warning(self, evaluations: Iterable[PeerEvaluation], num_rounds: int) -> str:
        state = self.state
        records = [
            item
            for item in evaluations
            if state.is_ancestor(item.branch, item.round, at_round=num_rounds)
        ]
        current = self._without_stale(losses.newest_per_peer(records), num_rounds)
        peers = {item.peer for item in current}
        records = [item for item in records if item.peer in peers]
        remedy = "continue the run" if state.is_over else "keep it connected"
        advice = (
            "its deltas may get little weight because it is slow, often away or clipped. Check its "
            f"data. If that is sound, {remedy}, and add a faster peer with similar data."
        )
        curves = learning.reported_curves(records, self._find_inexact(records))
        return _join(
            learning.describe_stuck_peers(curves, state, num_rounds, advice),
            earlier_sets.forgetting_warning(earlier_sets.reported_changes(current)),
        )

    def find_stuck(self, evaluations: Sequence[PeerEvaluation], number: int) -> list[bool]:
        newest = losses.newest_per_peer(losses.without_discarded(evaluations, self.state))
        inexact = self._find_inexact(evaluations)
        return [
            learning.has_not_improved(result.initial_held_out_loss, result.held_out_loss)
            for result in self.held_out_results(newest)
            if result.initial_held_out_loss is not None and result.peer not in inexact
        ]

    def describe_next_evaluation(self) -> str:
        return "The held-out loss will be available after the next round."

    def _without_stale(
        self, newest: Sequence[PeerEvaluation], num_rounds: int
    ) -> list[PeerEvaluation]:
        newest_round = max((item.round for item in newest), default=0)
        oldest = losses.oldest_current_round(self.state, num_rounds, newest_round)
        return [item for item in newest if item.round >= oldest]

    def _find_inexact(self, evaluations: Iterable[PeerEvaluation]) -> set[PeerId]:
        """Returns the peers that call a loss of trained weights the initial one."""
        if self.manifest.has(Feature.TRUE_INITIAL_LOSSES):
            return set()
        evaluated = [item for item in evaluations if item.round and item.held_out_loss]
        return {item.peer for item in evaluated if item.held_out_loss == item.initial_held_out_loss}


def _join(*warnings: str) -> str:
    return " ".join(filter(None, warnings))
