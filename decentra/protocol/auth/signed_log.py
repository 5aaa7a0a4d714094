"""Maintains a verified replica of the run log, and synchronises it with other replicas.

The run log is a signed, hash-chained list of updates and membership changes. The service writes it,
and every peer holds a replica. A snapshot is an entry that contains the complete run state, so it
can replace all earlier entries.

To catch up, a replica sends its `position` to any other replica, which replies with
`entries_after(position)`. The first replica passes the reply to `extend`, which applies two rules:

1. Entries that continue the local hash chain are appended.
2. Otherwise, a snapshot and the entries after it are accepted if they reach a later position.

As in Raft, a *term* is the tenure of one host process. Each entry is signed with the service key of
its term. A snapshot includes a certificate for that key, signed by the organiser's run key. The
invite contains the public run key, so it is sufficient to verify any snapshot.

This module performs no I/O.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from decentra.config.rules import Rules
from decentra.config.stages import StageSpec
from decentra.errors import IntegrityError, LogForked, Refused, RejectedPayload
from decentra.ids import RunId, compute_digest
from decentra.protocol import fragment_progress, log
from decentra.protocol.auth.credentials import Certificate, TrustChain, signature_purpose
from decentra.protocol.auth.keys import SIGNATURE_BYTES, Keypair, is_signed
from decentra.protocol.log_encoding import (
    MAX_ENTRY_BYTES,
    HashChain,
    extract_certificate,
    is_snapshot,
    parse_entry,
    parse_link,
    without_signature,
)
from decentra.protocol.messages import LogPosition, Term
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import FragmentStates
from decentra.protocol.serialization import unsupported_format_error
from decentra.protocol.stages import STAGE_KIND

LOG_KIND = "log"
# Entries before the latest snapshot are retained up to these round and size limits. A peer that is
# further behind downloads the full weights instead of replaying updates.
MAX_MISSED_ROUNDS = 128
MAX_MISSED_BYTES = 64 << 20
MAX_BATCH_BYTES = 4 * MAX_ENTRY_BYTES  # Maximum total size of the entries in one message.
# A new snapshot is due when the entries after the latest snapshot reach both this size and twice
# the size of that snapshot.
MIN_BYTES_PER_SNAPSHOT = 64 << 10


@dataclass(frozen=True, slots=True)
class VerifiedEntry:
    """A verified log entry, with its original signed bytes and its log position."""

    signed: bytes
    entry: log.Entry
    position: LogPosition


@dataclass(frozen=True, slots=True)
class Continuation:
    """The received entries that are new to the local replica.

    Attributes:
        entries: The new entries, in order. Empty if no entries are new.
        is_jump: Whether the entries start with a snapshot that does not directly follow the
            receiver's latest entry.
    """

    entries: Sequence[VerifiedEntry] = ()
    is_jump: bool = False


@dataclass(frozen=True, slots=True)
class _Segment:
    """The entries from one snapshot up to the next, with their total size and final round count."""

    entries: Sequence[bytes]
    num_bytes: int
    num_rounds: int


class SignedLog:
    """Stores the recent entries of a run's log and the run state that results from applying them.

    Attributes:
        state: The run state after the latest entry.
        position: The position of the latest entry.
    """

    def __init__(self, rules: Rules, trust: TrustChain) -> None:
        self.state = new_run_state(rules)
        self.position = LogPosition()
        self._trust = trust
        self._earlier = deque[_Segment]()  # Segments before the latest snapshot, oldest first.
        self._tail: list[bytes] = []

    @property
    def tail(self) -> tuple[bytes, ...]:
        """The latest snapshot and all later entries, which suffice to reconstruct the state."""
        return tuple(self._tail)

    @property
    def snapshot_bytes(self) -> int:
        """The size of the latest snapshot in bytes."""
        return len(self._tail[0]) if self._tail else 0

    @property
    def is_snapshot_due(self) -> bool:
        """Whether the service should write a snapshot.

        The threshold limits snapshots to at most a third of the log's size.
        """
        later_bytes = sum(map(len, self._tail[1:]))
        return later_bytes >= max(MIN_BYTES_PER_SNAPSHOT, 2 * self.snapshot_bytes)

    def entries_after(self, position: LogPosition | None) -> list[bytes]:
        """Returns the entries that a replica at `position` needs in order to catch up.

        The result is empty if that replica is up to date or ahead of this replica.

        Args:
            position: The other replica's position. If None, all retained entries are returned.
        """
        is_ahead = position is not None and position > self.position
        if is_ahead or (position is not None and position.digest == self.position.digest):
            return []
        recent = [signed for segment in self._earlier for signed in segment.entries] + self._tail
        if position is None:
            return recent
        num_missed = self.position.number - position.number
        if 0 < num_missed <= len(recent):
            _, previous_hash = parse_link(without_signature(recent[-num_missed]))
            if previous_hash == position.digest:
                return recent[-num_missed:]
        return list(self._tail)

    def extend(self, signed_entries: Sequence[bytes]) -> Continuation:
        """Verifies, appends and returns the new entries. Raises the same exceptions as `verify`."""
        continuation = self.verify(signed_entries)
        for verified in continuation.entries:
            self.append(verified)
        return continuation

    def load(self, signed_entries: Sequence[bytes], name: str) -> Continuation:
        """Like `extend`, for entries that were stored in the file `name`.

        Raises:
            IntegrityError: If the entries are damaged, forged or out of order.
            VersionMismatch: If an entry has a valid signature, but cannot be parsed.
        """
        try:
            return self.extend(signed_entries)
        except RejectedPayload as error:
            raise unsupported_format_error(name, error.detail) from None

    def verify(self, signed_entries: Sequence[bytes]) -> Continuation:
        """Verifies consecutive entries and returns the new entries, without modifying the log.

        Raises:
            LogForked: If an entry conflicts with the local log within the same term.
            IntegrityError: If the entries are forged or out of order.
            RejectedPayload: If an entry is malformed.
        """
        next_link = (self.position.number + 1, self.position.digest)
        snapshot_index = None
        for index, signed in enumerate(signed_entries):
            if parse_link(without_signature(signed)) == next_link:
                return Continuation(self._verify_from(self.position, signed_entries[index:]))
            if is_snapshot(signed):
                snapshot_index = index
        if snapshot_index is None:
            return Continuation()

        entries = self._verify_from(LogPosition(), signed_entries[snapshot_index:])
        for verified in entries:
            position = verified.position
            if position == self.position and position.digest != self.position.digest:
                raise LogForked(
                    f"the host has signed two different entries {position.number} in one term, so "
                    "its peers have conflicting logs. Ask the organiser before you use the model"
                )
        is_later = entries[-1].position > self.position
        return Continuation(entries, is_jump=True) if is_later else Continuation()

    def append(self, verified: VerifiedEntry) -> FragmentStates:
        """Applies a verified entry and returns the new states of the changed parameter groups."""
        if isinstance(verified.entry, log.Snapshot):
            self._close_segment(verified.signed)
        self._tail.append(verified.signed)
        self.position = verified.position
        return self.state.apply(verified.position.number, verified.entry)

    def load_earlier(self, newest_first: Iterable[bytes]) -> None:
        """Loads older entries for serving lagging peers. The log must have only one snapshot."""
        _, expected_hash = parse_link(without_signature(self._tail[0]))
        num_rounds = self.state.num_rounds
        entries = []
        for signed in newest_first:
            encoded = without_signature(signed)
            if compute_digest(encoded) != expected_hash:
                return
            _, expected_hash = parse_link(encoded)
            entries.append(signed)
            if not is_snapshot(signed):
                continue
            self._earlier.appendleft(_Segment(entries[::-1], sum(map(len, entries)), num_rounds))
            if self._exceeds_retention():
                self._earlier.popleft()
                return
            _, _, snapshot = parse_entry(encoded)
            assert isinstance(snapshot, log.Snapshot)
            num_rounds = fragment_progress.num_rounds(snapshot.fragment_states)
            entries = []

    def _close_segment(self, next_snapshot: bytes) -> None:
        _, previous_hash = parse_link(without_signature(next_snapshot))
        self._earlier.append(_Segment(self._tail, sum(map(len, self._tail)), self.state.num_rounds))
        self._tail = []
        if previous_hash != self.position.digest:
            self._earlier.clear()
        while self._earlier and self._exceeds_retention():
            self._earlier.popleft()

    def _exceeds_retention(self) -> bool:
        is_too_old = self._earlier[0].num_rounds + MAX_MISSED_ROUNDS <= self.state.num_rounds
        return is_too_old or sum(segment.num_bytes for segment in self._earlier) > MAX_MISSED_BYTES

    def _verify_from(self, start: LogPosition, entries: Sequence[bytes]) -> list[VerifiedEntry]:
        chain = HashChain(start.number, start.digest)
        term = start.term
        verified = []
        for signed in entries:
            # Check the signature first, because parsing a large entry is expensive.
            self._check_signature(signed, term)
            accepted = chain.accept(without_signature(signed), may_skip=not chain.number)
            if isinstance(accepted.entry, log.Snapshot):
                term = self._get_term(accepted.entry, extract_certificate(signed), after=term)
            if not all(
                is_signed_stage(self._trust, staged) for staged in log.get_stages(accepted.entry)
            ):
                raise IntegrityError(
                    f"entry {accepted.number} has a stage that is not signed with the run key"
                )
            self.state.check(accepted.entry)
            position = LogPosition(term, accepted.number, accepted.digest)
            verified.append(VerifiedEntry(signed, accepted.entry, position))
        return verified

    def _check_signature(self, signed: bytes, term: Term) -> None:
        """Raises IntegrityError unless the entry is signed with the correct service key.

        A snapshot is verified with the key in its certificate. All other entries are verified with
        the key of the current term.
        """
        key = bytes.fromhex(term.service_key)
        if is_snapshot(signed):
            key = self._verify_certificate(extract_certificate(signed)).service_public
        encoded = without_signature(signed)
        purpose = signature_purpose(LOG_KIND, self._trust.run_id)
        if not is_signed(key, purpose, compute_digest(encoded).encode(), signed[:SIGNATURE_BYTES]):
            number, _ = parse_link(encoded)
            raise IntegrityError(f"entry {number} of the log is not signed by the run's service")

    def _get_term(self, snapshot: log.Snapshot, certificate: bytes, after: Term) -> Term:
        is_certified = snapshot.term.host == self._verify_certificate(certificate).host
        if not is_certified or snapshot.certificate != certificate or snapshot.term < after:
            raise IntegrityError("a snapshot has a term that its certificate does not allow")
        return snapshot.term

    def _verify_certificate(self, certificate: bytes) -> Certificate:
        try:
            return self._trust.check_certificate(certificate)
        except Refused as error:
            raise IntegrityError(f"a snapshot does not belong to this run: {error}") from None


def sign_stage(run_key: Keypair, run: RunId, stage: StageSpec) -> log.Staged:
    """Signs a training stage with the run key and returns its log entry.

    A stage is a phase of a run with its own budget, learning rate and dataset. The service sets the
    entry's `start` later. Raises the same exceptions as `StageSpec.encode`.
    """
    plan = stage.encode()
    return log.Staged(plan, run_key.sign(signature_purpose(STAGE_KIND, run), plan))


def is_signed_stage(trust: TrustChain, staged: log.Staged) -> bool:
    """Returns whether the stage entry is signed with this run's key."""
    purpose = signature_purpose(STAGE_KIND, trust.run_id)
    return is_signed(trust.run_public, purpose, staged.plan, staged.signature)


def sign_entries(
    key: Keypair, run: RunId, after: LogPosition, entries: Sequence[log.Entry]
) -> list[bytes]:
    """Chains new entries to the position `after` and returns each prefixed with its signature."""
    chain = HashChain(after.number, after.digest)
    signed_entries = []
    for entry in entries:
        encoded = chain.append(entry)
        signature = key.sign(signature_purpose(LOG_KIND, run), compute_digest(encoded).encode())
        signed_entries.append(signature + encoded)
    return signed_entries
