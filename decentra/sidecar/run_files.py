"""Copies a run's small files, such as the model config, into a peer's state directory.

The copies let `decentra pull` work while the host is offline, and allow failover to a new host.

A machine that trains already has these files in its model cache. However, the sanitiser (which
removes unsafe content from untrusted model files) may have rewritten some of them. Those files no
longer match their digests, and are downloaded again.
"""

import asyncio
from pathlib import Path

from decentra.config import Manifest
from decentra.errors import DecentraError, describe_error
from decentra.hub.auxiliary_files import PART_BYTES, small_files_to_fetch
from decentra.ids import Digest, compute_digest
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE
from decentra.peer.agent import Agent
from decentra.protocol import timing
from decentra.protocol.requests import GetBlob
from decentra.runs.cache import model_folder
from decentra.runs.peer_state import FILES_DIR, LAYOUT_FILE
from decentra.runtime.system import backoff
from decentra.storage.files import Folder, blob_path


async def fetch_run_files(agent: Agent, manifest: Manifest, root: Path) -> None:
    """Waits until the peer has its weights, then fetches the files missing from `root`."""
    while not agent.replica.has_weights:  # noqa: ASYNC110 - loading them from disk sets no signal
        await asyncio.sleep(timing.RETRY_S)
    for pause_s in backoff(timing.RETRY_S, timing.EXPIRY_S):
        try:
            await _fetch_missing(agent, manifest, root)
            return
        except (DecentraError, OSError) as error:
            agent.deps.events.emit("files-late", reason=describe_error(error))
            await asyncio.sleep(pause_s)


async def _fetch_missing(agent: Agent, manifest: Manifest, root: Path) -> None:
    folder = Folder(root / FILES_DIR)
    for digest, local_copy in _files_for_pull(manifest, root).items():
        if blob_path(folder.root, digest).exists():
            continue
        data = await agent.deps.compute(_read_if_intact, local_copy, digest)
        if data is None:
            data = await agent.links.download(GetBlob(digest), PART_BYTES)
        await agent.deps.compute(folder.replace, digest, data)


def _read_if_intact(path: Path, digest: Digest) -> bytes | None:
    try:
        data = path.read_bytes()
    except OSError:
        return None
    return data if compute_digest(data) == digest else None


def _files_for_pull(manifest: Manifest, root: Path) -> dict[Digest, Path]:
    """Maps the digest of each small file that `pull` needs to a possible local copy."""
    cache = model_folder(manifest.run_id())
    files = {manifest.layout_digest: root / LAYOUT_FILE}
    for name in (*small_files_to_fetch(manifest), FROZEN_WEIGHTS_FILE):
        parts = manifest.files.get(name, ())
        if len(parts) == 1:
            files[parts[0]] = cache / name
    return files
