"""Signed heads, with which a peer shows others how far the log is. No I/O, clock or keys.

The service signs a head after each batch of entries. `log.Head` cannot be passed on, because it is
made for one receiver and only TLS authenticates it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.ids import Digest, digest_of
from decentra.protocol import log, serialization
from decentra.protocol.bounds import Count, Label, Many, PerFragment, Seconds

MAX_LINEAGE = 16

Lineage = Annotated[tuple[Label, ...], Field(min_length=1, max_length=MAX_LINEAGE)]
Signature = Annotated[bytes, Field(max_length=log.SIGNATURE_BYTES)]


@dataclass(frozen=True, slots=True)
class LogState:
    """The state after an entry, for a party that skips entries. Build it with `log_state_of`.

    Attributes:
        fragment_states: The states of all fragments.
        revoked: The ids of revoked peers and invites.
    """

    fragment_states: PerFragment[log.FragmentState]
    revoked: Many[Label]

    def digest(self) -> Digest:
        """Returns the digest by which a head names this state."""
        return digest_of(serialization.to_bytes(self))


def log_state_of(fragment_states: Iterable[log.FragmentState], revoked: Iterable[str]) -> LogState:
    """Returns the state in the order that gives it the same digest at every party."""
    ordered = sorted(fragment_states, key=lambda state: state.fragment)
    return LogState(tuple(ordered), tuple(sorted(revoked)))


@dataclass(frozen=True, slots=True)
class SignedHead:
    """The statement of one process of the service that its log ends with a certain entry.

    Attributes:
        number: The number of that entry.
        digest: Its hash.
        state: The digest of the `LogState` after it.
        lineage: The latest processes that have served from the host's folder, oldest first. The
            last one is the signer. So the order of two processes is known without a clock, unless
            the later one started from a backup that is older than the earlier one.
        has_written: The signer has written entries. Until then, a host that was restored from a
            backup may still get later entries back from its peers.
        started_at_s: The Unix time at which the signer started. It only describes a fork.
        signed_at_s: The Unix time of this statement, for the same purpose.
        signature: The service's signature over all other fields.
    """

    TAG: ClassVar[str] = "signed-head"

    number: Count
    digest: Digest
    state: Digest
    lineage: Lineage
    has_written: bool = False
    started_at_s: Seconds = 0.0
    signed_at_s: Seconds = 0.0
    signature: Signature = b""

    @property
    def signer(self) -> str:
        """The process of the service that signed this head."""
        return self.lineage[-1]

    def names(self, chain: log.HashChain) -> bool:
        """Returns whether this is the head of the log that ends as `chain` does."""
        return self.number == chain.number and self.digest == chain.digest


def extend_lineage(lineage: tuple[str, ...], process: str) -> tuple[str, ...]:
    """Returns the lineage of a process that starts from a folder with this lineage."""
    return (*lineage, process)[-MAX_LINEAGE:]
