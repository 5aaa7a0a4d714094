"""Whether a fine-tuning run has converged. No I/O, no clock, no randomness.

Each trainer judges its own loss (`recipes.plateau`), and the service only counts. The run has
converged when all of these hold:

| condition | keeps the run from ending |
|---|---|
| no present trainer still improves | beside a peer with more data, or a newcomer |
| `stop.peers` trainers have a delta in the log | before the expected peers have come |
| no trainer that still improved has just gone | while a peer or the host restarts, also by Ctrl-C |
| two such trainers have converged, made their steps or left in order | by one peer's claim |
| one that has converged is present | after all have left, or made their `--max-steps` |

Claims are not in the log. After a restart, the service knows only those of the peers that are back.
"""

from __future__ import annotations

from decentra.ids import PeerId
from decentra.protocol.membership import Membership
from decentra.protocol.names import list_peers
from decentra.protocol.roster import PeerRecord

CONVERGED = "no peer's loss improves any more"
HOW_TO_END = "'decentra stop' ends it now"
MIN_CLAIMS = 2  # unless the organiser expects a single peer
ABSENCE_LEASES = 8  # an absent trainer is waited for this many times `rounds.lease_s`


def why_not_converged(membership: Membership, started_at: float, now: float) -> str:
    """Returns what the run waits for, to follow the words "waits for"; empty if it has converged.

    Args:
        membership: The peers.
        started_at: When the service started. A peer that is not back yet has been absent since.
        now: The time.
    """
    state = membership.state
    num_expected = state.manifest.stop.peers
    num_missing = num_expected - len(state.contributors)
    present = membership.present_trainers()
    improving = [trainer.peer for trainer in present if not _is_settled(trainer)]

    newcomers = f"{num_missing} more of the {num_expected} expected peers to train"
    if improving and num_missing > 0:
        return f"{list_peers(improving)} to converge, and for {newcomers}"
    if improving:
        return f"{list_peers(improving)} to converge"
    if num_missing > 0:
        return f"{newcomers}; {HOW_TO_END}"

    records = {peer: state.roster.peers.get(peer) for peer in state.contributors}
    absent = [peer for peer, record in records.items() if not _is_settled(record)]
    may_return = [peer for peer in absent if _has_just_gone(membership, peer, started_at, now)]
    if may_return:
        return f"{list_peers(may_return)} to come back"
    lost = [peer for peer in absent if not _has_left_in_order(records[peer])]
    if len(records) - len(lost) < min(MIN_CLAIMS, num_expected):
        return (
            f"{list_peers(lost)} to come back and converge, "
            f"since one peer's losses never end a run; {HOW_TO_END}"
        )
    if not any(trainer.has_converged for trainer in present):
        return "a peer to converge"
    return ""


def _is_settled(trainer: PeerRecord | None) -> bool:
    if trainer is None:
        return False
    return trainer.has_converged or (trainer.is_done and not trainer.is_leaving)


def _has_left_in_order(trainer: PeerRecord | None) -> bool:
    return trainer is not None and trainer.is_leaving


def _has_just_gone(membership: Membership, peer: PeerId, started_at: float, now: float) -> bool:
    record = membership.roster.peers.get(peer)
    gone_at = started_at if record is None else max(started_at, record.last_seen_at)
    return now < gone_at + ABSENCE_LEASES * membership.state.manifest.rounds.lease_s
