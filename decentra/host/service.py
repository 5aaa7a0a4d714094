"""The averaging service of a run directory. Loads no torch and no hivemind, so it listens a second
after it was started.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from decentra.auth.credentials import Certificate, TrustChain, sign_manifest, sign_statement
from decentra.auth.keys import load_or_create_key
from decentra.averaging.server import AveragingServer, ServiceIdentity
from decentra.averaging.service import Service
from decentra.averaging.tls import load_or_create_tls
from decentra.config import Manifest
from decentra.errors import ConfigError, ManifestMismatch
from decentra.ids import digest_of
from decentra.monitoring.progress import ProgressLog
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import run_beside, run_chore
from decentra.runtime.system import Events, Worker, shell
from decentra.storage.files import Folder
from decentra.storage.log_store import LogStore

LOG_FILE = "log.db"


@dataclass
class Running:
    """``pump`` ends only with an error, such as a full disk under the log."""

    service: Service
    server: AveragingServer
    port: int
    pump: asyncio.Task[None]
    progress: ProgressLog


@asynccontextmanager
async def averaging_service(
    run: RunDir, manifest: Manifest, listen: str, events: Events
) -> AsyncIterator[Running]:
    """Raises ManifestMismatch when the manifest was edited since the run began, and what
    ``LogStore`` and ``AveragingServer`` raise.
    """
    check_frozen(run, manifest)
    async with AsyncExitStack() as stack:
        worker = Worker("log")
        stack.callback(worker.close)
        journal = await asyncio.to_thread(LogStore, run.host / LOG_FILE)
        stack.callback(journal.close)
        identity = service_identity(run, manifest)
        host = load_or_create_key(run.host / "identity.key").peer_id
        service = Service(manifest, journal, events, worker, identity.service_key, time.time, host)
        await asyncio.to_thread(service.recover, asyncio.get_running_loop().time())
        progress = ProgressLog(
            service.coordinator.admitted_trainers,
            Folder(run.host),
            events,
            manifest.rounds.heartbeat_s,
        )
        await asyncio.to_thread(progress.load)
        service.held_out = progress.held_out
        server = AveragingServer(identity, service, progress.read)
        port = await server.start(listen)
        stack.push_async_callback(server.close)
        pump = run_beside(stack, service.run())
        run_chore(stack, progress.run(), events)
        yield Running(service, server, port, pump, progress)


def service_identity(run: RunDir, manifest: Manifest) -> ServiceIdentity:
    """Keys, TLS and credentials of the service, made where run.key is. Raises ConfigError."""
    service_key, tls, folder = (
        load_or_create_key(run.host / "service.key"),
        load_or_create_tls(Folder(run.host)),
        Folder(run.host),
    )
    if run.run_key_file.exists():
        key = run.run_key()
        if folder.read("run.public") not in (None, key.public):
            what = (
                f"{run.run_key_file} is not the key this run began with; its invites name another"
            )
            raise ConfigError(f"{what}. Restore it from your backup")
        folder.replace(
            "certificate",
            sign_statement(
                key, manifest.run_id(), Certificate(service_key.public, tls.fingerprint)
            ),
        )
        folder.replace("manifest.signed", sign_manifest(key, manifest))
        folder.replace("run.public", key.public)
    certificate, signed_manifest, run_public = map(
        folder.read, ("certificate", "manifest.signed", "run.public")
    )
    if certificate is None or signed_manifest is None or run_public is None:
        raise ConfigError(
            f"{run.root} has neither run.key nor credentials made with it; start the host once where run.key is"
        )
    return ServiceIdentity(
        TrustChain(manifest.run_id(), run_public), signed_manifest, certificate, service_key, tls
    )


def check_frozen(run: RunDir, manifest: Manifest) -> None:
    """Raises ManifestMismatch when the manifest is not the one of the first start."""
    folder, data = Folder(run.host), manifest.canonical_bytes()
    if (served := folder.read("manifest.json")) is None:
        folder.replace("manifest.json", data)
    elif served != data:
        path = run.root / "manifest.json"
        way = f"put it back: {shell('cp', run.host / 'manifest.json', path)}; or make a new run with 'decentra init'"
        raise ManifestMismatch(
            digest_of(data)[:12],
            digest_of(served)[:12],
            what=f"{path} was changed after the run began ({way}): it",
        )
