"""Delays the start of a host's term until its peers have reconnected.

A term is the period during which one host process writes the run's log. The host may have been
restored from an old backup or from the state of a peer that was behind, so it waits and then starts
the term from the newest log it has received.

The barrier also prevents a round from being merged with only the first peer to reconnect. After a
take-over, the host accepts no peer until the others have had time to discover it.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from decentra.ids import PeerId
from decentra.protocol import timing
from decentra.protocol.run_state import RunState

NUM_RECENT_COMMITS = 4  # Per fragment. The barrier waits for the senders of these commits.


class TermBarrier:
    """A barrier that waits for the host's storage peer and recent delta senders, with a timeout.

    Args:
        host: The id of the host's storage peer. The timeout starts only when this peer connects,
            because other peers may need it to reach the service, and it can take arbitrarily long
            to load its weights.
    """

    def __init__(self, host: PeerId) -> None:
        self._host = host
        self._deadline = math.inf
        self._awaited: set[PeerId] = set()
        self._arrived: set[PeerId] = set()
        self._changed = asyncio.Event()

    def expect(self, state: RunState) -> None:
        """Selects the peers to wait for, based on the newest run state that the host has."""
        first_recent = state.num_commits - NUM_RECENT_COMMITS * len(state.fragment_states)
        members = [member for member in state.members.values() if member.peer not in state.revoked]
        awaited = {member.peer for member in members if member.contributed > first_recent}
        is_running = bool(state.number) and not state.is_over
        self._awaited = (awaited - {state.host}) | {self._host} if is_running else set()

    def arrive(self, peer: PeerId, now: float) -> None:
        """Records that a peer has reconnected and does not have a newer log."""
        if self._are_all_back() or now >= self._deadline:
            return
        if peer == self._host and peer not in self._arrived:
            self._deadline = now + timing.TERM_WAIT_S
        self._arrived.add(peer)
        self._changed.set()

    def open(self) -> None:
        """Opens the barrier without waiting for the remaining peers."""
        self._awaited = set()
        self._changed.set()

    def postpone(self, now: float) -> None:
        """Restarts the timeout from `now`, unless that would shorten it."""
        self._deadline = max(self._deadline, now + timing.TERM_WAIT_S)

    def _are_all_back(self) -> bool:
        # A backup taken before any peer joined lists no peers, so wait for at least one.
        if self._awaited == {self._host}:
            return self._awaited < self._arrived
        return self._awaited <= self._arrived

    async def wait(self) -> None:
        """Waits until the expected peers have reconnected or the timeout expires."""
        loop = asyncio.get_running_loop()
        while not self._are_all_back() and loop.time() < self._deadline:
            self._changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._deadline):
                    await self._changed.wait()
