"""The round barrier of a synchronous run, and per-trainer participation statistics.

Each round waits for deltas from a list of registered trainers, the *participants*. A trainer is
registered when it is invited by name, or when it joins and reports its dataset size. The organiser
can *excuse* a participant, which removes it from the barrier until it reconnects (`decentra
excuse`, or the timeout `stop.patience_s`).

Each participant's training steps are divided over the configured number of rounds, the *budget*.
The steps of one round are a *slice*. Resuming a finished run starts another budget. The statistics
here measure how much of that work reached the global model, given missed rounds and clipping.

All functions read the replicated `RunState` and perform no I/O.
`tests/unit/protocol/test_slices_toy.py` checks these rules by exhaustive search.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean, median_high

from decentra.config.rules import AggregationRules
from decentra.ids import FragmentId, PeerId, get_fragment_module, is_trained
from decentra.protocol import log, names
from decentra.protocol.messages import DataSize, Role
from decentra.protocol.run_state import RunState


def is_ineligible(state: RunState, participant: log.Participant) -> bool:
    """Returns whether a participant has been revoked or can no longer join as a trainer."""
    member = state.find_member(participant.name)
    if member is None:
        return participant.invite in state.revoked or participant.invite in state.closed_invites
    return member.peer in state.revoked or member.role is not Role.TRAINER


def eligible(state: RunState) -> list[log.Participant]:
    """Returns the participants that can still train, including those that are excused."""
    return [
        participant
        for participant in state.participants.values()
        if not is_ineligible(state, participant)
    ]


def expired_invites(state: RunState, wall_s: float) -> list[str]:
    """Returns the unused invites of participants that have expired but are not closed yet."""
    unused = [
        participant
        for participant in state.participants.values()
        if not state.find_member(participant.name)
    ]
    expired = [participant for participant in unused if 0 < participant.expires_at_s < wall_s]
    return [participant.invite for participant in expired if not is_ineligible(state, participant)]


def with_invitee(state: RunState, invitee: log.Participant) -> log.Participant | None:
    """Returns the entry that makes rounds wait for a new invite, or None if they already do.

    A new invite for a name that has not joined replaces the earlier one, unless the run still
    waits for the earlier one and that expires later.
    """
    if is_ineligible(state, invitee):
        return None
    if not state.rules.slices.expires_invitees:
        invitee = replace(invitee, expires_at_s=0)
    member = state.find_member(invitee.name)
    by_name = {
        names.skeleton(name): participant for name, participant in state.participants.items()
    }
    existing = by_name.get(names.skeleton(invitee.name))
    if existing is None:
        return replace(invitee, name=member.name if member else invitee.name)
    if member is not None or existing.invite == invitee.invite:
        return None
    expires_later = (existing.expires_at_s or math.inf) >= (invitee.expires_at_s or math.inf)
    if expires_later and existing in expected(state):
        return None
    return replace(invitee, name=existing.name)


def expected(state: RunState) -> list[log.Participant]:
    """Returns the participants that are expected to contribute to the current round."""
    return [participant for participant in eligible(state) if not participant.is_excused]


def awaited(state: RunState, delivered: Collection[PeerId]) -> list[log.Participant]:
    """Returns the participants that still have to upload their deltas for the current round."""
    if state.open_round is None:
        return []
    delivered_names = {state.members[peer].name for peer in delivered if peer in state.members}
    return [
        participant
        for participant in expected(state)
        if participant.name not in delivered_names or not participant.data_size
    ]


def is_complete(state: RunState, delivered: Collection[PeerId]) -> bool:
    """Returns whether the deltas of these peers complete the current round."""
    is_open = state.open_round is not None and state.may_merge
    return is_open and bool(expected(state)) and not awaited(state, delivered)


def is_complete_slice(state: RunState, peer: PeerId, fragments: Collection[FragmentId]) -> bool:
    """Returns whether `fragments` covers all parameter groups that the peer trains."""
    member = state.members.get(peer)
    if member is None or not fragments:
        return False
    others = (fragment for fragment in state.fragment_states if fragment not in fragments)
    return not any(is_trained(get_fragment_module(other), member.experts) for other in others)


def senders(state: RunState, fragment: FragmentId) -> set[PeerId]:
    """Returns the peers that must send a delta for this parameter group in the current round."""
    members = filter(None, (state.find_member(participant.name) for participant in expected(state)))
    module = get_fragment_module(fragment)
    return {member.peer for member in members if is_trained(module, member.experts)}


def counted_fractions(state: RunState) -> dict[str, float]:
    """Returns the factor by which each participant's averaging weight is scaled down.

    Deltas are averaged with weights based on self-reported step counts. To stop one participant
    from dominating, each count is capped at `outer.max_weight` times the median.
    """
    steps = {}
    for participant in state.participants.values():
        if participant.data_size is not None and not is_ineligible(state, participant):
            steps[participant.name] = max(1, participant.data_size.num_steps)
    fractions = capped_step_fractions(state.rules.aggregation, steps)
    return fractions | dict.fromkeys(state.allowed.intersection(steps), 1.0)


def capped_step_fractions(rules: AggregationRules, steps: Mapping[str, int]) -> dict[str, float]:
    """Returns capped steps divided by declared steps, by name, ignoring clipping exemptions."""
    if not rules.clips_deltas:
        return dict.fromkeys(steps, 1.0)
    max_steps = rules.max_weight * median_high(steps.values() or [0])
    return {name: min(1.0, max_steps / num_steps) for name, num_steps in steps.items()}


def kept_fractions(state: RunState, name: str) -> Iterator[float | None]:
    """Yields a participant's `log.CommittedDelta.kept` in each round, or None if it missed it."""
    index = list(state.participants).index(name)
    return (_value_for_round(closed.kept, index) for closed in state.closed_rounds)


