"""Starts the averaging service from the files in a run directory.

This module imports neither torch nor hivemind, so the service is listening about a second after the
process starts.

Terms:
- run key: the organiser's private key, which signs the manifest and the service's certificate.
- generation: a number in that certificate. It increases with each failover to a new host (a
  take-over). Peers follow the highest term, and terms are ordered by generation first.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from decentra.averaging.server import AveragingServer, ServiceIdentity
from decentra.averaging.service import Service
from decentra.averaging.tls import load_or_create_tls
from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.errors import ConfigError, ManifestMismatch, Refused
from decentra.host.expected_peers import count_expected
from decentra.ids import compute_digest
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.protocol.auth.credentials import (
    Certificate,
    TrustChain,
    sign_manifest,
    sign_statement,
)
from decentra.protocol.auth.keys import load_or_create_key
from decentra.runs.peer_state import BLOBS_DIR, check_state_dir
from decentra.runs.run_dir import CERTIFICATE_FILE, LOG_FILE, RUN_PUBLIC_KEY_FILE, RunDir
from decentra.runtime.event_loop import run_in_background, run_optional_task
from decentra.runtime.system import EventSink, Worker, shell_command
from decentra.storage.files import BlobStore, Folder
from decentra.storage.log_store import LogStore

# Files in the host's directory.
IDENTITY_KEY_FILE = "identity.key"
SERVICE_KEY_FILE = "service.key"
MANIFEST_FILE = "manifest.json"
SIGNED_MANIFEST_FILE = "manifest.signed"

# The initial generation is this constant minus the Unix time in seconds, so it is lower for a host
# that starts later (see `_current_generation`). After a take-over, the generation is at least the
# Unix time in milliseconds, which is higher than any initial generation.
MAX_FIRST_GENERATION = 1 << 33


@dataclass
class RunningService:
    """A running averaging service and its gRPC server.

    Attributes:
        manifest: The run's configuration.
        service: The service's logic and its log, without the transport layer.
        server: The gRPC server that exposes `service`.
        port: The port that the server listens on.
        service_task: The task that runs `service`. It exits only on an error, or when a newer host
            process has replaced this one.
        evaluations: The losses that the peers have reported.
    """

    manifest: Manifest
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
    """Restores the run's state from its log, and runs the service until the context exits.

    Args:
        run: The run's directory.
        manifest: The run's configuration.
        listen: The host:port to listen on. Port 0 selects a free port.
        events: Receives the service's events.

    Raises:
        ManifestMismatch: The manifest was edited after the run began.
        ConfigError: A key is missing or wrong, or the port is in use.
        IntegrityError: The log is damaged.
        VersionMismatch: A newer release has written to the run's directory.
        Superseded: Another host has taken over the run.
    """
    await asyncio.to_thread(check_state_dir, run.host)
    _check_manifest_unchanged(run, manifest)
    async with AsyncExitStack() as stack:
        worker = Worker("log")
        stack.callback(worker.close)
        store = await asyncio.to_thread(LogStore, run.host / LOG_FILE)
        stack.callback(store.close)

        identity = service_identity(run, manifest)
        host_id = load_or_create_key(run.host / IDENTITY_KEY_FILE).peer_id
        service = Service(
            rules=resolve(manifest),
            trust=identity.chain,
            certificate=identity.signed_certificate,
            key=identity.service_key,
            store=store,
            blobs=BlobStore(run.host / BLOBS_DIR, read_only_folders=(run.initial_checkpoint,)),
            events=events,
            compute=worker,
            wall_clock=time.time,
            host=host_id,
            host_peer=asyncio.get_running_loop().create_future(),
        )
        identity.check()
        await asyncio.to_thread(service.recover, asyncio.get_running_loop().time())
        coordinator = service.coordinator
        num_invited = count_expected(run, coordinator.state, time.time())
        coordinator.progress_tracker.num_invited = num_invited

        evaluations = EvaluationLog(service.coordinator, Folder(run.host), events)
        await asyncio.to_thread(evaluations.load)

        server = AveragingServer(identity, service, evaluations)
        port = await server.start(listen)
        stack.push_async_callback(server.close)
        pump = run_in_background(stack, service.run())
        run_optional_task(stack, evaluations.run(), events)
        yield RunningService(
            manifest=manifest,
            service=service,
            server=server,
            port=port,
            service_task=pump,
            evaluations=evaluations,
        )


def service_identity(
    run: RunDir, manifest: Manifest, generation: int | None = None
) -> ServiceIdentity:
    """Returns the service's keys and credentials.

    If the run key is present, the credentials are re-signed and saved. Later starts can use the
    saved credentials, so the run key does not have to stay on the host.

    Args:
        run: The run's directory.
        manifest: The run's configuration.
        generation: The new generation, in a take-over. By default, the host keeps its current
            generation.

    Raises:
        ConfigError: The run key is wrong, or neither the run key nor saved credentials exist.
    """
    service_key = load_or_create_key(run.host / SERVICE_KEY_FILE)
    folder = Folder(run.host)
    tls = load_or_create_tls(folder)
    if run.run_key_file.exists():
        if generation is None:
            generation = _current_generation(run, manifest)
        _sign_credentials(
            run, manifest, Certificate(service_key.public, tls.fingerprint, generation)
        )

    certificate = folder.read(CERTIFICATE_FILE)
    signed_manifest = folder.read(SIGNED_MANIFEST_FILE)
    run_public = folder.read(RUN_PUBLIC_KEY_FILE)
    if certificate is None or signed_manifest is None or run_public is None:
        raise ConfigError(
            f"{run.root} has neither run.key nor credentials signed with it; "
            "start the host once on the machine that has run.key"
        )
    chain = TrustChain(manifest.run_id(), run_public)
    return ServiceIdentity(chain, signed_manifest, certificate, service_key, tls)


def _current_generation(run: RunDir, manifest: Manifest) -> int:
    """Returns the generation in the host's certificate, or an initial one if there is none.

    The later a host first starts, the lower its initial generation. This protects a run from a
    backup taken right after `decentra init`: a host started from that backup ranks below the
    original host, so it cannot reset the peers to the initial weights.
    """
    trust = TrustChain(manifest.run_id(), run.run_key().public)
    try:
        return trust.check_certificate(Folder(run.host).read(CERTIFICATE_FILE) or b"").generation
    except Refused:
        return max(0, MAX_FIRST_GENERATION - int(time.time()))


def _sign_credentials(run: RunDir, manifest: Manifest, certificate: Certificate) -> None:
    folder = Folder(run.host)
    run_key = run.run_key()
    if folder.read(RUN_PUBLIC_KEY_FILE) not in (None, run_key.public):
        raise ConfigError(
            f"{run.run_key_file} is not this run's original key and does not match its invites. "
            "Restore it from your backup"
        )
    folder.replace(CERTIFICATE_FILE, sign_statement(run_key, manifest.run_id(), certificate))
    folder.replace(SIGNED_MANIFEST_FILE, sign_manifest(run_key, manifest))
    folder.replace(RUN_PUBLIC_KEY_FILE, run_key.public)


def _check_manifest_unchanged(run: RunDir, manifest: Manifest) -> None:
    """Saves a copy of the manifest on the first start, and checks against it on later starts."""
    folder = Folder(run.host)
    current = manifest.to_bytes()
    original = folder.read(MANIFEST_FILE)
    if original is None:
        folder.replace(MANIFEST_FILE, current)
    elif original != current:
        path = run.root / MANIFEST_FILE
        restore_command = shell_command("cp", run.host / MANIFEST_FILE, path)
        hint = f"to restore it: {restore_command}; or create a new run with 'decentra init'"
        raise ManifestMismatch(
            compute_digest(current)[:12],
            compute_digest(original)[:12],
            what=f"{path} was modified after the run started ({hint}). Its digest",
        )
