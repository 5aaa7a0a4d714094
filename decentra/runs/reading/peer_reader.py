"""Reads a run from its peers while the host is offline.

The run's state comes from the peer with the newest run log. Weights are downloaded per fragment.
Peers do not store everything: the initial weights and the loss history are only available from the
host.
"""

import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from decentra.averaging.client import RunStatus
from decentra.errors import ConfigError, Refused, Unreachable
from decentra.gossip.download import Downloader
from decentra.protocol import timing
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.invite import Invite
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.log_encoding import signed_after
from decentra.protocol.messages import Share
from decentra.protocol.requests import GetBlob
from decentra.runs.access import retry
from decentra.runs.cache import model_folder
from decentra.runs.reading.admissions import LocalAdmission
from decentra.runs.reading.peer_survey import PeerSurvey, SurveyResult, open_survey
from decentra.runs.reading.reader import RunReader
from decentra.runtime.logs import LogEvents

RETRY_S = 3 * timing.CALL_S  # a peer with new log entries may still be fetching their weights


@dataclass
class _Newest:
    result: SurveyResult


@dataclass(frozen=True)
class PeerReader(RunReader):
    """Reads the data that peers store: the newest weights, recent updates and config files.

    Attributes:
        survey: The client that queries the peers for the run's state.
        downloader: The downloader that fetches weights and files from the peers.
        newest: The peers' latest responses. They are refreshed after a failed request, because the
            peers may have advanced to a later round.
    """

    survey: PeerSurvey
    downloader: Downloader
    newest: _Newest

    async def refresh(self) -> None:
        """Queries the peers again for their current state."""
        self.newest.result = await self.survey.ask()

    async def status(self) -> RunStatus:
        return self.newest.result.status

    async def fetch(self, request: GetBlob, max_bytes: int) -> bytes:
        return await self.downloader.download(request, max_bytes, self.newest.result.sources)

    async def retry[T](self, request: Callable[[], Awaitable[T]]) -> T:
        async def attempt() -> T:
            try:
                return await request()
            except (Unreachable, Refused) as error:
                await self.refresh()
                raise Unreachable(str(error)) from None

        return await retry(attempt, RETRY_S, self.events)

    async def signed_entries(self, after: int, limit: int) -> Sequence[bytes]:
        return signed_after(self.newest.result.entries, after)[:limit]

    async def save_large_file(self, name: str, path: Path) -> None:
        cached = model_folder(self.manifest.run_id()) / name
        if cached.is_file():
            shutil.copyfile(cached, path)
        elif len(self.manifest.files[name]) == 1:
            await super().save_large_file(name, path)
        else:
            raise _host_only_error(f"the model needs {name}")

    async def shares(self) -> Sequence[Share]:
        raise _host_only_error("--without needs the run's initial weights")

    async def evaluations(self) -> Sequence[PeerEvaluation] | None:
        return None


def _host_only_error(requirement: str) -> ConfigError:
    return ConfigError(
        f"{requirement}, which only the host has; pull again when the host is online"
    )


@asynccontextmanager
async def open_peer_reader(
    invite: Invite, admissions: Sequence[LocalAdmission]
) -> AsyncIterator[PeerReader]:
    """Opens a run through its peers. See `open_survey` for the arguments.

    Raises:
        Unreachable: No peer answers.
    """
    events = LogEvents(run=invite.run_id[:8])
    trust = TrustChain(invite.run_id, invite.run_public)
    async with open_survey(invite, admissions) as survey:
        result = await survey.ask()
        downloader = Downloader(survey.exchange.request)
        manifest = survey.admission.manifest
        yield PeerReader(manifest, events, trust, survey, downloader, _Newest(result))
