"""Whose slices a round takes, in a run with epochs. No I/O, no clock, no randomness.

Round k takes one delta from each participant, for slice k of its rows, and closes when all have
delivered. The participants are the names that the host has invited, and the trainers that have
declared their rows. Only the organiser lets a round go on without one.

All of this follows from the log. `tests/unit/protocol/test_slices_toy.py` searches the rule.
"""

from __future__ import annotations

from statistics import fmean, median_high

from decentra.ids import FragmentId, PeerId, is_trained, module_of_fragment
from decentra.protocol import log
from decentra.protocol.messages import DataSize, Role
from decentra.protocol.run_state import RunState


def is_dismissed(state: RunState, participant: log.Participant) -> bool:
    """Returns whether a participant is revoked, or cannot come to train."""
    member = state.member_named(participant.name)
    if member is None:
        return participant.invite in state.revoked or participant.invite in state.closed_invites
    return member.peer in state.revoked or member.role is not Role.TRAINER


def expected(state: RunState) -> list[log.Participant]:
    """Returns the participants whose slices the open round takes."""
    unexcused = [each for each in state.participants.values() if not each.is_excused]
    return [participant for participant in unexcused if not is_dismissed(state, participant)]


def senders(state: RunState, fragment: FragmentId) -> set[PeerId]:
    """Returns whose deltas make a fragment's update. Nobody's while the round cannot close."""
    if state.open_round is None or not state.may_merge:
        return set()
    peers = set()
    for participant in expected(state):
        member = state.member_named(participant.name)
        if member is None or participant.data_size is None:
            return set()
        if is_trained(module_of_fragment(fragment), member.experts):
            peers.add(member.peer)
    return peers


def counted_fractions(state: RunState) -> dict[str, float]:
    """Returns by name which fraction of its declared steps a participant is believed to make.

    Steps count up to `outer.max_weight` times the median participant's.
    """
    steps = {}
    for participant in state.participants.values():
        if participant.data_size is not None and not is_dismissed(state, participant):
            steps[participant.name] = max(1, participant.data_size.num_steps)
    outer = state.manifest.outer
    max_steps = outer.max_weight * median_high(steps.values() or [0])
    fractions = {}
    for name, num_steps in steps.items():
        is_unbounded = outer.merge == "mean" or state.participants[name].is_unbounded
        fractions[name] = 1.0 if is_unbounded else min(1.0, max_steps / num_steps)
    return fractions


def kept_slices(state: RunState, name: str) -> list[float | None]:
    """Returns a participant's `ClosedRound.kept` for each closed round, from the first on."""
    index = list(state.participants).index(name)
    return [each.kept[index] if index < len(each.kept) else None for each in state.closed_rounds]


def coverage(state: RunState, name: str) -> float:
    """Returns how much of a participant's steps so far is in the weights, from 0 to 1."""
    num_slices = state.manifest.stop.num_slices
    size = state.participants[name].data_size or DataSize(0, num_slices)
    kept = [fraction or 0.0 for fraction in kept_slices(state, name)]
    steps = [len(size.steps_of(index + 1, num_slices)) for index in range(len(kept))]
    return fmean(kept, steps) if any(steps) else 1.0
