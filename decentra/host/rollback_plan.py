"""Chooses the weights for a rollback, and says what it would discard. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from decentra.config import Manifest
from decentra.errors import Refused
from decentra.ids import Digest
from decentra.monitoring import history
from decentra.protocol import log, roster
from decentra.protocol.messages import RestorePoint
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_rounds


@dataclass(frozen=True)
class RollbackPlan:
    """A rollback that the host can carry out.

    Attributes:
        target: See `history.rollback_target`.
        weights: The `log.digest_of_all` of the weights to go back to.
        description: Sentences that say what is discarded, and what follows.
        last_entry: The number of the newest entry when the plan was made.
    """

    target: int
    weights: Digest
    description: str
    last_entry: int


def plan_rollback(
    manifest: Manifest,
    entries: Sequence[log.NumberedEntry],
    points: Sequence[RestorePoint],
    to_round: int | None = None,
    before_peer: str | None = None,
) -> RollbackPlan:
    """Plans a rollback.

    Args:
        manifest: The run's rules.
        entries: Its log.
        points: The weights that its host can go back to.
        to_round: Go back to exactly this round.
        before_peer: Instead, go back to the newest weights without this peer; NAME or id:ID.

    Raises:
        ConfigError: The log has no later round, or no delta of this peer.
        Refused: The host cannot go there. The message lists the rounds that it can reach.
    """
    state = RunState(manifest)
    for logged in entries:
        state.apply(logged.number, logged.entry)
    target = history.rollback_target(entries, to_round, before_peer)
    reachable = _reachable_rounds(state, entries, {point.weights for point in points})
    if to_round is not None:
        if to_round not in reachable:
            raise _refusal(f"round {to_round}", reachable)
        return RollbackPlan(target, reachable[to_round], _describe(state, to_round), state.number)

    if manifest.is_sync:
        number = max((number for number in reachable if number <= target), default=None)
        if number is not None:
            return RollbackPlan(number, reachable[number], _describe(state, number), state.number)
    elif point := max((point for point in points if point.entry <= target), default=None):
        number = history.count_rounds(each for each in entries if each.number <= point.entry)
        description = _describe(state, number)
        if reachable.get(number) != point.weights:
            description += " Each fragment takes its newest stored weights, which may be older."
        return RollbackPlan(point.entry, point.weights, description, state.number)
    raise _refusal(f"weights from before {before_peer}", reachable)


def _reachable_rounds(
    state: RunState, entries: Sequence[log.NumberedEntry], stored: Collection[Digest]
) -> dict[int, Digest]:
    earlier = range(state.num_rounds)
    if state.manifest.is_sync:
        weights = {number: state.weights_of_round(number) for number in earlier}
    else:
        weights = {number: end.weights for number, end in history.round_ends(entries).items()}
    return {number: weights[number] for number in earlier if weights.get(number) in stored}


def _refusal(wanted: str, reachable: Collection[int]) -> Refused:
    choices = format_rounds(reachable) if reachable else "no earlier round"
    return Refused(
        f"the host does not have {wanted}, so nothing has changed. With --to it can go back to "
        f"{choices}"
    )


def _describe(state: RunState, number: int) -> str:
    target = f"round {number}" if number else "its initial weights"
    discarded = range(number + 1, max(number + 1, state.num_rounds) + 1)
    text = (
        f"This takes the run back to {target}, and discards the work of all peers in "
        f"{format_rounds(discarded)}."
    )
    if not state.manifest.is_sync:
        return f"{text} The budget stays spent."

    num_slices = state.manifest.stop.num_slices
    last_round = number - number % num_slices + num_slices
    names = [
        name for name, each in state.participants.items() if not roster.is_dismissed(state, each)
    ]
    awaited = ", ".join(names) or "new peers"
    retrained = format_rounds(range(number + 1, last_round + 1))
    return f"{text} The run then waits for {awaited:.500} to train {retrained}."
