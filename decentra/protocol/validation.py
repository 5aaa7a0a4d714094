"""The rules by which an update counts. Pure functions, which reducers and the service share.

`tests/unit/protocol/test_every_history.py` switches off each rule that keeps training from being
lost or counted twice, and finds a history that breaks without it.
"""

from __future__ import annotations

from collections.abc import Mapping

from decentra.ids import FragmentId, PeerId, experts_of, is_trained, module_of_fragment
from decentra.protocol import limits, log, roster
from decentra.protocol.messages import DeltaId, PeerView, Role, UpdateReport
from decentra.protocol.run_state import RunState

# Sums of these stay far inside 63 bits.
MAX_DELTA_TOKENS = 1 << 40
MAX_UPDATE_BYTES = 1 << 40

MAX_LAST_DELTAS = 2  # after a stop: the delta in flight, and one with the remaining steps


def num_parts(fragment: FragmentId) -> int:
    """Returns how many token counts a fragment has: one for each expert, or one in all."""
    return len(experts_of(module_of_fragment(fragment))) or 1


def update_counts(state: RunState, peers: Mapping[PeerId, PeerView], report: UpdateReport) -> bool:
    """Returns whether an update is still for the newest weights, and all its deltas count.

    A reducer whose update no longer counts sees that in its own copy of the state, so the service
    never has to tell it.
    """
    if not starts_from_newest_weights(state, report) or not state.is_trusted(report.reducer):
        return False
    senders = report.included
    if state.manifest.is_sync:
        fits_roster = {delta.peer for delta in senders} == roster.senders(state, report.fragment)
        if not fits_roster or report.reducer != state.host:
            return False
    return all(delta_counts(state, peers, report.fragment, d.peer, d.delta_id) for d in senders)


def starts_from_newest_weights(state: RunState, report: UpdateReport) -> bool:
    """Returns whether no other update or rollback has moved the fragment since."""
    return report.start == state.fragment_states[report.fragment].entry


def find_defect(state: RunState, report: UpdateReport) -> str | None:
    """Returns what is wrong with the figures of a report, which go into the log; else None."""
    senders = {delta.peer for delta in report.included}
    is_each_once = 0 < len(senders) == len(report.included)
    are_in_range = all(0 <= delta.num_tokens <= MAX_DELTA_TOKENS for delta in report.included)
    if not is_each_once or not are_in_range:
        return "expected each sender once, with its tokens"

    num_expected = num_parts(report.fragment)
    are_in_range = all(0 <= count <= MAX_DELTA_TOKENS * len(senders) for count in report.tokens)
    if len(report.tokens) != num_expected or not are_in_range:
        return f"expected the tokens of {num_expected} parts, got {len(report.tokens)}"

    limit = limits.limit_of(state.staged_manifest, state.fragment_states[report.fragment])
    excess = report.magnitude.ratio_to(limit)
    if excess > 1:
        return f"it is {excess:.3g} times as long as its limit"

    if not 0 < report.num_bytes <= MAX_UPDATE_BYTES:
        return f"an update cannot have {report.num_bytes} bytes"
    return None


def delta_counts(
    state: RunState,
    peers: Mapping[PeerId, PeerView],
    fragment: FragmentId,
    sender: PeerId,
    delta_id: DeltaId,
) -> bool:
    """Returns whether a delta may be merged.

    Args:
        state: The state of the run.
        peers: The peers that the service knows.
        fragment: The fragment that the delta changes.
        sender: Its trainer.
        delta_id: Identifies it.
    """
    newest = state.newest_delta(sender, fragment)
    if not may_train(state, sender, fragment) or not is_open(state, fragment, delta_id, newest):
        return False
    if state.manifest.is_sync:
        return is_for_next_round(state, delta_id)
    return (
        is_from_newest_process(peers.get(sender), delta_id)
        and is_for_this_term(state, delta_id)
        and has_deltas_left(newest)
    )


def is_for_next_round(state: RunState, delta_id: DeltaId) -> bool:
    """Returns whether a slice continues the last closed round, whatever its process and term."""
    num_closed = len(state.closed_rounds)
    return delta_id.round == num_closed + 1 and delta_id.start == state.weights_of_round(num_closed)


def has_deltas_left(newest: log.MergedDelta | None) -> bool:
    """Returns whether a trainer may send a delta after this one. Only a stop limits them."""
    return newest is None or newest.num_since_stop < MAX_LAST_DELTAS


def may_train(state: RunState, sender: PeerId, fragment: FragmentId) -> bool:
    """Returns whether a peer is an admitted trainer that may change the fragment."""
    member = state.members.get(sender)
    if member is None or member.role is not Role.TRAINER or sender in state.revoked:
        return False
    if not state.manifest.placement.has_fixed_shares:
        return True  # experts can move, and a delta may be older than the move
    # `pull --without` relies on a peer's data being in no other experts than its own.
    return is_trained(module_of_fragment(fragment), member.experts)


def is_from_newest_process(sender: PeerView | None, delta_id: DeltaId) -> bool:
    """Returns whether the sender has not restarted since it encoded the delta.

    The log knows only a peer's newest delta, so it cannot tell whether that one was merged.
    """
    return sender is not None and delta_id.process == sender.process


def is_for_this_term(state: RunState, delta_id: DeltaId) -> bool:
    """Returns whether the delta was offered in the current term.

    A new term may have lost the entry that made the delta void.
    """
    return delta_id.term_id == state.term.id


def is_open(
    state: RunState, fragment: FragmentId, delta_id: DeltaId, newest: log.MergedDelta | None
) -> bool:
    """Returns whether the log has neither merged the delta nor made it void."""
    return log.fate(delta_id, state.fragment_states[fragment], newest) is log.Fate.OPEN
