"""The rules that a reducer's report has to pass before its witness matters. Pure functions.

`tests/unit/protocol/test_every_history.py` switches off each rule that keeps training from being
lost or counted twice, and finds a history that breaks without it.
"""

from __future__ import annotations

from decentra.ids import FragmentId, experts_of, is_trained, module_of_fragment
from decentra.protocol import limits, log
from decentra.protocol.messages import IncludedDelta, Role, UpdateReport
from decentra.protocol.run_state import RunState

# Sums of these stay far inside 63 bits.
MAX_DELTA_TOKENS = 1 << 40
MAX_UPDATE_BYTES = 1 << 40

SERIALS_PER_ENTRY = 1 << 20  # far more deltas than a trainer encodes between two entries
MAX_LAST_DELTAS = 2  # after a stop: the delta in flight, and one with the remaining steps


def num_parts(fragment: FragmentId) -> int:
    """Returns how many token counts a fragment has: one for each expert, or one in all."""
    return len(experts_of(module_of_fragment(fragment))) or 1


def starts_from_newest_weights(state: RunState, report: UpdateReport) -> bool:
    """Returns whether no other update or rollback has moved the fragment since."""
    return report.start == state.fragment_states[report.fragment].weights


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

    if not 0 <= report.step_fraction <= 1:
        return f"expected a fraction of the step from 0 to 1, got {report.step_fraction}"

    limit = limits.limit_of(state.manifest, state.fragment_states[report.fragment])
    excess = report.magnitude.ratio_to(limit)
    if excess > 1:
        return f"it is {excess:.3g} times as long as its limit"

    if not 0 < report.num_bytes <= MAX_UPDATE_BYTES:
        return f"an update cannot have {report.num_bytes} bytes"
    return None


def delta_counts(
    state: RunState, service_process: str, fragment: FragmentId, delta: IncludedDelta
) -> bool:
    """Returns whether a delta may be merged.

    Args:
        state: The state of the run.
        service_process: This process of the service, see `Plan`.
        fragment: The fragment that the delta changes.
        delta: The delta, as the reducer reports it.
    """
    return (
        may_train(state, fragment, delta)
        and has_plausible_serial(state, delta)
        and is_from_newest_process(state, delta)
        and is_for_this_service(service_process, delta)
        and is_open(state, fragment, delta)
        and state.num_last_deltas[delta.peer, fragment] < MAX_LAST_DELTAS
    )


def may_train(state: RunState, fragment: FragmentId, delta: IncludedDelta) -> bool:
    """Returns whether the sender is an admitted trainer that may change the fragment."""
    sender = state.roster.peers.get(delta.peer)
    if sender is None or sender.role is not Role.TRAINER or delta.peer in state.revoked:
        return False
    if not state.manifest.placement.has_fixed_shares:
        return True
    # `pull --without` relies on a peer's data being in no other experts than its own.
    return is_trained(module_of_fragment(fragment), state.share_of(delta.peer))


def has_plausible_serial(state: RunState, delta: IncludedDelta) -> bool:
    """Returns whether the sender can have reached this serial.

    A hostile reducer could name the largest serial for a trainer, which would have no next one.
    """
    return delta.stamp.serial <= state.number * SERIALS_PER_ENTRY


def is_from_newest_process(state: RunState, delta: IncludedDelta) -> bool:
    """Returns whether the sender has not restarted since it encoded the delta.

    Its new process does not know that delta, and may use the same serials again.
    """
    return delta.stamp.process == state.roster.peers[delta.peer].newest_process


def is_for_this_service(service_process: str, delta: IncludedDelta) -> bool:
    """Returns whether the delta was offered since the service last started.

    A host that was restored from an older copy may have lost the entry that made the delta void.
    """
    return delta.stamp.service_process == service_process


def is_open(state: RunState, fragment: FragmentId, delta: IncludedDelta) -> bool:
    """Returns whether the log has neither merged the delta nor made it void."""
    newest = state.roster.newest_delta(delta.peer, fragment)
    return log.fate(delta.stamp, state.fragment_states[fragment], newest) is log.Fate.OPEN
