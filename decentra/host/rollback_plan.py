"""Selects the target weights of a rollback and describes the work it would discard.

`decentra rollback` uses this module on the organiser's side, before it sends the command to the
host. The host can only restore some earlier rounds, each identified by a `RestorePoint`. The target
is either a given round, or the last such round before a given peer contributed.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from decentra.averaging.rollbacks import RollbackCommand
from decentra.config import Manifest, RunKind
from decentra.errors import ConfigError, Refused
from decentra.monitoring import history
from decentra.protocol import participation
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.messages import RestorePoint
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_rounds


@dataclass(frozen=True)
class RollbackPlan:
    """A rollback that the host can carry out.

    Attributes:
        command: The command to send to the host.
        description: A user-facing description of the discarded work and of how the run continues.
    """

    command: RollbackCommand
    description: str


def plan_rollback(
    manifest: Manifest,
    state: RunState,
    points: Sequence[RestorePoint],
    to_round: int,
    lr_factor: float | None = None,
) -> RollbackPlan:
    """Plans a rollback.

    Args:
        manifest: The run's configuration.
        state: The state of the run.
        points: The rounds that the host can restore.
        to_round: The exact round to roll back to.
        lr_factor: The new learning rate multiplier. None leaves it unchanged.

    Raises:
        ConfigError: `to_round` is not before the newest round, or the run does not support
            `lr_factor`.
        Refused: The host cannot restore that round. The message lists the available rounds.
    """
    reachable = {point.round: point.weights for point in points if state.has_round(point)}
    if to_round >= state.num_rounds and to_round not in reachable:
        raise ConfigError(
            f"--to: expected a round before the latest round ({state.num_rounds}), got {to_round}"
        )
    if lr_factor is not None and manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            "--lr-factor: the peers of this run set the learning rate in their custom training "
            "loops. Omit this option, and ask them to lower the learning rate there"
        )
    if to_round not in reachable:
        raise _unreachable_round_error(f"round {to_round}", reachable)
    description = _describe(state, to_round)
    if lr_factor is not None:
        description += (
            f" The learning rate multiplier changes from {state.lr_factor:g} to {lr_factor:g}."
        )
    return RollbackPlan(RollbackCommand(to_round, reachable[to_round], lr_factor), description)


def round_before(
    manifest: Manifest,
    entries: Sequence[NumberedEntry],
    points: Sequence[RestorePoint],
    peer: str,
) -> int:
    """Returns the newest restorable round that contains none of a peer's deltas.

    Args:
        manifest: The run's immutable configuration.
        entries: The run log, which records the contributors to each update.
        points: The rounds that the host can restore.
        peer: The peer, as NAME or id:ID.

    Raises:
        ConfigError: The log contains no delta from this peer.
        Refused: The host cannot restore any round from before the peer's first delta.
    """
    last = history.find_rollback_target(entries, peer)
    unaffected_points = [
        point for point in points if (point.round if manifest.is_sync else point.entry) <= last
    ]
    if not unaffected_points:
        raise _unreachable_round_error(
            f"weights from before {peer}", [point.round for point in points]
        )
    return max(unaffected_points).round


def _unreachable_round_error(requested: str, reachable: Collection[int]) -> Refused:
    choices = format_rounds(reachable) if reachable else "no earlier round"
    return Refused(
        f"the host does not have {requested}, so nothing has changed. Available for --to: {choices}"
    )


def _describe(state: RunState, number: int) -> str:
    if number == state.num_rounds:
        return f"This undoes the last rollback, and restores the checkpoint of round {number}."
    target = f"round {number}" if number else "its initial weights"
    discarded = range(number + 1, max(number + 1, state.num_rounds) + 1)
    text = (
        f"This rolls the run back to {target}, and discards the work of all peers in "
        f"{format_rounds(discarded)}."
    )
    if not state.rules.is_sync:
        return f"{text} The budget already used is not restored."

    num_rounds = state.rules.slices.num_rounds
    last_round = number - number % num_rounds + num_rounds
    names = [
        name
        for name, participant in state.participants.items()
        if not participation.is_ineligible(state, participant)
    ]
    awaited = ", ".join(names) or "new peers"
    retrained = format_rounds(range(number + 1, last_round + 1))
    return f"{text} The run then waits for {awaited:.500} to train {retrained}."
