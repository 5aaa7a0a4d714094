"""Reads a run from its host as an observer. Every file is verified against its digest."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient
from decentra.config import Manifest
from decentra.data.tokens import TOKENIZER_FILE
from decentra.errors import IntegrityError, Refused
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import FetchRequest
from decentra.hf import gate
from decentra.hf.companions import PART_BYTES, check_part, files_to_fetch, small_files_to_fetch
from decentra.ids import Digest, PeerId, short
from decentra.monitoring.logs import LogEvents
from decentra.protocol import names
from decentra.protocol.messages import Role
from decentra.runs.access import HOST, host_exchange, retry
from decentra.storage.personalised import PersonalisedWeights

RETRY_S = 120.0  # for one request to the host

T = TypeVar("T")


@dataclass(frozen=True)
class RunReader:
    """A connection to a run's host, for a program that downloads and does not train.

    Methods raise `Unreachable` if the host does not answer within `RETRY_S`, and
    `IntegrityError` if its answer contradicts the manifest.

    Attributes:
        manifest: The run's manifest.
        client: Calls the averaging service.
        host: Fetches blobs from the host's storage peer.
        events: Logs progress for the user.
        trust: Verifies signatures.
    """

    manifest: Manifest
    client: AveragingClient
    host: Exchange
    events: LogEvents
    trust: TrustChain

    async def retry(self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeats a request until the host answers it."""
        return await retry(request, RETRY_S, self.events)

    async def blob(self, digest: Digest, max_bytes: int = PART_BYTES) -> bytes:
        """Returns a blob that the manifest names."""
        return await self.retry(lambda: self.host.fetch(FetchRequest(digest), max_bytes))

    async def small_file(self, name: str) -> bytes:
        """Returns a file that holds no weights, after it has passed the gate."""
        if len(self.manifest.files[name]) != 1:
            raise IntegrityError(
                f"{name} of run '{self.manifest.name}': expected {PART_BYTES} bytes at most"
            )
        return gate.sanitize(name, await self._file_part(name, 0))

    async def small_files(self) -> dict[str, bytes]:
        """Returns all files of the model that hold no weights, by name."""
        unknown = self.manifest.files.keys() - set(files_to_fetch(self.manifest))
        gate.warn_of_dropped("ignoring files of the run that are not a model's", sorted(unknown))
        files = {}
        for name in small_files_to_fetch(self.manifest):
            files[name] = await self.small_file(name)
        if self.manifest.data.tokenizer is not None:
            tokenizer = await self.blob(self.manifest.data.tokenizer)
            files[TOKENIZER_FILE] = gate.sanitize(TOKENIZER_FILE, tokenizer)
        return files

    async def save_large_file(self, name: str, path: Path) -> None:
        """Downloads a file to `path`. An interrupted download keeps its complete parts."""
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

    async def personalised_weights(self) -> dict[PeerId, PersonalisedWeights]:
        """Returns the validly signed statements of personalised weights, by signer.

        Their names are changed where necessary, so that each is unique and safe as a file name.
        """
        statements = {}
        for signed in await self.retry(lambda: self.host.list_personalised(HOST)):
            try:
                statement, peer = self.trust.verify(PersonalisedWeights, signed, None)
            except Refused:
                continue
            statements[peer] = replace(statement, name=names.clean(statement.name))

        # A host that was restored from an older copy may have given out a name twice.
        num_alike = Counter(names.skeleton(statement.name) for statement in statements.values())
        for peer, statement in statements.items():
            if num_alike[names.skeleton(statement.name)] > 1:
                unique_name = names.clean(statement.name, f"-{short(peer)}")
                statements[peer] = replace(statement, name=unique_name)
        return statements


@asynccontextmanager
async def open_reader(invite: Invite) -> AsyncIterator[RunReader]:
    """Joins a run as an observer, with a temporary key.

    Raises:
        Unreachable: The averaging service does not answer.
        Refused: It does not accept the invite.
    """
    events = LogEvents(run=invite.run_id[:8])
    trust = TrustChain(invite.run_id, invite.run_public)
    client = AveragingClient(invite.services, trust, key=Keypair.generate(), token=invite.token)
    try:
        manifest, _ = await client.describe()
        await client.join(Role.OBSERVER, os.urandom(8).hex(), "pull")
        yield RunReader(manifest, client, host_exchange(client), events, trust)
    finally:
        await client.close()
