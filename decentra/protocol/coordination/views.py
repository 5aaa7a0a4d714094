"""Builds the `SwarmView` messages that the host broadcasts to its peers.

A *view* describes the run's status and the state of each peer, such as its liveness, addresses and
statistics. A peer receives one complete view when it connects. After that, it receives incremental
views, which list only the peers that changed. This module performs no I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.messages import ClockView, PeerView, SwarmView
from decentra.protocol.run_state import RunState

PEERS_PER_MESSAGE = 128


@dataclass
class ViewFeed:
    """Builds complete and incremental views, and tracks what has changed since the last one.

    Attributes:
        membership: The run's peers and their liveness.
        clock: The run's progress.
    """

    membership: Membership
    clock: ClockView = field(default_factory=ClockView)
    _sent_progress: ClockView = field(default_factory=ClockView)
    _has_run_changed: bool = False

    def on_entry(self, entry: log.Entry) -> None:
        """Marks the view as changed if a run log entry stops, ends or continues the run."""
        if isinstance(entry, log.Stopping | log.Ended | log.Resumed | log.Staged):
            self._has_run_changed = True

    def complete(self) -> SwarmView:
        """Returns the view with all peers that are present or left recently."""
        records = [record for _, record in sorted(self.membership.peers.items())]
        return replace(make_view(self.membership.state), peers=tuple(records), clock=self.clock)

    def pop_change(self) -> SwarmView | None:
        """Returns an incremental view of the changes since the last call, or None if unchanged."""
        records = self.membership.peers
        changed = sorted(self.membership.to_announce)
        if not changed and not self._has_run_changed and self.clock == self._sent_progress:
            return None
        self.membership.to_announce.clear()
        self._sent_progress = self.clock
        self._has_run_changed = False
        return replace(
            make_view(self.membership.state),
            is_incremental=True,
            peers=tuple(records[peer] for peer in changed if peer in records),
            gone=tuple(peer for peer in changed if peer not in records),
            clock=self.clock,
        )


def make_view(state: RunState) -> SwarmView:
    """Returns the part of a view that is derived from the log. It contains no peers."""
    return SwarmView(
        is_stopping=state.is_stopping,
        is_over=state.is_over,
        reason=state.stop_reason or "",
        host=state.host,
        resumed=state.resumed,
        clock=ClockView(progress=state.progress),
    )


def merge_views(views: Sequence[SwarmView]) -> SwarmView:
    """Merges views into a single view that is equivalent to applying them in order.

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
    )


def split_view(view: SwarmView) -> Iterator[SwarmView]:
    """Splits a view into chunks of `PEERS_PER_MESSAGE` peers, to fit the message size limit."""
    yield replace(view, peers=view.peers[:PEERS_PER_MESSAGE])
    for first in range(PEERS_PER_MESSAGE, len(view.peers), PEERS_PER_MESSAGE):
        peers = view.peers[first : first + PEERS_PER_MESSAGE]
        yield replace(view, peers=peers, gone=(), is_incremental=True)
