"""Gets the status of a run from its host, or from its peers while the host is away."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from decentra.averaging.client import AveragingClient
from decentra.config import Manifest
from decentra.errors import Unreachable
from decentra.monitoring.reader import read_only_client
from decentra.monitoring.status import RunReport, build_status
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.messages import Diagnostics
from decentra.runs.admissions import find_admissions, remember_as_observer

if TYPE_CHECKING:  # hivemind loads slowly, and is not installed on every platform
    from decentra.runs.peer_survey import PeerSurvey


class StatusSource:
    """Fetches the status of one run. Create it with `open_status_source`."""

    def __init__(
        self, invite: Invite, client: AveragingClient, key: Keypair, stack: AsyncExitStack
    ) -> None:
        self._invite = invite
        self._client = client
        self._key = key
        self._stack = stack
        self._manifest: Manifest | None = None
        self._survey: PeerSurvey | None = None

    async def fetch(self, run_dir: Path | None = None) -> RunReport:
        """Returns the run's present state. Its commands name `run_dir`.

        Raises:
            Unreachable: The host does not answer, and no peer answers this user.
        """
        try:
            return await self._ask_host(run_dir)
        except Unreachable as host_error:
            if not find_admissions(self._invite):
                raise
            try:
                return await self._ask_peers(run_dir)
            except (Unreachable, ImportError) as error:
                raise Unreachable(f"{host_error}; {error}") from None

    async def _ask_host(self, run_dir: Path | None) -> RunReport:
        if self._manifest is None:
            self._manifest, _ = await self._client.describe()
        manifest = self._manifest
        status = await self._client.status(manifest)
        peers = status.swarm.peers
        await remember_as_observer(self._invite, manifest, self._client, self._key, peers)
        return build_status(status, run_dir=run_dir)

    async def _ask_peers(self, run_dir: Path | None) -> RunReport:
        from decentra.runs.peer_survey import open_survey

        if self._survey is None:
            opening = open_survey(self._invite, find_admissions(self._invite))
            self._survey = await self._stack.enter_async_context(opening)
        result = await self._survey.ask()
        state = result.status.state
        if not set(state.addresses) <= set(self._client.addresses):  # the host may have moved
            await self._client.follow(state.term, state.addresses)
            with suppress(Unreachable):
                return await self._ask_host(run_dir)
        status = replace(result.status, diagnostics=Diagnostics("rounds wait for the host"))
        return build_status(status, view_of=result.name, run_dir=run_dir)


@asynccontextmanager
async def open_status_source(invite: Invite) -> AsyncIterator[StatusSource]:
    """Yields a source, and closes its connections afterwards."""
    key = Keypair.generate()
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(read_only_client(invite, key))
        yield StatusSource(invite, client, key, stack)
