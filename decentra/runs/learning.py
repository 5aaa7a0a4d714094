"""Finds the peers on whose held-out data the model has not improved. No I/O.

The median loss of a run can fall while the loss on one peer's data rises. Each peer's loss is
compared only with its own initial loss, because losses on different data are not comparable.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from decentra.ids import PeerId
from decentra.protocol import participation
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.results import MIN_GAIN, SIGNIFICANT_DIFFERENCE
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_truncated_list

NOT_IMPROVED = "The model has not improved on the held-out rows of"
NO_PEER_IMPROVED = (
    "No peer's loss has clearly fallen. Check the data, and try another learning rate."
)
DATA_CAUSES = "Such a peer's data may be faulty, or unlike that of the peers whose loss has fallen"
MAX_NAMED_PEERS = 16
# While a run is training, a peer is reported only after this many evaluations in a row without a
# gain. In an asynchronous run, it must also have trained for `MIN_ROUNDS`.
NUM_CONFIRMING_EVALUATIONS = 2
MIN_ROUNDS = 10
# If no peer's loss falls, a warm-up may be the cause until this fraction of the budget is used.
MIN_PROGRESS = 0.5
MAX_FIRST_ROUND = 3  # a peer that first reports after this round has joined late
# A late peer's first loss may be that of a converged model, from which it cannot fall. Such a peer
# is reported only if its loss has risen by this fraction of the other peers' median gain.
MIN_LATE_RISE = 0.25


@dataclass(frozen=True)
class LossCurve:
    """One peer's held-out losses.

    Attributes:
        name: The peer's name.
        initial: The loss that the later ones are compared with.
        losses: The later losses, oldest first.
        is_exact: Whether `initial` is the loss of the run's initial weights. Otherwise it is the
            peer's first loss.
        is_late: Whether that first loss may be that of a converged model.
        is_new: Whether the peer has trained too briefly for its data to show in the model.
    """

    name: str
    initial: float
    losses: Sequence[float]
    is_exact: bool = True
    is_late: bool = False
    is_new: bool = False

    @property
    def gain(self) -> float:
        return self.initial - self.losses[-1]

    @property
    def is_learned(self) -> bool:
        return self.gain > SIGNIFICANT_DIFFERENCE * abs(self.initial)


def has_not_improved(before: float | None, after: float | None) -> bool:
    """Returns whether both losses are known, and the second is not noticeably lower."""
    return before is not None and after is not None and before - after < MIN_GAIN * abs(before)


def describe_stuck_peers(
    curves: Sequence[LossCurve], state: RunState, num_rounds: int, advice: str
) -> str:
    """Returns a warning about peers whose loss had not fallen by round `num_rounds`, or "".

    Args:
        curves: The losses of the peers to consider.
        state: The run's state.
        num_rounds: The round of the weights.
        advice: Another possible cause and its remedy, if other peers' losses have fallen.
    """
    is_newest = num_rounds >= state.num_rounds
    is_final = state.is_over and is_newest
    learned = [curve for curve in curves if curve.is_learned]
    has_initial_losses = any(curve.is_exact for curve in curves)
    is_past_warm_up = is_final or (is_newest and (state.progress or 0.0) >= MIN_PROGRESS)
    if not learned and not (is_past_warm_up and has_initial_losses):
        return ""

    def is_stuck(curve: LossCurve) -> bool:
        count = 1 if is_final else NUM_CONFIRMING_EVALUATIONS
        if len(curve.losses) < count or (curve.is_new and not is_final):
            return False
        lowest = min(curve.losses[-count:])
        if not curve.is_exact and lowest <= median(
            [other.losses[-1] for other in learned] or [math.inf]
        ):
            return False  # its data may have been learned before its first evaluation
        if curve.is_late:
            return lowest > curve.initial + MIN_LATE_RISE * median(other.gain for other in learned)
        return has_not_improved(curve.initial, lowest)

    stuck_curves = sorted(filter(is_stuck, curves), key=lambda curve: curve.name)
    if not stuck_curves:
        return ""
    cases = [
        f"{curve.name} (loss {curve.initial:.3f} to {curve.losses[-1]:.3f})"
        for curve in stuck_curves
    ]
    hint = f"{DATA_CAUSES}, or {advice}" if learned else NO_PEER_IMPROVED
    return f"{NOT_IMPROVED} {format_truncated_list(cases, MAX_NAMED_PEERS)}. {hint}"


def with_supporting_records(records: Sequence[PeerEvaluation]) -> list[PeerEvaluation]:
    """Returns a peer's newest record, preceded by any that `describe_stuck_peers` needs."""
    newest = records[-1]
    lacks_initial_loss = newest.initial_held_out_loss is None and newest.held_out_loss is not None
    is_stuck = has_not_improved(newest.initial_held_out_loss, newest.held_out_loss)
    if not (is_stuck or lacks_initial_loss):
        return [newest]
    first_evaluated = next(record for record in records if record.held_out_loss is not None)
    evaluated = list({record.round: record for record in records}.values())
    required_ids = {
        *map(id, [records[0], first_evaluated, *evaluated[-NUM_CONFIRMING_EVALUATIONS:], newest])
    }
    return [record for record in records if id(record) in required_ids]


def logged_curves(state: RunState, num_rounds: int) -> list[LossCurve]:
    """Returns the curve of each participant's scores, up to round `num_rounds`."""
    curves = []
    for name, scores in state.scores.items():
        known_losses = {
            number: score.loss for number, score in scores.items() if score.loss is not None
        }
        losses = [
            known_losses[number] for number in sorted(known_losses) if 0 < number <= num_rounds
        ]
        if (
            0 in known_losses
            and losses
            and not participation.is_ineligible(state, state.participants[name])
        ):
            curves.append(LossCurve(name, known_losses[0], losses))
    return curves


def reported_curves(
    evaluations: Iterable[PeerEvaluation], inexact: Collection[PeerId]
) -> list[LossCurve]:
    """Returns the curve of each peer's records. The initial losses of `inexact` are ignored."""
    records_by_peer = defaultdict(list)
    for record in evaluations:
        records_by_peer[record.peer].append(record)
    curves = []
    for peer, records in records_by_peer.items():
        by_round = {record.round: record.held_out_loss for record in records if record.round}
        losses = [loss for loss in by_round.values() if loss is not None]
        initial = records[-1].initial_held_out_loss
        is_exact = initial is not None and peer not in inexact
        if not is_exact and losses:
            initial = losses.pop(0)
        if initial is None or not losses:
            continue
        first_round = records[0].training_round
        is_late = first_round > MAX_FIRST_ROUND and not is_exact
        is_new = max(by_round) < first_round + MIN_ROUNDS
        curves.append(LossCurve(records[-1].name, initial, losses, is_exact, is_late, is_new))
    return curves
