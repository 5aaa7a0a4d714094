"""The limits that the operator of a relay sets. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

UNLIMITED = 1 << 30
BUFFER_BYTES = 32 << 10  # for each direction of each connection; p2pd's default is 16 MiB


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """The limits of a relay. Peers connect again when it resets a connection.

    Attributes:
        connection_s: A relayed connection is reset after this time.
        connection_bytes: It is also reset after this many bytes in one direction.
        num_reservations: How many the relay gives out within 30 minutes. It cannot tell strangers
            from peers, so strangers can take them all. By default there is no limit.
    """

    connection_s: int = 6 * 3600
    connection_bytes: int = 64 * 10**9
    num_reservations: int = UNLIMITED

    def p2pd_flags(self) -> dict[str, int | str]:
        """Returns p2pd's flags for these limits."""
        return {
            "relayTimeLimit": f"{self.connection_s}s",
            "relayDataLimit": self.connection_bytes,
            "relayMaxReservations": self.num_reservations + 1,  # the start takes one
            # With a limit for the connections to one peer, strangers could use them all up.
            "relayMaxCircuits": UNLIMITED,
            "relayBufferSize": BUFFER_BYTES,
        }
