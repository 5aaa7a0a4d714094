"""Builds the views that peers get of the run. No I/O, no clock, no randomness.

A peer gets one complete `SwarmView` when it connects, and changes from then on.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.membership import Membership
from decentra.protocol.messages import ClockView, PeerView, SwarmView

PEERS_PER_MESSAGE = 128


@dataclass
class ViewFeed:
    """Builds the views of the swarm.

    Attributes:
        membership: The peers.
        clock: The run's progress.
    """

    membership: Membership
    clock: ClockView = field(default_factory=ClockView)
    _sent_clock: ClockView = field(default_factory=ClockView)
    _has_run_changed: bool = False
    _have_shares_changed: bool = False

    def on_entry(self, entry: log.Entry) -> None:
        """Notes what the next change has to carry because of an entry."""
        if isinstance(entry, log.Revocation | log.Stopping | log.Ended | log.Resumed):
            self._has_run_changed = True
        if isinstance(entry, log.Ended):
            # Peers keep their weights if the host lacks the last ones.
            self.membership.announce_host()
        has_fixed_shares = self.membership.state.manifest.placement.has_fixed_shares
        if isinstance(entry, log.Placed) and has_fixed_shares:
            self._have_shares_changed = True

    def complete(self) -> SwarmView:
        """Returns the view with all peers in memory, all revocations and all shares."""
        state = self.membership.state
        records = [record for _, record in sorted(state.roster.peers.items())]
        return replace(
            self._without_peers(),
            peers=tuple(record for record in records if record.newest_process or record.name),
            revoked=tuple(sorted(state.revoked)),
            shares=tuple(state.shares.values()),
        )

    def take_change(self) -> SwarmView | None:
        """Returns what has changed since the last call; None if nothing has."""
        state = self.membership.state
        records = state.roster.peers
        changed = sorted(state.roster.to_announce)
        has_clock_changed = self.clock != self._sent_clock
        if not (changed or has_clock_changed or self._has_run_changed or self._have_shares_changed):
            return None
        change = replace(
            self._without_peers(),
            is_incremental=True,
            peers=tuple(records[peer] for peer in changed if peer in records),
            gone=tuple(peer for peer in changed if peer not in records),
            revoked=tuple(sorted(state.revoked)) if self._has_run_changed else (),
            shares=tuple(state.shares.values()) if self._have_shares_changed else (),
        )
        state.roster.to_announce.clear()
        self._sent_clock = self.clock
        self._has_run_changed = False
        self._have_shares_changed = False
        return change

    def _without_peers(self) -> SwarmView:
        state = self.membership.state
        return SwarmView(
            is_stopping=state.is_stopping,
            is_over=state.is_over,
            reason=state.stop_reason or "",
            host=self.membership.host,
            resumed=state.resumed,
            clock=self.clock,
        )


def merge_views(views: Sequence[SwarmView]) -> SwarmView:
    """Returns one view that has the same effect on a reader as these in order.

    Args:
        views: At least one view, oldest first.
    """
    if len(views) == 1:
        return views[0]
    newest: dict[PeerId, PeerView | None] = {}  # None: the peer is gone
    for view in views:
        if not view.is_incremental:
            newest.clear()
        newest.update({record.peer: record for record in view.peers})
        newest.update(dict.fromkeys(view.gone))
    return replace(
        views[-1],
        peers=tuple(record for record in newest.values() if record is not None),
        gone=tuple(peer for peer, record in newest.items() if record is None),
        is_incremental=all(view.is_incremental for view in views),
        revoked=max((view.revoked for view in views), key=len),  # the list only grows
        shares=next((view.shares for view in reversed(views) if view.shares), ()),
    )


def split_view(view: SwarmView) -> Iterator[SwarmView]:
    """Yields a view in parts, since one with very many peers is too long for a message."""
    yield replace(view, peers=view.peers[:PEERS_PER_MESSAGE])
    for first in range(PEERS_PER_MESSAGE, len(view.peers), PEERS_PER_MESSAGE):
        peers = view.peers[first : first + PEERS_PER_MESSAGE]
        yield replace(view, peers=peers, gone=(), is_incremental=True, shares=())
