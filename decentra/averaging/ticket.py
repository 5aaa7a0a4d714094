"""Tickets, by which the service's port tells invited callers from strangers before any handshake.

A ticket is the server name in the TLS ClientHello: a random number and its MAC under the run's
public key. Every invite has that key, and the service shows it to no stranger. A ticket grants
nothing but a place in a budget that strangers cannot fill; credentials are still checked.
"""

from __future__ import annotations

import hmac
import os
import re

from decentra.averaging.tls import TLS_NAME

NONCE_BYTES = 8
MAC_BYTES = 12
MAX_USED_TICKETS = 1 << 14

_TICKET = re.compile(rb"([0-9a-f]{%d})([0-9a-f]{%d})" % (2 * NONCE_BYTES, 2 * MAC_BYTES))
_TICKET_CHARS = 2 * (NONCE_BYTES + MAC_BYTES)


def new_ticket(run_public: bytes) -> str:
    """Returns a server name that is valid for one connection."""
    nonce = os.urandom(NONCE_BYTES).hex().encode()
    return f"{nonce.decode()}{_mac(run_public, nonce).decode()}.{TLS_NAME}"


class TicketChecker:
    """Accepts each ticket once, since it travels unencrypted and could be copied."""

    def __init__(self, run_public: bytes) -> None:
        self._run_public = run_public
        self._used: dict[bytes, None] = {}  # oldest first

    def has_ticket(self, client_hello: bytes) -> bool:
        """Returns whether the first bytes of a connection have a valid, unused ticket."""
        before_name = client_hello.partition(f".{TLS_NAME}".encode())[0]
        ticket = _TICKET.fullmatch(before_name[-_TICKET_CHARS:])
        if ticket is None:
            return False
        nonce, mac = ticket.groups()
        if nonce in self._used or not hmac.compare_digest(mac, _mac(self._run_public, nonce)):
            return False
        self._used[nonce] = None
        if len(self._used) > MAX_USED_TICKETS:
            del self._used[next(iter(self._used))]
        return True


def _mac(run_public: bytes, nonce: bytes) -> bytes:
    return hmac.digest(run_public, b"ticket/" + nonce, "sha256")[:MAC_BYTES].hex().encode()
