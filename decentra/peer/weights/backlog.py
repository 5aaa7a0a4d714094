"""Queues the weight changes that a peer has received but not yet applied.

Changes come from the run log, the signed history of the run. A change is either an update to add,
or a full set of weights to load. There is one queue per fragment (a group of parameters that is
synchronised as a unit). This module performs no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from decentra.ids import Digest, FragmentId
from decentra.peer.view import RunView
from decentra.storage.replica_state import PendingChange


class Backlog:
    """The pending changes of each fragment, oldest first.

    A change is removed only after it has been applied, so a fragment without pending changes has
    the newest weights.
    """

    def __init__(self, view: RunView) -> None:
        self._view = view
        self._queues: dict[FragmentId, deque[PendingChange]] = {}
        self._unsettled: set[FragmentId] = set()

    def newest_change(self, fragment: FragmentId, update: Digest | None = None) -> PendingChange:
        """Returns the change that leads to a fragment's latest weights.

        The change applies `update` if it is given, and loads the full weights otherwise.
        """
        state = self._view.state
        own_delta = state.newest_delta(self._view.me, fragment)
        return PendingChange(state.fragment_states[fragment], own_delta, update)

    def has(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment has pending changes."""
        return bool(self._queues.get(fragment))

    def of(self, fragment: FragmentId) -> tuple[PendingChange, ...]:
        """Returns a fragment's pending changes."""
        return tuple(self._queues.get(fragment, ()))

    def all(self) -> list[PendingChange]:
        """Returns the pending changes of all fragments."""
        return [change for queue in self._queues.values() for change in queue]

    def next_changes(self) -> list[PendingChange]:
        """Returns the oldest pending change of each fragment."""
        return [queue[0] for queue in self._queues.values() if queue]

    def is_next(self, change: PendingChange) -> bool:
        """Returns whether a change is still the oldest pending one of its fragment."""
        queue = self._queues.get(change.fragment)
        return queue is not None and len(queue) > 0 and queue[0] == change

    def is_unsettled(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment's weights may include updates that the log has dropped."""
        return fragment in self._unsettled

    def append(self, change: PendingChange) -> None:
        """Adds a change after the others of its fragment."""
        self._queues.setdefault(change.fragment, deque()).append(change)

    def skip_to_newest(self, fragment: FragmentId, after: PendingChange | None = None) -> None:
        """Replaces a fragment's pending changes with a download of its latest full weights.

        The latest weights are used because other peers may no longer have older ones.

        Args:
            fragment: The fragment to download.
            after: A pending change to keep and apply first.
        """
        queue = deque([self.newest_change(fragment)])
        if after is not None:
            queue.appendleft(after)
        self._queues[fragment] = queue

    def restart(self, stale_fragments: Iterable[FragmentId]) -> None:
        """Drops all pending changes, and queues a full download of each stale fragment.

        This is needed when the peer receives a snapshot of the log instead of the missed entries.
        """
        self._queues = {}
        self._unsettled = set()
        for fragment in stale_fragments:
            self._unsettled.add(fragment)
            self.skip_to_newest(fragment)

    def complete(self, change: PendingChange) -> None:
        """Removes an applied change, unless it has been replaced in the meantime."""
        if self.is_next(change):
            self._queues[change.fragment].popleft()
            self._unsettled.discard(change.fragment)
