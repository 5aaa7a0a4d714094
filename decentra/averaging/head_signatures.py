"""Signs the heads of the log at the service, and verifies what peers pass on. No I/O, no clock."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache

from decentra.auth.credentials import TrustChain, certificate_in, purpose_of
from decentra.auth.keys import Keypair, is_signed
from decentra.averaging.frames import verify_entry
from decentra.errors import IntegrityError
from decentra.ids import RunId
from decentra.protocol import log, serialization
from decentra.protocol.bounds import MAX_TIME_S
from decentra.protocol.forks import Fork, ForkKind, kind_of
from decentra.protocol.heads import LogState, SignedHead

NUM_CACHED_HEADS = 64  # most neighbours show the same few heads


@dataclass(frozen=True)
class HeadSigner:
    """Signs the heads of one process of the service.

    Attributes:
        key: The service's key.
        run: The run.
        lineage: See `SignedHead`.
        first_number: The length of the log when the process started.
        wall_s: The Unix time at that moment.
        now: The monotonic time at that moment. Setting the clock later changes no head.
    """

    key: Keypair
    run: RunId
    lineage: tuple[str, ...]
    first_number: int
    wall_s: float
    now: float

    def sign(self, chain: log.HashChain, state: LogState, now: float) -> SignedHead:
        """Returns the head of a log that is on disk, at the monotonic time `now`."""
        head = SignedHead(
            number=chain.number,
            digest=chain.digest,
            state=state.digest(),
            lineage=self.lineage,
            has_written=chain.number > self.first_number,
            started_at_s=_as_unix_time(self.wall_s),
            signed_at_s=_as_unix_time(self.wall_s + now - self.now),
        )
        purpose = purpose_of(SignedHead.TAG, self.run)
        return replace(head, signature=self.key.sign(purpose, serialization.to_bytes(head)))


def _as_unix_time(time_s: float) -> float:
    return round(min(max(0.0, float(time_s)), MAX_TIME_S), 3)


@dataclass(frozen=True)
class LogVerifier:
    """Verifies the service's signatures. Every check raises `IntegrityError` if it fails.

    Attributes:
        run: The run.
        service_public: The public key of its service.
    """

    run: RunId
    service_public: bytes

    @classmethod
    def from_credentials(cls, trust: TrustChain, credentials: bytes) -> LogVerifier:
        """Returns the verifier for the service that has admitted a party.

        Raises:
            Refused: The run key has not signed the certificate in the credentials.
        """
        certificate = trust.check_certificate(certificate_in(credentials))
        return cls(trust.run_id, certificate.service_public)

    def check_entry(self, signed: bytes) -> bytes:
        """Returns a signed entry without its signature."""
        return verify_entry(self.service_public, self.run, signed)

    def check_head(self, head: SignedHead) -> None:
        """Checks the signature of a head."""
        if not _is_signed_head(self, head):
            raise IntegrityError("a head of the log is not signed by the run's averaging service")

    def check_state(self, state: LogState, head: SignedHead) -> None:
        """Checks that a head is signed and names this state."""
        self.check_head(head)
        if state.digest() != head.state:
            raise IntegrityError(f"expected the state after entry {head.number}, got another")

    def check_fork(self, fork: Fork) -> ForkKind:
        """Returns the kind of a fork whose evidence holds."""
        self.check_head(fork.shorter)
        self.check_head(fork.longer)
        for signed in fork.entries:
            self.check_entry(signed)
        kind = kind_of(fork)
        if kind is None:
            raise IntegrityError("expected two logs that contradict each other, got ones that fit")
        return kind


@lru_cache(NUM_CACHED_HEADS)
def _is_signed_head(verifier: LogVerifier, head: SignedHead) -> bool:
    body = serialization.to_bytes(replace(head, signature=b""))
    purpose = purpose_of(SignedHead.TAG, verifier.run)
    return is_signed(verifier.service_public, purpose, body, head.signature)
