"""Fetches a run for training into a folder: its rules, tokenizer and pretrained model. The
network's side: no process that trains imports this.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from filelock import FileLock, Timeout

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient
from decentra.config import Manifest, RunKind
from decentra.data.tokens import TOKENIZER_FILE
from decentra.doctor.forecast import FLOAT_BYTES
from decentra.doctor.machine import check_room
from decentra.errors import ConfigError, IntegrityError, Refused
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import Get
from decentra.hf import gate
from decentra.hf.companions import PART_BYTES, check_part, files_to_fetch, small_files_to_fetch
from decentra.hf.files import INDEX
from decentra.ids import Digest, PeerId, short
from decentra.monitoring.logs import LogEvents
from decentra.protocol import names
from decentra.protocol.messages import Role
from decentra.runs.access import HOST, files_of_host, patiently
from decentra.runs.cache import MODEL_MANIFEST, fetched_model, missing_files, model_folder
from decentra.storage.files import Folder
from decentra.storage.personalised import PersonalisedWeights

PATIENCE_S = 120.0
FETCH_S = 6 * 3600.0  # longest that another peer of this machine may take to fetch the same model


@dataclass(frozen=True)
class Reader:
    """A run as seen by a program that fetches from its host and takes no part."""

    manifest: Manifest
    client: AveragingClient
    host: Exchange
    events: LogEvents
    trust: TrustChain

    async def file(self, digest: Digest) -> bytes:
        """One that the manifest names."""
        return await patiently(
            lambda: self.host.fetch(Get(digest), PART_BYTES), PATIENCE_S, self.events
        )

    async def part(self, name: str, index: int) -> bytes:
        """Returns a part of a file. Raises IntegrityError if it is not of the announced size."""
        data = await self.file(self.manifest.files[name][index])
        check_part(self.manifest, name, index, data)
        return data

    async def save(self, name: str, path: Path) -> None:
        """A large one, a part at a time. Whole parts that came before an interruption are kept.
        Raises Unreachable, IntegrityError, OSError.
        """
        parts, begun = self.manifest.files[name], path.with_name(f"{path.name}.part")
        with begun.open("ab") as file:
            num_done = file.tell() // PART_BYTES
            file.truncate(num_done * PART_BYTES)
            for index in range(num_done, len(parts)):
                file.write(await self.part(name, index))
                self.events.emit("fetching-model", file=name, part=f"{index + 1} of {len(parts)}")
        begun.replace(path)

    async def versions(self) -> dict[PeerId, PersonalisedWeights]:
        """Peers' versions by their signers. Each has a name of its own that can name a file."""
        listed = await patiently(lambda: self.host.list_versions(HOST), PATIENCE_S, self.events)
        versions = {}
        for signed in listed:
            with suppress(Refused):
                version, peer = self.trust.open(PersonalisedWeights, signed, None)
                versions[peer] = replace(version, name=names.clean(version.name))
        # a host that was restored from an older copy can have given a name twice
        num_alike = Counter(names.skeleton(version.name) for version in versions.values())
        for peer, version in versions.items():
            if num_alike[names.skeleton(version.name)] > 1:
                versions[peer] = replace(version, name=names.clean(version.name, f"-{short(peer)}"))
        return versions

    async def small_file(self, name: str) -> bytes:
        """Returns a file that is not weights, after the gate. Raises Unreachable, IntegrityError."""
        if len(self.manifest.files[name]) != 1:
            raise IntegrityError(
                f"{name} of run '{self.manifest.name}': expected {PART_BYTES} bytes at most"
            )
        return gate.admit(name, await self.part(name, 0))

    async def small_files(self) -> dict[str, bytes]:
        """Returns the files beside the model's weights, by name. Raises as `small_file`."""
        unknown = sorted(self.manifest.files.keys() - set(files_to_fetch(self.manifest)))
        gate.warn_of_dropped("ignoring files of the run that are not a model's", unknown)
        files = {name: await self.small_file(name) for name in small_files_to_fetch(self.manifest)}
        digest = self.manifest.data.tokenizer
        if digest is not None:
            files[TOKENIZER_FILE] = gate.admit(TOKENIZER_FILE, await self.file(digest))
        return files


@asynccontextmanager
async def reading(invite: Invite) -> AsyncIterator[Reader]:
    events, key = LogEvents(run=invite.run_id[:8]), Keypair.generate()
    trust = TrustChain(invite.run_id, invite.run_public)
    client = AveragingClient(invite.services, trust, key=key, token=invite.token)
    try:
        manifest, _ = await client.describe()
        await client.join(Role.OBSERVER, os.urandom(8).hex(), "pull")
        yield Reader(manifest, client, files_of_host(client), events, trust)
    finally:
        await client.close()


async def fetch_model(
    invite: Invite, patience_s: float = 0.0, *, with_weights: bool = False
) -> Path:
    """The run's manifest, tokenizer and configuration, in a folder that all peers on this machine
    share. Raises ConfigError, Unreachable.

    ``with_weights``: also those of its pretrained model that the host has.
    """
    return await patiently(
        lambda: _fetch_model(invite, with_weights), patience_s, LogEvents(run=invite.run_id[:8])
    )


async def bring_files(invite: Invite, line: int, patience_s: float) -> None:
    """As ``fetch_model``; then tells the loop that waits for it. ``line``: descriptor of the socket
    to the loop.
    """
    await fetch_model(invite, patience_s)
    manifest = fetched_model(invite.run_id)
    if manifest is not None and manifest.kind is RunKind.PRETRAIN:  # a few buffers at most
        await fetch_model(invite, patience_s, with_weights=True)
    with socket.socket(fileno=os.dup(line)) as loop:
        loop.sendall(json.dumps({"files": True}).encode() + b"\n")


@asynccontextmanager
async def _locked(path: Path) -> AsyncIterator[None]:
    """One process at a time. Raises ConfigError when another one takes too long."""
    lock, deadline = FileLock(path), time.monotonic() + FETCH_S
    while True:
        try:
            lock.acquire(blocking=False)
            break
        except Timeout:
            if time.monotonic() > deadline:
                raise ConfigError(
                    f"another process has been fetching this model for hours: end it, or delete {path}"
                ) from None
            await asyncio.sleep(0.2)
    try:
        yield
    finally:
        lock.release()


async def _fetch_model(invite: Invite, with_weights: bool) -> Path:
    folder = model_folder(invite.run_id)
    folder.mkdir(parents=True, exist_ok=True)
    async with _locked(folder.with_suffix(".lock")):
        manifest = fetched_model(invite.run_id)
        if manifest is None or (with_weights and missing_files(manifest, folder)):
            async with reading(invite) as run:
                await _fetch_files(run, folder, with_weights)
    return folder


async def _fetch_files(run: Reader, folder: Path, with_weights: bool) -> None:
    manifest = run.manifest
    missing = missing_files(manifest, folder)
    num_bytes = sum(manifest.file_sizes.get(name, 0) for name in missing)
    check_room(manifest, folder, num_bytes, FLOAT_BYTES * manifest.model.size.logged_dense)
    gate.write(folder, await run.small_files())
    Folder(folder.parent).replace(MODEL_MANIFEST, manifest.canonical_bytes())
    if not with_weights:
        return
    if INDEX in missing:
        Folder(folder).replace(INDEX, await run.small_file(INDEX))
    for name in missing_files(manifest, folder):
        await run.save(name, folder / name)
