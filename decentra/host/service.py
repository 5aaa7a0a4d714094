"""Starts the averaging service of a run directory.

This module imports neither torch nor hivemind, so the service listens a second after its start.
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
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.runs.run_dir import CERTIFICATE_FILE, LOG_FILE, RUN_PUBLIC_KEY_FILE, RunDir
from decentra.runtime.event_loop import run_in_background, run_optional_task
from decentra.runtime.system import EventSink, Worker, shell_command
from decentra.storage.files import Folder
from decentra.storage.log_store import LogStore

# Files in the host's folder.
IDENTITY_KEY_FILE = "identity.key"
SERVICE_KEY_FILE = "service.key"
MANIFEST_FILE = "manifest.json"
SIGNED_MANIFEST_FILE = "manifest.signed"


@dataclass
class RunningService:
    """An averaging service that listens.

    Attributes:
        service: The coordinator and its log.
        server: The gRPC server in front of it.
        port: Where that listens.
        service_task: The task that runs `service`. It ends only with an error, such as a full disk.
        evaluations: The losses that the peers have reported.
    """

    service: Service
    server: AveragingServer
    port: int
    service_task: asyncio.Task[None]
    evaluations: EvaluationLog


@asynccontextmanager
async def averaging_service(
    run: RunDir,
    manifest: Manifest,
    listen: str,
    events: EventSink,
) -> AsyncIterator[RunningService]:
    """Recovers a run from its log, and serves it until the context ends.

    Args:
        run: The run's directory.
        manifest: Its manifest.
        listen: The host:port to listen on. Port 0 takes any free one.
        events: Gets the service's events.

    Raises:
        ManifestMismatch: The manifest was edited after the run began.
        ConfigError: A key is missing or wrong, or the port is in use.
        IntegrityError: The log is damaged.
    """
    _check_manifest_unchanged(run, manifest)
    async with AsyncExitStack() as stack:
        worker = Worker("log")
        stack.callback(worker.close)
        store = await asyncio.to_thread(LogStore, run.host / LOG_FILE)
        stack.callback(store.close)

        identity = service_identity(run, manifest)
        host_id = load_or_create_key(run.host / IDENTITY_KEY_FILE).peer_id
        service = Service(manifest, store, events, worker, identity.service_key, time.time, host_id)
        await asyncio.to_thread(service.recover, asyncio.get_running_loop().time())

        evaluations = EvaluationLog(service.coordinator, Folder(run.host), events)
        await asyncio.to_thread(evaluations.load)
        service.evaluations = evaluations.newest

        server = AveragingServer(identity, service, evaluations.read)
        port = await server.start(listen)
        stack.push_async_callback(server.close)
        pump = run_in_background(stack, service.run())
        run_optional_task(stack, evaluations.run(), events)
        yield RunningService(
            service=service,
            server=server,
            port=port,
            service_task=pump,
            evaluations=evaluations,
        )


def service_identity(run: RunDir, manifest: Manifest) -> ServiceIdentity:
    """Returns the service's keys and credentials.

    If the run key is present, the credentials are signed anew and saved. Later starts can use the
    saved ones, so the run key need not stay on the host.

    Raises:
        ConfigError: The run key is the wrong one, or neither it nor saved credentials are there.
    """
    service_key = load_or_create_key(run.host / SERVICE_KEY_FILE)
    folder = Folder(run.host)
    tls = load_or_create_tls(folder)
    if run.run_key_file.exists():
        _sign_credentials(run, manifest, Certificate(service_key.public, tls.fingerprint))

    certificate = folder.read(CERTIFICATE_FILE)
    signed_manifest = folder.read(SIGNED_MANIFEST_FILE)
    run_public = folder.read(RUN_PUBLIC_KEY_FILE)
    if certificate is None or signed_manifest is None or run_public is None:
        raise ConfigError(
            f"{run.root} has neither run.key nor credentials made with it; "
            "start the host once where run.key is"
        )
    chain = TrustChain(manifest.run_id(), run_public)
    return ServiceIdentity(chain, signed_manifest, certificate, service_key, tls)


def _sign_credentials(run: RunDir, manifest: Manifest, certificate: Certificate) -> None:
    folder = Folder(run.host)
    run_key = run.run_key()
    if folder.read(RUN_PUBLIC_KEY_FILE) not in (None, run_key.public):
        raise ConfigError(
            f"{run.run_key_file} is not the key this run began with; its invites name another. "
            "Restore it from your backup"
        )
    folder.replace(CERTIFICATE_FILE, sign_statement(run_key, manifest.run_id(), certificate))
    folder.replace(SIGNED_MANIFEST_FILE, sign_manifest(run_key, manifest))
    folder.replace(RUN_PUBLIC_KEY_FILE, run_key.public)


def _check_manifest_unchanged(run: RunDir, manifest: Manifest) -> None:
    """Saves a copy of the manifest at the first start, and compares with it at later ones."""
    folder = Folder(run.host)
    current = manifest.canonical_bytes()
    original = folder.read(MANIFEST_FILE)
    if original is None:
        folder.replace(MANIFEST_FILE, current)
    elif original != current:
        path = run.root / MANIFEST_FILE
        restore_command = shell_command("cp", run.host / MANIFEST_FILE, path)
        advice = f"put it back: {restore_command}; or make a new run with 'decentra init'"
        raise ManifestMismatch(
            digest_of(current)[:12],
            digest_of(original)[:12],
            what=f"{path} was changed after the run began ({advice}): it",
        )
