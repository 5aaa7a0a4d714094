"""Keeps the small files of a run at a peer, for `pull` without the host and for a take-over.

The trainer's cache has them only as the sanitiser rewrote them, which no longer fits their digests.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from decentra.config import Manifest
from decentra.errors import DecentraError
from decentra.ids import Digest
from decentra.models.hf.auxiliary_files import PART_BYTES, small_files_to_fetch
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE
from decentra.peer.agent import Agent
from decentra.peer.tasks import describe_error
from decentra.protocol import timing
from decentra.protocol.requests import GetBlob
from decentra.runs.peer_state import FILES_DIR
from decentra.runtime.system import backoff
from decentra.storage.files import Folder, blob_path


async def keep_run_files(agent: Agent, root: Path) -> None:
    """Fetches the files that the peer's folder `root` lacks, once the peer has its weights."""
    while not agent.replica.has_weights:  # noqa: ASYNC110 - loading them from disk sets no signal
        await asyncio.sleep(timing.RETRY_S)
    for pause_s in backoff(timing.RETRY_S, timing.EXPIRY_S):
        try:
            await _fetch_missing(agent, Folder(root / FILES_DIR))
            return
        except (DecentraError, OSError) as error:
            agent.ports.events.emit("files-late", reason=describe_error(error))
            await asyncio.sleep(pause_s)


async def _fetch_missing(agent: Agent, folder: Folder) -> None:
    for digest in _digests_for_pull(agent.manifest):
        if not blob_path(folder.root, digest).exists():
            data = await agent.links.download(GetBlob(digest), PART_BYTES)
            await agent.ports.compute(folder.replace, digest, data)


def _digests_for_pull(manifest: Manifest) -> list[Digest]:
    """Returns the blobs that `pull` needs beside the weights, except for large frozen weights."""
    digests = [manifest.layout_digest]
    for name in (*small_files_to_fetch(manifest), FROZEN_WEIGHTS_FILE):
        parts = manifest.files.get(name, ())
        if len(parts) == 1:
            digests += parts
    return digests
