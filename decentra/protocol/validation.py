"""Rules that decide whether a delta may be merged and whether an update may be committed.

The reducers and the service apply the same rules. All functions are pure.
`tests/unit/protocol/test_every_history.py` shows that the rules against losing a delta or merging
it twice are all necessary.
"""

from collections.abc import Mapping

from decentra.ids import FragmentId, PeerId, get_experts, get_fragment_module, is_trained
from decentra.protocol import delta_status, limits, log
from decentra.protocol.messages import DeltaId, PeerView, Role, UpdateReport
from decentra.protocol.run_state import RunState

# These caps keep sums of token and byte counts well within int64.
MAX_DELTA_TOKENS = 1 << 40
MAX_UPDATE_BYTES = 1 << 40

MAX_LAST_DELTAS = 2  # after a stop: the delta in flight, and one with the remaining steps


def num_parts(fragment: FragmentId) -> int:
    """Returns a fragment's number of token counts: one per expert, or 1 if it has no experts."""
    return len(get_experts(get_fragment_module(fragment))) or 1


def is_update_valid(
    state: RunState, peers: Mapping[PeerId, PeerView], report: UpdateReport
) -> bool:
    """Returns whether an update is based on the latest weights and all its deltas may be merged.

    The service drops an outdated update without a reply. The reducer detects this from its own copy
    of the log.
    """
    if not starts_from_newest_weights(state, report) or not state.is_trusted(report.reducer):
        return False
    if not state.has_required_parties(report):
        return False
    # A guest must not void the update by restarting after the reducer has accepted its delta.
    return all(
        is_delta_valid(
            state, peers, report.fragment, d.peer, d.delta_id, in_any_process=bool(d.verdict)
        )
        for d in report.included
    )


def starts_from_newest_weights(state: RunState, report: UpdateReport) -> bool:
    """Returns whether the fragment is unchanged since the update was computed."""
    return report.start == state.fragment_states[report.fragment].entry


def find_defect(state: RunState, report: UpdateReport) -> str | None:
    """Validates the values in a report before they are logged. Returns the error, or None."""
    senders = {delta.peer for delta in report.included}
    has_unique_senders = 0 < len(senders) == len(report.included)
    are_in_range = all(0 <= delta.num_tokens <= MAX_DELTA_TOKENS for delta in report.included)
    if not has_unique_senders or not are_in_range:
        return "expected one or more distinct senders, each with a valid token count"

    num_expected = num_parts(report.fragment)
    are_in_range = all(0 <= count <= MAX_DELTA_TOKENS * len(senders) for count in report.tokens)
    if len(report.tokens) != num_expected or not are_in_range:
        return f"expected {num_expected} valid token counts, got {len(report.tokens)}"

    limit = limits.get_limit(
        state.rules.limit, state.stage.spec, state.fragment_states[report.fragment]
    )
    excess = report.magnitude.ratio_to(limit)
    if excess > 1:
        return f"its norm is {excess:.3g} times the limit"

    if not 0 < report.num_bytes <= MAX_UPDATE_BYTES:
        return f"invalid update size: {report.num_bytes} bytes"
    return None


def is_delta_valid(
    state: RunState,
    peers: Mapping[PeerId, PeerView],
    fragment: FragmentId,
    sender: PeerId,
    delta_id: DeltaId,
    *,
    in_any_process: bool = False,
) -> bool:
    """Returns whether a delta may be merged.

    Args:
        state: The state of the run.
        peers: The peers that are known to the service.
        fragment: The fragment that the delta changes.
        sender: The trainer that sent the delta.
        delta_id: The id of the delta.
        in_any_process: Whether the sender may have restarted since.
    """
    newest = state.newest_delta(sender, fragment)
    if not may_train(state, sender, fragment) or not is_open(state, fragment, delta_id, newest):
        return False
    return state.is_delta_current(
        delta_id, peers.get(sender), newest, in_any_process=in_any_process
    )


def is_for_next_round(state: RunState, delta_id: DeltaId) -> bool:
    """Returns whether a delta builds on the last completed round, in any process or term."""
    num_closed = len(state.closed_rounds)
    return delta_id.round == num_closed + 1 and delta_id.start == state.get_round_weights(
        num_closed
    )


def has_deltas_left(newest: log.MergedDelta | None) -> bool:
    """Returns whether a trainer may send another delta. Deltas are only limited after a stop."""
    return newest is None or newest.num_since_stop < MAX_LAST_DELTAS


def may_train(state: RunState, sender: PeerId, fragment: FragmentId) -> bool:
    """Returns whether a peer is an admitted trainer that may change the fragment."""
    member = state.members.get(sender)
    if member is None or member.role is not Role.TRAINER or sender in state.revoked:
        return False
    if not state.rules.experts.has_fixed_shares:
        return True  # experts can be reassigned, and the delta may predate the reassignment
    # A peer may only change its own experts, so that `decentra pull --without` can later remove its
    # contribution by resetting them.
    return is_trained(get_fragment_module(fragment), member.experts)


def is_from_newest_process(sender: PeerView | None, delta_id: DeltaId) -> bool:
    """Returns whether the sender has not restarted since it encoded the delta.

    The log state records only a peer's latest merged delta, so it cannot show whether a delta from
    an earlier process was already merged.
    """
    return sender is not None and delta_id.process == sender.process


def is_for_this_term(state: RunState, delta_id: DeltaId) -> bool:
    """Returns whether the delta was sent in the current term.

    A restarted host may have lost log entries, so it cannot tell whether a delta from an earlier
    term is still valid.
    """
    return delta_id.term_id == state.term.id


def is_open(
    state: RunState, fragment: FragmentId, delta_id: DeltaId, newest: log.MergedDelta | None
) -> bool:
    """Returns whether the log has neither merged nor invalidated the delta."""
    return (
        delta_status.get_status(delta_id, state.fragment_states[fragment], newest)
        is delta_status.DeltaStatus.OPEN
    )
