"""Provides read-only access to a run's status, weights and files.

`status`, `history` and `pull` all use a `RunReader`. `HostReader` reads from the host. The
`sources` module selects a different reader when the host is offline. Every file is verified against
its digest.
"""

import math
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from decentra.averaging.client import AveragingClient, RunStatus
from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.errors import DecentraError, IntegrityError, Refused
from decentra.gossip.download import Downloader
from decentra.gossip.service_pipe import ServicePipes
from decentra.hub import sanitiser
from decentra.hub.auxiliary_files import (
    PART_BYTES,
    check_part,
    files_to_fetch,
    small_files_to_fetch,
)
from decentra.ids import Digest
from decentra.protocol import timing
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.messages import PeerView, Role, Share
from decentra.protocol.requests import GetBlob
from decentra.protocol.run_state import RunState
from decentra.runs.access import HOST, host_downloader, retry
from decentra.runs.reading.admissions import find_invited_peers, save_observer_credentials
from decentra.runtime.logs import LogEvents
from decentra.storage.round_history import RoundHistory

# A peer that is saving the model falls back to its local weights after the host has been
# unresponsive for this long.
MAX_SILENCE_S = 12 * timing.CALL_S
ENTRIES_PER_REQUEST = 2000


@dataclass(frozen=True)
class History:
    """The recorded history of a run.

    Attributes:
        manifest: The run's configuration.
        state: The run's state after the last log entry.
        entries: The verified log entries.
        evaluations: The losses reported by the peers.
    """

    manifest: Manifest
    state: RunState
    entries: list[NumberedEntry]
    evaluations: list[PeerEvaluation]


@dataclass(frozen=True)
class RunReader(ABC):
    """A source of a run's log, weights and files.

    Methods raise `Unreachable` if the source cannot provide the data, and `IntegrityError` if the
    data does not match the manifest or the log.

    Attributes:
        manifest: The run's manifest.
        events: The logger for progress messages.
        trust: The chain of trust for verifying signatures.
    """

    manifest: Manifest
    events: LogEvents
    trust: TrustChain

    @abstractmethod
    async def status(self) -> RunStatus:
        """Returns the run's status as of the source's newest weights, without peer counters."""

    @abstractmethod
    async def signed_entries(self, after: int, limit: int) -> Sequence[bytes]:
        """Returns up to `limit` log entries that follow entry number `after`."""

    @abstractmethod
    async def fetch(self, request: GetBlob, max_bytes: int) -> bytes:
        """Returns the weights or the file with the requested digest, in one attempt."""

    @abstractmethod
    async def evaluations(self) -> Sequence[PeerEvaluation] | None:
        """Returns the evaluations of all non-revoked peers, oldest first for each peer.

        Only a host records them, so other sources return None.
        """

    async def live_status(self) -> RunStatus:
        """Like `status`, but includes the peers' self-reported counters if the source has them."""
        return await self.status()

    async def retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Makes a request. Subclasses retry it after transient failures."""
        return await request()

    async def all_entries(self) -> Sequence[NumberedEntry] | None:
        """Returns the host's whole log, or None if the source is a peer."""
        return None

    async def round_history(self) -> RoundHistory | None:
        """Returns the index for rebuilding earlier rounds, or None if the source is a peer."""
        return None

    async def shares(self) -> Sequence[Share]:
        """Returns the expert subsets that are permanently assigned to peers."""
        status = await self.status()
        return status.state.shares()

    async def blob(self, digest: Digest, max_bytes: int = PART_BYTES) -> bytes:
        """Returns a blob referenced by the manifest or by a retained round, with retries."""
        return await self.retry(lambda: self.fetch(GetBlob(digest), max_bytes))

    async def layout(self) -> Layout:
        """Returns the verified layout, which maps tensors to fragments."""
        return unpack_layout(await self.blob(self.manifest.layout_digest), resolve(self.manifest))

    async def old_update(self, digest: Digest, max_bytes: int) -> bytes:
        """Like `blob`, but raises immediately if the source has deleted the update."""
        return await self.fetch(GetBlob(digest), max_bytes)

    async def small_file(self, name: str) -> bytes:
        """Returns a non-weight file, such as the tokenizer, after checking that it is safe."""
        if len(self.manifest.files[name]) != 1:
            raise IntegrityError(
                f"{name} of run '{self.manifest.name}': expected at most {PART_BYTES} bytes"
            )
        return sanitiser.sanitise(name, await self._file_part(name, 0))

    async def small_files(self) -> dict[str, bytes]:
        """Returns all of the model's non-weight files, by name."""
        unknown = self.manifest.files.keys() - set(files_to_fetch(self.manifest))
        sanitiser.warn_dropped(
            "ignoring files of the run that are not model files", sorted(unknown)
        )
        files = {}
        for name in small_files_to_fetch(self.manifest):
            files[name] = await self.small_file(name)
        return files

    async def save_large_file(self, name: str, path: Path) -> None:
        """Downloads a file to `path`. An interrupted download resumes at the last full chunk."""
        num_parts = len(self.manifest.files[name])
        partial_path = path.with_name(f"{path.name}.part")
        with partial_path.open("ab") as file:
            num_done = file.tell() // PART_BYTES
            file.truncate(num_done * PART_BYTES)
            for index in range(num_done, num_parts):
                file.write(await self._file_part(name, index))
                self.events.emit("fetching-model", file=name, part=f"{index + 1} of {num_parts}")
        partial_path.replace(path)

    async def _file_part(self, name: str, index: int) -> bytes:
        data = await self.blob(self.manifest.files[name][index])
        check_part(self.manifest, name, index, data)
        return data


