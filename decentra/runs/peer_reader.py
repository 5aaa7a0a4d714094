"""Reads a run from its peers while the host is away, as far as the newest signed head."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.errors import ConfigError, DecentraError, Unreachable
from decentra.gossip.log_client import LogClient
from decentra.gossip.messages import FetchRequest
from decentra.ids import PeerId, digest_of
from decentra.monitoring.logs import LogEvents
from decentra.protocol import log
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import Share, SwarmView
from decentra.runs.access import retry
from decentra.runs.admissions import LocalAdmission
from decentra.runs.cache import model_folder
from decentra.runs.peer_survey import PeerSurvey, SurveyResult, open_survey
from decentra.runs.reader import RunReader

RETRY_S = 30.0  # a peer that has just got new entries is still fetching their weights
MAX_ENTRY_SOURCES = 3

T = TypeVar("T")


@dataclass
class _Newest:
    result: SurveyResult


@dataclass(frozen=True)
class PeerReader(RunReader):
    """Reads what peers keep: the newest weights, their last updates, and the small files.

    Attributes:
        survey: Reaches the peers.
        newest: Their latest answer. It is renewed after a failure, since they may have moved on.
    """

    survey: PeerSurvey
    newest: _Newest

    async def status(self) -> tuple[SwarmView, log.RunSummary]:
        return self.newest.result.swarm, self.newest.result.summary

    async def fetch(self, request: FetchRequest, max_bytes: int) -> bytes:
        sources = self.newest.result.sources
        return await self.survey.exchange.fetch(request, max_bytes, sources, is_wary=True)

    async def retry(self, request: Callable[[], Awaitable[T]]) -> T:
        async def attempt() -> T:
            try:
                return await request()
            except Unreachable:
                self.newest.result = await self.survey.ask()
                raise

        return await retry(attempt, RETRY_S, self.events)

    async def signed_entries(self, after: int, limit: int) -> Sequence[bytes]:
        result = self.newest.result
        longest: list[bytes] = []
        for peer in result.sources[:MAX_ENTRY_SOURCES]:
            with suppress(DecentraError):  # the mean of the weights then covers fewer rounds
                longest = max(longest, await self._entries_to_head(peer, after), key=len)
            if len(longest) == result.head.number - after:
                break
        first = result.head.number - len(longest)
        return longest[: max(0, after + limit - first)]

    async def _entries_to_head(self, peer: PeerId, after: int) -> list[bytes]:
        """Returns the entries of a peer that lead to the head, as far back as `after`."""
        client = LogClient(self.survey.exchange)
        head = self.newest.result.head
        # Its copy may begin later, so this searches for the first entry that it has.
        low = after
        high = head.number
        entries: list[bytes] = []
        middle = low
        while low < high:
            batch = await client.read_entries(peer, middle, head.number - middle)
            if len(batch) == head.number - middle:
                entries = batch
                high = middle
            else:
                low = middle + 1
            middle = (low + high) // 2

        expected_hash = str(head.digest)
        for signed in reversed(entries):
            encoded = log.without_signature(signed)
            if digest_of(encoded) != expected_hash:
                return []
            _, expected_hash, _ = log.parse_entry(encoded)
        return entries

    async def save_large_file(self, name: str, path: Path) -> None:
        cached = model_folder(self.manifest.run_id()) / name
        if cached.is_file():
            shutil.copyfile(cached, path)
        elif len(self.manifest.files[name]) == 1:
            await super().save_large_file(name, path)
        else:
            raise _only_at_host(f"the model needs {name}")

    async def shares(self) -> Sequence[Share]:
        raise _only_at_host("--without needs the run's initial weights")

    async def evaluations(self) -> Sequence[PeerEvaluation]:
        return ()


def _only_at_host(need: str) -> ConfigError:
    return ConfigError(f"{need}, which only the host has; pull again when it is back")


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
        reason = (
            f"the host is away, so the model comes from its peers: {result.name} has the log "
            f"up to entry {result.head.number}"
        )
        events.emit("reading-peers", reason=reason)
        yield PeerReader(survey.admission.manifest, events, trust, survey, _Newest(result))