def merged_fractions(state: RunState, name: str) -> list[float | None]:
    """Returns the fraction of a participant's work that was merged in each round.

    Missed rounds are None. Rounds trained on a subset of the data count proportionally less: each
    fraction is scaled by the dataset size in that round, divided by the participant's largest
    dataset size in the same budget.
    """
    index = list(state.participants).index(name)
    num_rounds = state.rules.slices.num_rounds
    fractions = list(kept_fractions(state, name))
    sizes = [_value_for_round(closed.sizes, index) or 1 for closed in state.closed_rounds]
    for first in range(0, len(sizes), num_rounds):
        budget = range(len(sizes))[first : first + num_rounds]
        largest = max(sizes[number] for number in budget)
        for number in budget:
            if fraction := fractions[number]:
                fractions[number] = fraction * (sizes[number] / largest)
    return fractions


def _value_for_round(values: Sequence[float | None], index: int) -> float | None:
    """Returns a participant's value for a round, or None if it joined after that round."""
    return values[index] if index < len(values) else None


def num_missed_steps(state: RunState, name: str, size: DataSize) -> int:
    """Returns the number of steps that a participant missed, including before it joined."""
    slices = enumerate(merged_fractions(state, name), start=1)
    missed = [number for number, merged_fraction in slices if merged_fraction is None]
    return sum(len(size.steps_in_round(number, state.rules.slices.num_rounds)) for number in missed)


def expected_rounds(state: RunState, name: str, num_rounds: int | None = None) -> range:
    """Returns the completed rounds that a participant was expected to contribute to.

    The range starts at the first round of the budget in which the participant joined. It ends at
    `num_rounds`, or by default at the last completed round.
    """
    index = list(state.participants).index(name)
    num_rounds_before_join = sum(index >= len(closed.kept) for closed in state.closed_rounds)
    first = num_rounds_before_join - num_rounds_before_join % state.rules.slices.num_rounds + 1
    return range(first, len(state.closed_rounds[:num_rounds]) + 1)


def coverage(state: RunState, name: str, num_rounds: int | None = None) -> float:
    """Returns the merged fraction of a participant's steps, over its `expected_rounds`."""
    num_sync_rounds = state.rules.slices.num_rounds
    size = state.participants[name].data_size or DataSize(0, num_sync_rounds)
    slices = merged_fractions(state, name)
    rounds = expected_rounds(state, name, num_rounds)
    fractions = [slices[number - 1] or 0.0 for number in rounds]
    steps = [len(size.steps_in_round(number, num_sync_rounds)) for number in rounds]
    return fmean(fractions, steps) if any(steps) else 1.0