@dataclass(frozen=True)
class HostReader(RunReader):
    """Reads a run from its host. Downloads are retried during an outage.

    Attributes:
        client: The gRPC client for the coordinator on the host.
        downloader: The downloader that fetches blobs through `client`.
        remember: A callback that saves an observer credential and the given peers' addresses. None
            when reading with a peer's credentials.
        local: A source on this machine, which is tried before downloading.
    """

    client: AveragingClient
    downloader: Downloader
    remember: Callable[[Sequence[PeerView]], Awaitable[None]] | None
    local: RunReader | None = None

    async def status(self) -> RunStatus:
        return await self.client.status(self.manifest, with_counters=False)

    async def live_status(self) -> RunStatus:
        """Returns the live status, and saves a credential and peer addresses for host outages."""
        status = await self.client.status(self.manifest)
        if self.remember is not None:
            await self.remember(status.swarm.peers)
        return status

    async def history(self) -> History:
        """Downloads and verifies the full log, which only the host has.

        After failover to a new host, the log starts at a snapshot of the run's state.
        """
        entries = []
        signed_log = SignedLog(resolve(self.manifest), self.trust)
        number = 0
        while batch := await self.signed_entries(number, ENTRIES_PER_REQUEST):
            for signed in batch:
                # Add entries one at a time, because the log may have a gap before a snapshot.
                for verified in signed_log.extend([signed]).entries:
                    position = verified.position
                    entries.append(NumberedEntry(position.number, verified.entry, position.digest))
            if signed_log.position.number <= number:
                raise IntegrityError(f"the host returned no log entries after entry {number}")
            number = signed_log.position.number
        return History(self.manifest, signed_log.state, entries, await self.client.evaluations())

    async def all_entries(self) -> Sequence[NumberedEntry]:
        return (await self.history()).entries

    async def round_history(self) -> RoundHistory:
        rules = resolve(self.manifest).weights
        rounds = RoundHistory(rules)
        for logged in (await self.history()).entries if rules.history_bytes else ():
            rounds.on_entry(logged.number, logged.entry)
        return rounds

    async def evaluations(self) -> Sequence[PeerEvaluation] | None:
        try:
            evaluations = await self.client.evaluations()
        except DecentraError as error:  # invalid peer reports must not break `pull`
            description = "reading the peers' losses, so pull cannot show or check them"
            self.events.emit("operation-failed", what=description, reason=str(error))
            return None
        return evaluations

    async def signed_entries(self, after: int, limit: int) -> Sequence[bytes]:
        return await self.client.log(after, limit)

    async def fetch(self, request: GetBlob, max_bytes: int) -> bytes:
        if self.local is not None:
            with suppress(DecentraError):
                return await self.local.fetch(request, max_bytes)
        return await self.downloader.download(request, max_bytes, [HOST])

    async def old_update(self, digest: Digest, max_bytes: int) -> bytes:
        return await self.blob(digest, max_bytes)  # a host's refusal is not retried

    async def retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        retry_for_s = math.inf if self.local is None else MAX_SILENCE_S
        return await retry(request, retry_for_s, self.events, lambda: self.downloader.total_bytes)


@asynccontextmanager
async def read_only_client(
    invite: Invite, key: Keypair | None = None, credentials: bytes = b""
) -> AsyncIterator[AveragingClient]:
    """Opens a client that authenticates with the invite's token and can read the run.

    The client is not a peer. Given a `key`, it can also join as an observer, or read with the
    `credentials` issued to that key.
    """
    trust = TrustChain(invite.run_id, invite.run_public)
    client = AveragingClient(
        invite.services,
        trust,
        key=key,
        token=invite.token,
        credentials=credentials,
        pipes=ServicePipes(),
    )
    try:
        yield client
    finally:
        await client.close()


@asynccontextmanager
async def open_reader(
    invite: Invite,
    *,
    needs_weights: bool = True,
    local: RunReader | None = None,
    known_state: RunState | None = None,
    local_folder: Path | None = None,
) -> AsyncIterator[HostReader]:
    """Connects to a run's host.

    A peer's credential stays valid after its invite is used up or expires. If the host rejects the
    invite, this function therefore uses the credentials of a local peer that joined with it.

    Args:
        invite: The invite to the run.
        needs_weights: Whether to join as an observer, which is required to download weights.
            Reading the status and the log requires only the invite's token.
        local: A reader for a local copy of the run, which is tried before downloading.
        known_state: A known state of the run, used to find the host's current address and to
            reject hosts that have been replaced.
        local_folder: The state directory of a local peer whose credentials may be used, if known.

    Raises:
        Unreachable: The coordinator is not responding.
        Refused: The coordinator rejects the invite.
    """
    events = LogEvents(run=invite.run_id[:8])
    trust = TrustChain(invite.run_id, invite.run_public)

    async def connect(key: Keypair, credentials: bytes = b"") -> HostReader:
        client = await stack.enter_async_context(read_only_client(invite, key, credentials))
        if known_state is not None:
            await client.update_term(known_state.term, known_state.addresses)
        manifest, _ = await client.describe()
        if needs_weights and not credentials:
            await client.join(Role.OBSERVER, os.urandom(8).hex(), "pull")
        remember = None
        if not credentials:
            remember = partial(save_observer_credentials, invite, manifest, client, key)
        return HostReader(manifest, events, trust, client, host_downloader(client), remember, local)

    async def connect_with_any_key() -> HostReader:
        try:
            return await connect(Keypair.generate())
        except Refused:
            for peer in find_invited_peers(invite, local_folder):
                with suppress(Refused):
                    return await connect(peer.key, peer.credentials)
            raise

    async with AsyncExitStack() as stack:
        yield await connect_with_any_key()
