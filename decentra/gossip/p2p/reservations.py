"""Renews a peer's reservations at its relays, and learns from them whether it has an open port."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from decentra.errors import Unreachable
from decentra.gossip.p2p.address import Address
from decentra.gossip.p2p.daemon import Daemon
from decentra.gossip.p2p.dialer import BackingOff, Dialer
from decentra.gossip.p2p.relay import reserve
from decentra.protocol import timing
from decentra.runtime.system import EventSink

# A reservation ends unnoticed if the connection to the relay breaks and p2pd makes a new one.
# Renewing it often also keeps that connection in the router's table.
RENEW_S = timing.GOSSIP_S
RETRY_S = RENEW_S / 5
REPORT_EVERY_S = 6 * RENEW_S
FIRST_PATIENCE_S = 4 * RETRY_S  # with p2pd's backoff; after this, a new p2pd is quicker


class Reservations:
    """The reservations of one peer, over all its p2pd processes.

    Attributes:
        relays: Where the peer wants a reservation.
        is_hidden: Whether it has relays, and none of them has found a port of it open.
    """

    def __init__(self, relays: Sequence[Address], events: EventSink) -> None:
        self.relays = tuple(relays)
        self.is_hidden = bool(relays)
        self._events = events
        self._held: set[Address] = set()
        self._reported_at_s: dict[Address, float] = {}
        self._backing_off_since_s: dict[Address, float] = {}
        self._patience_s = FIRST_PATIENCE_S

    @property
    def pause_s(self) -> float:
        """The time until the next call of `renew`."""
        if len(self._held) < len(self.relays):
            return RETRY_S
        return RENEW_S

    @property
    def needs_new_daemon(self) -> bool:
        """Whether a relay is back, but p2pd keeps backing off from it."""
        now_s = time.monotonic()
        return any(
            now_s > since_s + self._patience_s for since_s in self._backing_off_since_s.values()
        )

    def forget(self) -> None:
        """Drops what was known about the p2pd that has just ended."""
        if self.needs_new_daemon:
            self._patience_s *= 2  # restarts do not help if another program has the relay's port
        self._held.clear()
        self._backing_off_since_s.clear()

    async def renew(self, daemon: Daemon, dialer: Dialer, timeout_s: float) -> None:
        """Takes or renews all reservations. A failure is reported as an event."""
        renewals = [self._renew_at(relay, daemon, dialer, timeout_s) for relay in self.relays]
        await asyncio.gather(*renewals)

    async def _renew_at(
        self, relay: Address, daemon: Daemon, dialer: Dialer, timeout_s: float
    ) -> None:
        assert relay.peer is not None
        try:
            await dialer.connect_to_relay(relay, timeout_s)
            await reserve(daemon, relay.peer, timeout_s)
        except Unreachable as error:
            self._on_failure(relay, error)
            return
        self._backing_off_since_s.pop(relay, None)
        if relay in self._held:
            return

        self._held.add(relay)
        self._patience_s = FIRST_PATIENCE_S
        self._reported_at_s.pop(relay, None)
        if await dialer.is_reached_by(relay.peer, timeout_s):
            self.is_hidden = False
        reason = f"others reach this machine through the relay {relay.dial}"
        if not self.is_hidden:
            reason = f"others reach this machine directly; the relay {relay.dial} is the fallback"
        self._events.emit("relay-attached", reason=reason, is_hidden=self.is_hidden)

    def _on_failure(self, relay: Address, error: Unreachable) -> None:
        now_s = time.monotonic()
        self._held.discard(relay)
        if isinstance(error, BackingOff):
            self._backing_off_since_s.setdefault(relay, now_s)
        else:
            self._backing_off_since_s.pop(relay, None)

        reported_at_s = self._reported_at_s.get(relay)
        if reported_at_s is not None and now_s < reported_at_s + REPORT_EVERY_S:
            return
        self._reported_at_s[relay] = now_s
        reason = (
            f"the relay {relay.dial} gives this machine no reservation ({error}); trying again. "
            "Does 'decentra bootstrap' run there, with this address and an open port?"
        )
        self._events.emit("relay-waiting", reason=reason)
