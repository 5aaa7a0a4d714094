"""The rules by which a peer takes the log from other peers. No I/O, clock, randomness or keys.

A neighbour may lie, and may show any head that the service has ever signed, also one of a log that
the host lost when it was restored. The rules let a peer move only to where the service could have
led it since they last spoke. So gossip adds no history to those of a slow stream to the service.

| rule | without it |
|---|---|
| no gossip while the service's stream is open | the stream's next entry would not fit |
| only heads of the same process or of a successor | a lost rollback makes a merged delta void |
| only forward, unless a successor has written | a liar could send a peer back and forth |
| entries have to end at the head | a liar could pair lost entries with a current head |
| no skipping with a delta in flight | only the entries say whether that delta was merged |
| after skipping, ask the service for its head | the peer would reuse the serials of its deltas |

`tests/unit/protocol/test_every_gossip_history.py` searches all small histories with these rules,
and again without each of them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from decentra.protocol import log
from decentra.protocol.heads import SignedHead


@dataclass(frozen=True, slots=True)
class Standpoint:
    """The state of a peer, as the rules see it.

    Attributes:
        head: The newest signed head that it has taken, or None.
        is_connected: Its stream to the service is open, or is about to be.
        has_delta_in_flight: It has a delta that the log has not settled yet.
    """

    head: SignedHead | None
    is_connected: bool = False
    has_delta_in_flight: bool = False


def may_follow(peer: Standpoint, offered: SignedHead) -> bool:
    """Returns whether a peer wants the entries up to a head that a neighbour shows."""
    if not listens_to_neighbours(peer):
        return False
    return peer.head is None or supersedes(offered, peer.head)


def may_skip(peer: Standpoint, offered: SignedHead) -> bool:
    """Returns whether a peer may take the state at a head without the entries that lead to it."""
    return may_follow(peer, offered) and not needs_every_entry(peer)


def supersedes(head: SignedHead, other: SignedHead) -> bool:
    """Returns whether the run is known to have been at `head` later than at `other`."""
    return is_of_same_or_later_process(head, other) and is_ahead(head, other)


def newest(heads: Iterable[SignedHead]) -> SignedHead:
    """Returns the head that a reader should take, of at least one.

    The host's clock decides between processes whose order the lineages do not tell.
    """
    chosen, *others = sorted(heads, key=lambda head: (head.started_at_s, head.number))
    for head in others:
        is_related = chosen.signer in head.lineage or head.signer in chosen.lineage
        is_later = supersedes(head, chosen) if is_related else is_ahead(head, chosen)
        if is_later:
            chosen = head
    return chosen


def listens_to_neighbours(peer: Standpoint) -> bool:
    """Returns whether a peer takes entries from others than the service."""
    return not peer.is_connected


def is_of_same_or_later_process(head: SignedHead, other: SignedHead) -> bool:
    """Returns whether the signer of `head` is that of `other`, or came after it."""
    return other.signer in head.lineage


def is_ahead(head: SignedHead, other: SignedHead) -> bool:
    """Returns whether `head`, of the same or a later process, is progress after `other`."""
    if head.number > other.number:
        return True
    return head.signer != other.signer and head.has_written and head.digest != other.digest


def ends_at(chain: log.HashChain, head: SignedHead) -> bool:
    """Returns whether a neighbour's entries, which `chain` has accepted, lead to its head."""
    return head.names(chain)


def needs_every_entry(peer: Standpoint) -> bool:
    """Returns whether a peer has to read all entries to account for its training."""
    return peer.has_delta_in_flight


def hash_for_hello(chain: log.HashChain, *, has_skipped: bool) -> str:
    """Returns `Hello.entry_hash`. For an empty one, the service sends its `log.Head`.

    Args:
        chain: The peer's newest entry.
        has_skipped: The peer has skipped entries that may have deltas of its earlier processes.
    """
    if has_skipped or not chain.number:
        return ""
    return chain.digest
