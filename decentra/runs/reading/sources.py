"""Chooses where a run is read from: its host, its peers, or a folder.

`status`, `history` and `pull` try the host first. If it is offline, they can query the peers with a
locally saved credential, or read the organiser's run directory. Each source is
wrapped in a `RunReader`.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from decentra.averaging.client import RunStatus
from decentra.errors import DecentraError, Refused, Unreachable
from decentra.protocol.auth.invite import Invite
from decentra.protocol.bounds import MAX_COUNT
from decentra.protocol.run_state import RunState
from decentra.runs import peer_state
from decentra.runs.reading.admissions import LocalAdmission, find_admissions
from decentra.runs.reading.folder_reader import open_peer_folder, open_run_folder
from decentra.runs.reading.reader import History, HostReader, RunReader, open_reader
from decentra.runs.run_dir import LOG_FILE, RunDir
lazy from decentra.runs.reading.peer_reader import PeerReader, open_peer_reader


class HostOrPeers(AsyncExitStack):
    """Provides a reader for an invite, and keeps its connections open until the context exits.

    The methods raise `Unreachable` if neither the host nor any peer responds.

    Args:
        invite: The invite to the run.
        needs_weights: Whether the caller will download weights, which requires a credential.
    """

    def __init__(self, invite: Invite, *, needs_weights: bool = False) -> None:
        super().__init__()
        self._invite = invite
        self._needs_weights = needs_weights
        self._host: HostReader | None = None
        self._peers: PeerReader | None = None
        self._known: RunState | None = None  # the newest state reported by the peers

    async def live_status(self) -> RunStatus:
        """Returns the current status from the host, or from peers if the host is offline."""
        reader = await self.reader()
        return await reader.live_status()

    async def reader(self) -> RunReader:
        """Returns a reader for the host if it is reachable, and otherwise a reader for the peers.

        If the peers report a new address for the host, that address is tried as well.
        """
        try:
            return await self._connect_to_host()
        except Unreachable as host_error:
            admissions = find_admissions(self._invite)
            if not admissions:
                raise
            try:
                peers = await self._connect_to_peers(admissions)
            except (Unreachable, ImportError) as error:
                raise Unreachable(f"{host_error}; {error}") from None

        tried_addresses = {*self._invite.services, *(self._known.addresses if self._known else ())}
        self._known = (await peers.status()).state
        if not tried_addresses.issuperset(self._known.addresses):
            with suppress(Unreachable):
                return await self._connect_to_host()
        return peers

    async def _connect_to_host(self) -> HostReader:
        if self._host is not None:
            if self._known is not None:
                await self._host.client.update_term(self._known.term, self._known.addresses)
            with suppress(Refused):  # a local peer may have used up the invite in the meantime
                await self._host.signed_entries(after=MAX_COUNT, limit=1)  # a liveness check
                return self._host
        reader_context = open_reader(
            self._invite, needs_weights=self._needs_weights, known_state=self._known
        )
        self._host = await self.enter_async_context(reader_context)
        return self._host

    async def _connect_to_peers(self, admissions: Sequence[LocalAdmission]) -> PeerReader:
        if self._peers is None:
            self._peers = await self.enter_async_context(open_peer_reader(self._invite, admissions))
        else:
            await self._peers.refresh()
        return self._peers


async def fetch_history(invite: Invite) -> History:
    """Downloads and verifies a run's history. Only the host can provide it."""
    async with HostOrPeers(invite) as source:
        reader = await source.reader()
        if not isinstance(reader, HostReader):
            raise Unreachable("only the host has the full log; try again when it is online")
        return await reader.history()


@asynccontextmanager
async def open_source(
    source: Invite | Path, *, local_folder: Path | None = None
) -> AsyncIterator[RunReader]:
    """Opens a run for reading.

    Args:
        source: An invite, a peer's state directory, or the run's folder. The run's folder is read
            only if the host does not respond, because the host may have moved to another machine.
        local_folder: The state directory of a peer that has just left the invite's run. It provides
            the host's current address, and weights found there are not downloaded. No other peers
            are queried.

    Raises:
        ConfigError: The folder has no run, or no weights.
        Unreachable: `source` is an invite, and neither the host nor any peer responds.
        IntegrityError: The folder's log has been modified.
    """
    async with AsyncExitStack() as stack:
        reader: RunReader
        if isinstance(source, Invite) and local_folder is not None:
            reader = await _open_host_with_folder(stack, source, local_folder)
        elif isinstance(source, Invite):
            reader = await _open_host_or_peers(stack, source)
        elif (source / peer_state.RUN_KEY_FILE).is_file():
            reader = stack.enter_context(open_peer_folder(source))
        else:
            reader = await _open_host_or_folder(stack, RunDir(source))
        yield reader


async def _open_host_with_folder(stack: AsyncExitStack, invite: Invite, root: Path) -> RunReader:
    local = None
    known_state = None
    with suppress(DecentraError, OSError):  # if the folder is corrupt, download from the host
        local = stack.enter_context(open_peer_folder(root))
        known_state = (await local.status()).state
    reader_context = open_reader(invite, local=local, known_state=known_state, local_folder=root)
    return await stack.enter_async_context(reader_context)


async def _open_host_or_peers(stack: AsyncExitStack, invite: Invite) -> RunReader:
    source = await stack.enter_async_context(HostOrPeers(invite, needs_weights=True))
    reader = await source.reader()
    with suppress(DecentraError):  # invalid peer reports must not break `pull`
        status = await reader.live_status()
        if status.view_of is not None:
            reason = (
                f"the invite's host is offline, so the model comes from peers: {status.view_of} "
                f"has the log up to entry {status.state.number}"
            )
            reader.events.emit("reading-peers", reason=reason)
    return reader


async def _open_host_or_folder(stack: AsyncExitStack, run: RunDir) -> RunReader:
    try:
        return await stack.enter_async_context(open_reader(run.invite()))
    except DecentraError:
        if not (run.host / LOG_FILE).is_file():
            raise
    return stack.enter_context(open_run_folder(run))
