"""Looks for signed logs that contradict this peer's, and keeps the evidence."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from decentra.averaging.head_signatures import LogVerifier
from decentra.ids import Digest, digest_of
from decentra.peer.ports import Ports
from decentra.peer.tasks import report_failure
from decentra.protocol.forks import MAX_LINKING_ENTRIES, Fork, ForkKind, describe_forks, kind_of
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import NO_DIGEST
from decentra.storage.fork_evidence import FORK_FILES, read_forks, write_fork

MAX_SHARED_BYTES = 512 << 10  # for the entries in evidence that is passed on

# Takes the number of an entry and a limit, and returns the signed entries after it.
EntryReader = Callable[[int, int], Awaitable[Sequence[bytes]]]


class ForkWatch:
    """The evidence that this peer has: the latest fork of each kind."""

    def __init__(self, verifier: LogVerifier, ports: Ports) -> None:
        self._verifier = verifier
        self._ports = ports
        self._forks: dict[ForkKind, Fork] = {}
        self._unsaved: set[ForkKind] = set()

    def to_share(self) -> tuple[Fork, ...]:
        """Returns the evidence that fits into an answer. Others have to find the rest."""
        forks = self._forks.values()
        return tuple(fork for fork in forks if sum(map(len, fork.entries)) <= MAX_SHARED_BYTES)

    def describe(self) -> str:
        """Returns a warning for people, or "" without evidence."""
        return describe_forks(self._forks.values())

    def digest(self) -> Digest:
        """Returns a digest that is equal at two peers if neither has evidence for the other."""
        if not self._forks:
            return NO_DIGEST
        keys = sorted(f"{kind} {fork.started_at_s}" for kind, fork in self._forks.items())
        return digest_of(" ".join(keys).encode())

    async def load(self) -> None:
        """Reads the evidence that earlier processes have kept."""
        ports = self._ports
        self._forks = await ports.compute(read_forks, ports.disk, self._verifier.check_fork)

    async def compare(self, shorter: SignedHead, longer: SignedHead, read: EntryReader) -> bool:
        """Keeps evidence if two verified heads belong to logs that contradict each other.

        Args:
            shorter: One head.
            longer: The other, with the same or a higher number.
            read: Reads the log of `longer`.

        Returns:
            Whether that log had the entry that decides the question.

        Raises:
            IntegrityError: `read` gave a forged entry.
        """
        distance = longer.number - shorter.number
        entries = await read(shorter.number, 1) if distance else ()
        if kind_of(Fork(shorter, longer, tuple(entries))) is None:
            return bool(entries) or not distance
        if shorter.signer == longer.signer and 1 < distance <= MAX_LINKING_ENTRIES:
            entries = await read(shorter.number, distance)
        await self.keep(Fork(shorter, longer, tuple(entries)))
        return True

    async def keep(self, fork: Fork) -> None:
        """Keeps evidence unless it has some as recent. Raises `IntegrityError` if it is false."""
        kind = self._verifier.check_fork(fork)
        known = self._forks.get(kind)
        if known is not None and known.started_at_s >= fork.started_at_s:
            return
        self._forks[kind] = fork
        self._unsaved.add(kind)
        path = f"{self._ports.disk.root}/{FORK_FILES[kind]}"
        reason = f"{describe_forks([fork])} The evidence is in {path}"
        self._ports.events.emit("log-forked", kind=str(kind), reason=reason)
        await self.save()

    async def save(self) -> None:
        """Writes the evidence that is not on disk yet. After a failure, call it again later."""
        for kind in sorted(self._unsaved):
            self._unsaved.discard(kind)
            try:
                await self._ports.compute(write_fork, self._ports.disk, kind, self._forks[kind])
            except OSError as error:
                self._unsaved.add(kind)
                report_failure(self._ports.events, "saving the evidence of a fork", error)
