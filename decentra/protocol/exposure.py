"""Decides whether a synchronous run's updates hide each peer's delta among those of the others.

Every peer and observer reads each update. If it has the steps of one trainer, it is that trainer's
delta. If it has those of two, each can subtract its own. This module performs no I/O.
"""

from decentra.protocol import participation
from decentra.protocol.messages import DataSize
from decentra.protocol.run_state import RunState
from decentra.runtime.units import pluralise

MIN_PEERS = 3
CONSEQUENCE = (
    "With fewer than three peers in an update, other peers can recover a peer's delta from it, "
    "which can reveal that peer's data"
)


def lacks_steps(state: RunState, name: str, size: DataSize) -> bool:
    """Returns whether a trainer would newly sit out rounds, because it has too few steps.

    A trainer that has already taken part with too few steps may continue.
    """
    rules = state.rules.slices
    if not rules.needs_steps_in_each_round or size.num_steps >= rules.num_rounds:
        return False
    member = state.find_member(name)
    participant = state.participants.get(name)
    earlier = participant.data_size if participant and member and member.contributed else None
    return earlier is None or earlier.num_steps >= rules.num_rounds


def describe_refusal(state: RunState, name: str, size: DataSize) -> str:
    """Returns why a trainer must not take part with this number of steps, or "" if it may."""
    if state.is_stopping or not lacks_steps(state, name, size):
        return ""
    names = {name, *(participant.name for participant in participation.eligible(state))}
    if max(len(names), state.rules.admission.num_awaited or 0) < MIN_PEERS:
        return ""
    num_rounds = state.rules.slices.num_rounds
    return (
        f"this peer has {pluralise(size.num_steps, 'step')} for the run's {num_rounds} rounds, so "
        "it would sit out some rounds, whose updates could reveal the other peers' deltas. Join "
        f"with more data or smaller batches, to make at least {num_rounds} steps. Otherwise, ask "
        f"the organiser for a run with at most {pluralise(size.num_steps, 'round')} ('decentra "
        f"init --rounds {size.num_steps}', or rounds={size.num_steps} in Swarm.create)"
    )


def describe_exposure(state: RunState) -> str:
    """Returns a warning if the rounds have the steps of fewer than three peers, or "".

    A run that never had three peers gets the warning only while a peer is excused.
    """
    participants = state.participants.values()
    has_excused = any(participant.is_excused for participant in participation.eligible(state))
    if state.is_stopping or not (has_excused or len(participants) >= MIN_PEERS):
        return ""
    names = [participant.name for participant in participation.expected(state)]
    subject = "The next updates have"
    if len(names) >= MIN_PEERS and state.closed_rounds:
        # A loop that has ended early sends empty deltas, which show only once they are merged.
        last_round = dict(zip(state.participants, state.closed_rounds[-1].kept, strict=False))
        names = [name for name in names if last_round.get(name) != 0]
        subject = "The last update had"
    if not 0 < len(names) < MIN_PEERS:
        return ""
    return f"{subject} the steps of only {' and '.join(names)}. {CONSEQUENCE}."
