"""Waits for a run to end, through restarts and outages of its host.

Only the host, or its directory, can end the wait. Peers do not have the evaluations that decide the
outcome, and cannot always provide the round that `decentra pull` then asks for.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace

from decentra.averaging.client import RunStatus
from decentra.errors import ConfigError, DecentraError, Unreachable
from decentra.monitoring.status import build_status
from decentra.protocol.auth.invite import Invite
from decentra.protocol.coordination.views import make_view
from decentra.protocol.evaluation import PeerEvaluation
from decentra.runs.reading.folder_reader import open_run_folder
from decentra.runs.reading.host_log import read_run_state
from decentra.runs.reading.reader import HostReader
from decentra.runs.reading.sources import HostOrPeers
from decentra.runs.run_dir import RunDir
from decentra.runtime.logs import LogEvents


@dataclass(frozen=True)
class EndedRun:
    """The final status of a run, and all of its evaluations, oldest first for each peer."""

    status: RunStatus
    evaluations: Sequence[PeerEvaluation]


async def wait_for_end(source: Invite | RunDir, interval_s: float, patience_s: float) -> EndedRun:
    """Returns once the run has ended, and logs its warnings in the meantime.

    Args:
        source: An invite, or the run's directory. The directory is read if the host is offline.
        interval_s: The pause between two requests.
        patience_s: How long the host may be unreachable.

    Raises:
        Unreachable: The host has been unreachable for `patience_s`.
        Refused: The host rejects the invite.
    """
    events = LogEvents()
    folder = _FolderPoller(source) if isinstance(source, RunDir) else None
    failed_at_s: float | None = None
    async with _HostPoller(source, events) as host:
        while True:
            try:
                ended = await host.poll()
                failed_at_s = None
            except Unreachable as error:
                ended = None if folder is None else await folder.poll()
                failed_at_s = failed_at_s or time.monotonic()
                if ended is None and time.monotonic() >= failed_at_s + patience_s:
                    raise Unreachable(
                        f"the host has been unreachable for {patience_s:g} s, so the run's outcome "
                        f"is unknown. Start the host, or raise --patience. Details: {error}"
                    ) from None
                if ended is None:
                    events.emit("waiting", reason=f"{error}; trying again")
            if ended is not None:
                return ended
            await asyncio.sleep(interval_s)


class _HostPoller(AsyncExitStack):
    """Asks the host whether the run has ended. It keeps its credential between requests."""

    def __init__(self, source: Invite | RunDir, events: LogEvents) -> None:
        super().__init__()
        self._source = source
        self._events = events
        self._services: tuple[str, ...] = ()
        self._readers: HostOrPeers | None = None

    async def poll(self) -> EndedRun | None:
        reader = await (await self._connect()).reader()
        if not isinstance(reader, HostReader):
            raise Unreachable("the host is offline, although some peers respond")
        status = await reader.live_status()
        if status.state.is_over:
            return EndedRun(status, await reader.client.evaluations())
        self._events.emit("waiting", reason="waiting for the run to end")
        run_dir = self._source.root if isinstance(self._source, RunDir) else None
        for warning in build_status(status, run_dir=run_dir)["warnings"].values():
            self._events.emit("waiting", reason=f"warning: {warning}")
        return None

    async def _connect(self) -> HostOrPeers:
        invite = self._source if isinstance(self._source, Invite) else _get_invite(self._source)
        if self._readers is None or invite.services != self._services:  # the host may change ports
            await self.aclose()
            self._readers = await self.enter_async_context(HostOrPeers(invite))
            self._services = invite.services
        return self._readers


def _get_invite(run: RunDir) -> Invite:
    run.manifest()  # raises if the directory does not hold a run
    try:
        return run.invite()
    except ConfigError as error:  # the host may be starting for the first time
        raise Unreachable(str(error)) from None


@dataclass
class _FolderPoller:
    """Reads the directory of a host that is offline, but only after the host has written to it."""

    run: RunDir
    _modified_ns: int = 0

    async def poll(self) -> EndedRun | None:
        with suppress(DecentraError, OSError):  # the host has not started yet, or is starting
            modified_ns = max(
                (path.stat().st_mtime_ns for path in self.run.host.iterdir()), default=0
            )
            if modified_ns != self._modified_ns:
                ended = await self._read()
                self._modified_ns = modified_ns
                return ended
        return None

    async def _read(self) -> EndedRun | None:
        logged = read_run_state(self.run)
        if not logged.is_over:
            return None
        with open_run_folder(self.run) as reader:
            status = await reader.status()
            if status.state.fragment_states != logged.fragment_states:
                return None  # the host was killed before it had saved the final weights
            evaluations = tuple(await reader.evaluations() or ())
        swarm = replace(make_view(status.state), peers=status.swarm.peers)
        diagnostics = replace(status.diagnostics, evaluations=evaluations)
        return EndedRun(RunStatus(status.manifest, status.state, swarm, diagnostics), evaluations)
