"""The service's log: signs new entries, and verifies those that it reads or is given."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from decentra.auth.keys import Keypair
from decentra.averaging.frames import sign_entry, verify_entry
from decentra.ids import RunId, digest_of
from decentra.protocol import log, serialization
from decentra.protocol.effects import Effect, Write
from decentra.protocol.heads import extend_lineage
from decentra.protocol.roster import PeerRow
from decentra.storage.log_store import LogStore

MAX_MISSED_ENTRIES = 512  # a peer that has missed more fetches whole weights instead
LINEAGE_KEY = "lineage"  # this row holds the newest `SignedHead.lineage`


@dataclass
class LogBatch:
    """Signed entries and serialized rows, to be stored in one transaction."""

    entries: list[bytes] = field(default_factory=list)
    rows: dict[str, bytes] = field(default_factory=dict)


@dataclass
class SignedLog:
    """The hash chain over a `LogStore`. Methods that touch the store block.

    Attributes:
        store: The entries and rows on disk.
        key: The service's key.
        run: The run, which every signature names.
        chain: The newest entry. It is ahead of the store while a batch is being written.
    """

    store: LogStore
    key: Keypair
    run: RunId
    chain: log.HashChain = field(default_factory=log.HashChain)

    def load(self) -> list[log.NumberedEntry]:
        """Returns the stored entries from the newest checkpoint on; none for a new run.

        Raises:
            IntegrityError: The log was edited, or another service signed it.
        """
        first, signed_entries = self.store.newest()
        if not signed_entries:
            return []
        self.chain = log.HashChain(first - 1)
        return _accept_all(self.chain, map(self._verify, signed_entries))

    def sign(self, effects: Iterable[Effect]) -> LogBatch:
        """Appends the entries among the effects to the chain, and returns them for `write`."""
        batch = LogBatch()
        for effect in effects:
            if not isinstance(effect, Write):
                continue
            batch.entries.append(sign_entry(self.key, self.run, self.chain.append(effect.entry)))
            for row in effect.rows:
                batch.rows.update(dict.fromkeys(row.keys, serialization.to_bytes(row)))
        return batch

    def write(self, batch: LogBatch) -> None:
        """Stores a batch durably.

        Raises:
            OSError: The disk is full. Nothing was stored, and the call can be repeated.
        """
        self.store.append(batch.entries, batch.rows)

    def extend(self, signed_entries: Sequence[bytes]) -> list[log.NumberedEntry]:
        """Stores entries that this service signed earlier, and lost with a restored disk.

        Args:
            signed_entries: Consecutive entries from a peer's copy of the log. Those that are here
                already are skipped, since another peer may have sent them first.

        Returns:
            The entries that were new. If an exception is raised, nothing has changed.

        Raises:
            IntegrityError: The entries are forged, or do not continue this log.
            OSError: The disk is full.
        """
        missing = []
        for signed in signed_entries:
            number, _previous, _entry = log.parse_entry(self._verify(signed))
            if number > self.chain.number:
                missing.append(signed)
        chain = replace(self.chain)
        entries = _accept_all(chain, map(log.without_signature, missing))
        if entries:
            self.store.append(missing, first=entries[0].number)
            self.chain = chain
        return entries

    def entries_after(self, number: int, digest: str) -> list[bytes] | None:
        """Returns the signed entries that a peer has missed.

        Args:
            number: The number of the peer's newest entry.
            digest: The hash of that entry.

        Returns:
            None if the peer has to skip to the head instead: it has missed too many, the store
            lacks some, or its newest entry is not in this log.
        """
        num_missed = self.chain.number - number
        if not 0 <= num_missed <= MAX_MISSED_ENTRIES:
            return None
        stored = self.store.read(number - 1, num_missed + 1)
        if len(stored) != num_missed + 1 or digest_of(log.without_signature(stored[0])) != digest:
            return None
        return stored[1:]

    def load_row(self, key: str) -> PeerRow | None:
        """Returns the row of a peer, by one of `PeerRow.keys`."""
        if key == LINEAGE_KEY:
            return None
        data = self.store.peer_row(key)
        return None if data is None else serialization.from_bytes(PeerRow, data)

    def add_process(self, process: str) -> tuple[str, ...]:
        """Stores that a process serves this log from now on, and returns its lineage."""
        earlier = (self.store.peer_row(LINEAGE_KEY) or b"").decode().split()
        lineage = extend_lineage(tuple(earlier), process)
        # With a full disk, peers of this process take the next one's entries only from the host.
        with suppress(OSError):
            self.store.append((), {LINEAGE_KEY: " ".join(lineage).encode()})
        return lineage

    def _verify(self, signed: bytes) -> bytes:
        return verify_entry(self.key.public, self.run, signed)


def _accept_all(chain: log.HashChain, encoded: Iterable[bytes]) -> list[log.NumberedEntry]:
    """Moves a chain over entries, of which the first may be a later checkpoint."""
    return [chain.accept(data, may_skip=index == 0) for index, data in enumerate(encoded)]
