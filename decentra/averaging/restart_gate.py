"""Keeps a restarted service from writing until its peers are back.

The host may have been restored from an older copy of its disk. Peers then have later entries, which
fit only as long as the service has written none of its own.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import NO_PEER
from decentra.protocol.run_state import RunState

# The longest wait. Peers redial a service that was away for seconds at least this often.
MAX_WAIT_S = 12.0
FULL_DISK_WAIT_S = 4 * MAX_WAIT_S
NUM_RECENT_COMMITS = 4  # the senders of this many commits are waited for
MAX_REQUESTS = 3  # a peer that does not hand over its later entries then goes on without them


class RestartGate:
    """Decides when the service may write, and whether lost entries are still welcome.

    Attributes:
        has_diverged: The service has written an entry, or a trainer has settled its deltas by this
            log. Lost entries no longer fit.
    """

    def __init__(self) -> None:
        self.has_diverged = False
        self._opened = asyncio.Event()
        self._deadline = 0.0
        # `NO_PEER` never connects, so with it the gate stays closed until the deadline.
        self._awaited: set[PeerId] = set()
        self._num_requests = Counter[PeerId]()

    @property
    def is_open(self) -> bool:
        return self._opened.is_set()

    def open(self) -> None:
        """Lets the service write."""
        self._opened.set()

    def await_peers(
        self, state: RunState, entries: Sequence[log.NumberedEntry], now: float
    ) -> None:
        """Closes the gate until the peers are back that are likeliest to have later entries.

        Args:
            state: The run after the entries.
            entries: The entries that the service has just read, or got from a peer.
            now: The event loop's time.
        """
        self._num_requests.clear()
        commits = [logged.entry for logged in entries if isinstance(logged.entry, log.Commit)]
        awaited: set[PeerId] = set()
        for commit in commits[-NUM_RECENT_COMMITS:]:
            awaited.update(sender.peer for sender in commit.senders)
        if not awaited:
            # A checkpoint does not name the senders of the commits before it.
            awaited = {NO_PEER} if state.num_commits else set(state.roster.peers)
        if awaited and not state.is_over:
            self._close(awaited, deadline=now + MAX_WAIT_S)
        else:
            self.open()

    def postpone(self, now: float) -> None:
        """Counts the wait from `now` on, because peers could not reach the service until then."""
        self._deadline = max(self._deadline, now + MAX_WAIT_S)

    def await_disk_space(self, now: float) -> None:
        """Closes the gate because lost entries could not be stored. No peer's arrival opens it."""
        self._num_requests.clear()
        self._close({NO_PEER}, deadline=now + FULL_DISK_WAIT_S)

    def should_request_entries(self, peer: PeerId) -> bool:
        """Returns whether to ask a peer for the later entries that it has."""
        return not self.has_diverged and self._num_requests[peer] < MAX_REQUESTS

    def count_request(self, peer: PeerId) -> None:
        """Notes that a peer was asked. While the gate is closed, asking delays nothing."""
        if self.is_open:
            self._num_requests[peer] += 1

    async def arrive(self, peer: PeerId) -> None:
        """Notes that a peer is back, and waits until the gate is open."""
        if self.is_open:
            return
        self._awaited.discard(peer)
        if not self._awaited:
            self.open()
        await self._opened.wait()

    async def open_by_deadline(self) -> None:
        """Waits until the gate is open, and opens it at the deadline, which may move meanwhile."""
        loop = asyncio.get_running_loop()
        while not self.is_open and loop.time() < self._deadline:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._deadline):
                    await self._opened.wait()
        self.open()

    def _close(self, awaited: set[PeerId], deadline: float) -> None:
        self._awaited = awaited
        self._deadline = deadline
        self._opened.clear()
