"""Serves the host's read-only web page, which presents a run to its volunteers.

Every URL path must begin with a secret. Otherwise the server responds with 404. There are two
secrets: one that may be posted in public, and one for the organiser. The organiser's page adds the
warnings and each peer's details. To a browser on the host's machine, it also shows the host's
invite, but only one that makes guests: behind a proxy, every browser seems to be on that machine.

Browsers poll cached responses, so the work to build them does not grow with the number of visitors.
"""

import asyncio
import errno
import json
import math
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

import segno
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from decentra.averaging.client import RunStatus
from decentra.averaging.service import Service
from decentra.config import Manifest
from decentra.errors import PortTaken
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.monitoring.leaderboard import Leaderboard
from decentra.monitoring.metrics import RunCurves, run_curves
from decentra.monitoring.page_data import (
    list_contributors,
    organiser_details,
    page_curves,
    public_summary,
)
from decentra.monitoring.page_joining import Offer
from decentra.monitoring.prometheus import format_metrics
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol.run_state import RunState
from decentra.runs.exporting.credit import Credit
from decentra.runtime.event_loop import run_optional_task
from decentra.runtime.transport.hostnames import LOOPBACK, join_address
from decentra.runtime.transport.listener import Connection, Listener, bind
from decentra.runtime.transport.reachability import Scope, get_scope
from decentra.storage.files import Folder

SECRETS_FILE = "page"
PORT = 7412  # falls back to any free port if this one is in use
MIN_CACHE_S = 1.0
MAX_TIME_FRACTION = 0.01  # cap on the fraction of time spent rebuilding each cached response
MAX_UNAUTHENTICATED = 64  # maximum number of unauthenticated connections

_STATIC_DIR = Path(__file__).parent / "static"
_MEDIA_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self'",
    "img-src 'self' data:",
    "connect-src 'self'",
    "base-uri 'none'",
    "frame-ancestors 'none'",
)
_SECURITY_HEADERS = {
    "Content-Security-Policy": "; ".join(_CONTENT_SECURITY_POLICY),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_NO_STORE = {"Cache-Control": "no-store"}
_JSON = "application/json"

_Endpoint = Callable[[Request], Response]


@dataclass(frozen=True)
class PageSource:
    """The callbacks that provide the page's content.

    Attributes:
        manifest: The run's configuration.
        state: The run's state, which the host keeps up to date.
        get_status: Returns the run's status report.
        get_curves: Returns the run's curves.
        get_credit: Returns the contributors' tokens in the newest weights.
        count_missing: Returns how many more trainers must join before the run starts.
        get_offer: Returns the invite and the links that every visitor may see.
        get_host_invite: Returns the invite for the organiser's page.
    """

    manifest: Manifest
    state: RunState
    get_status: Callable[[], RunReport]
    get_curves: Callable[[], RunCurves]
    get_credit: Callable[[], Credit]
    count_missing: Callable[[], int]
    get_offer: Callable[[], Offer]
    get_host_invite: Callable[[], str]


def host_status(
    manifest: Manifest, service: Service, evaluations: EvaluationLog, run_dir: Path | None
) -> RunReport:
    """Returns the status of the hosted run. `run_dir` is used in suggested commands."""
    swarm, diagnostics = service.status()
    diagnostics = replace(diagnostics, evaluations=evaluations.newest())
    return build_status(
        RunStatus(manifest, service.coordinator.state, swarm, diagnostics), run_dir=run_dir
    )


@asynccontextmanager
async def serve_host_page(
    manifest: Manifest,
    service: Service,
    evaluations: EvaluationLog,
    folder: Folder,
    *,
    get_offer: Callable[[], Offer],
    get_host_invite: Callable[[], str],
    listen_host: str,
    public_host: str,
    port: int | None = None,
    run_dir: Path | None = None,
) -> AsyncIterator[tuple[str, str]]:
    """Serves the page of a hosted run. If no port is available, the run continues without it.

    Args:
        manifest: The run's configuration.
        service: The run's coordinator, which provides the status.
        evaluations: The losses reported by the run's peers.
        folder: Stores the secrets, so that the URLs survive a restart.
        get_offer: Returns the invite and the links that every visitor may see.
        get_host_invite: Returns the invite for the organiser's page.
        listen_host: The IP address to listen on.
        public_host: The name or address to put in the URLs.
        port: The port to listen on. 0 selects any free port, and None tries `PORT` first.
        run_dir: The run directory, for use in the commands that the organiser's page suggests.

    Yields:
        The URL to share, and the organiser's loopback URL. Each is empty if it is unavailable.

    Raises:
        PortTaken: The page cannot listen on `listen_host`, or on the explicitly requested port.
    """
    leaderboard = Leaderboard(service)
    source = PageSource(
        manifest=manifest,
        state=service.coordinator.state,
        get_status=lambda: host_status(manifest, service, evaluations, run_dir),
        get_curves=lambda: run_curves(evaluations.read()),
        get_credit=leaderboard.get_credit,
        count_missing=service.coordinator.progress_tracker.count_missing,
        get_offer=get_offer,
        get_host_invite=get_host_invite,
    )
    secret, organiser_secret = _load_or_create_secrets(folder)
    server = serve_page(source, secret, organiser_secret, listen_host, public_host, port=port)
    async with AsyncExitStack() as stack:
        run_optional_task(stack, leaderboard.run(), service.events)
        try:
            url = await stack.enter_async_context(server)
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
                raise PortTaken(
                    f"--page-listen expects an IP address of this machine, got {listen_host}"
                ) from None
            if port:
                raise PortTaken(
                    f"the page cannot listen on port {port} ({error.strerror}); choose another one "
                    "with --page-port (0 for any free port)"
                ) from None
            service.events.emit("operation-failed", what="the web page", reason=str(error))
            url = ""
        organiser_url = ""
        if url and listen_host in ("0.0.0.0", "::", LOOPBACK):
            address = join_address(LOOPBACK, urlsplit(url).port or 0)
            organiser_url = f"http://{address}/{organiser_secret}/"
        yield url, organiser_url


@asynccontextmanager
async def serve_page(
    source: PageSource,
    secret: str,
    organiser_secret: str,
    listen_host: str,
    public_host: str,
    *,
    port: int | None = None,
) -> AsyncIterator[str]:
    """Serves the page until the context exits, and yields its public URL.

    Args:
        source: The page's content.
        secret: The first segment of every public path.
        organiser_secret: The first segment of the organiser's paths.
        listen_host: The IP address to listen on.
        public_host: The name or address to put in the URL.
        port: The port to listen on. 0 selects any free port, and None tries `PORT` first.

    Raises:
        OSError: The server cannot listen.
    """
    public_socket = _bind_preferred_port(listen_host) if port is None else bind(listen_host, port)
    loopback_socket = bind(LOOPBACK, 0)
    listener = Listener(
        [public_socket],
        loopback_socket.getsockname()[1],
        max_unauthenticated=MAX_UNAUTHENTICATED,
    )
    endpoints = _PageEndpoints(source, secret, organiser_secret, listener)
    config = uvicorn.Config(
        Starlette(routes=endpoints.routes()),
        log_config=None,
        log_level="critical",  # otherwise every browser disconnect is logged as an error
        lifespan="off",
        proxy_headers=False,  # requests arrive via loopback, but their headers are untrusted
        timeout_graceful_shutdown=2,
    )
    server = _ServerWithoutSignals(config)
    server_task = asyncio.create_task(server.serve(sockets=[loopback_socket]))
    try:
        address = join_address(public_host, public_socket.getsockname()[1])
        yield f"http://{address}/{secret}/"
    finally:
        server.should_exit = True
        await listener.close()
        await asyncio.gather(server_task, return_exceptions=True)
        loopback_socket.close()


class _ServerWithoutSignals(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Installs no signal handlers. The host handles Ctrl-C and then stops this server."""
        yield


class _CachedResponse:
    """Caches a response for all browsers. Responses that are slow to build expire later."""

    def __init__(self, build: Callable[[], str], media_type: str = _JSON) -> None:
        self._build = build
        self._media_type = media_type
        self._body = b""
        self._expires_s = -math.inf

    def __call__(self, _request: Request) -> Response:
        if time.monotonic() > self._expires_s:
            start_cpu_s = time.thread_time()
            self._body = self._build().encode()
            pause_s = (time.thread_time() - start_cpu_s) / MAX_TIME_FRACTION
            self._expires_s = time.monotonic() + max(MIN_CACHE_S, pause_s)
        return Response(self._body, media_type=self._media_type, headers=_NO_STORE)


class _PageEndpoints:
    """The request handlers of the page."""

    def __init__(
        self, source: PageSource, secret: str, organiser_secret: str, listener: Listener
    ) -> None:
        self._source = source
        self._secret = secret
        self._organiser_secret = organiser_secret
        self._listener = listener
        self._cached_details = _CachedResponse(self._build_details)
        self._cached_metrics = _CachedResponse(self._build_metrics, "text/plain; version=0.0.4")

    def routes(self) -> list[Route]:
        endpoints: dict[str, _Endpoint] = {
            "": self._static_file,
            "run": _CachedResponse(self._build_summary),
            "leaderboard": _CachedResponse(self._build_leaderboard),
            "curves": _CachedResponse(self._build_curves),
            "metrics": self._metrics,
            "details": self._details,
            "invite": self._invite,
            "{name}": self._static_file,
        }
        return [
            Route("/{secret}/" + path, self._require_secret(endpoint))
            for path, endpoint in endpoints.items()
        ]

    def _require_secret(self, endpoint: _Endpoint) -> Callable[[Request], Awaitable[Response]]:
        async def guarded(request: Request) -> Response:
            secret = request.path_params["secret"]
            if not _matches_any_secret(secret.encode(), (self._secret, self._organiser_secret)):
                return Response("not found", 404)
            # Mark the connection as authenticated, so that `MAX_UNAUTHENTICATED` no longer applies
            # to it.
            connection = self._get_connection(request)
            if connection is not None:
                self._listener.admit(connection, owner=secret)
            response = endpoint(request)
            response.headers.update(_SECURITY_HEADERS)
            return response

        return guarded

    def _get_connection(self, request: Request) -> Connection | None:
        return self._listener.connection_from(request.client.port if request.client else 0)

    def _is_organiser(self, request: Request) -> bool:
        secret = request.path_params["secret"]
        return _matches_any_secret(secret.encode(), (self._organiser_secret,))

    def _metrics(self, request: Request) -> Response:
        # The metrics have the warnings and all peers, and the URL of a run with guests is posted.
        if self._source.state.judges_guests and not self._is_organiser(request):
            return Response("not found", 404)
        return self._cached_metrics(request)

    def _static_file(self, request: Request) -> Response:
        path = _STATIC_DIR / request.path_params.get("name", "index.html")
        if path not in _STATIC_DIR.iterdir():
            return Response("not found", 404)
        return Response(path.read_bytes(), media_type=_MEDIA_TYPES.get(path.suffix, "text/plain"))

    def _build_summary(self) -> str:
        source = self._source
        summary = public_summary(
            source.manifest,
            source.state,
            source.get_status(),
            source.get_credit(),
            source.get_offer(),
            source.count_missing(),
        )
        return json.dumps(summary)

    def _build_leaderboard(self) -> str:
        source = self._source
        return json.dumps(
            list_contributors(
                source.manifest, source.state, source.get_status(), source.get_credit()
            )
        )

    def _build_curves(self) -> str:
        return json.dumps(page_curves(self._source.get_curves(), self._source.manifest))

    def _build_metrics(self) -> str:
        return format_metrics(self._source.get_status())

    def _build_details(self) -> str:
        return json.dumps(organiser_details(self._source.get_status()))

    def _details(self, request: Request) -> Response:
        """Returns the organiser's part of the page, or null for other visitors."""
        if not self._is_organiser(request):
            return Response("null", media_type=_JSON)
        return self._cached_details(request)

    def _invite(self, request: Request) -> Response:
        """Returns the host's invite as text and as a QR code, but only to the organiser."""
        # The page has no TLS, so the invite must not leave this machine.
        connection = self._get_connection(request)
        is_local = connection is not None and get_scope(connection.address) is Scope.MACHINE
        invite = self._source.get_host_invite() if self._is_organiser(request) and is_local else ""
        qr_code = ""
        if invite:
            qr_code = segno.make(invite, error="l").svg_data_uri(scale=3, border=2, light="white")
        body = {"invite": invite, "picture": qr_code}
        return Response(json.dumps(body), media_type=_JSON, headers=_NO_STORE)


def _load_or_create_secrets(folder: Folder) -> tuple[str, str]:
    content = folder.read(SECRETS_FILE) or b""
    if b" " not in content:
        content = f"{secrets.token_urlsafe(12)} {secrets.token_urlsafe(12)}".encode()
        folder.replace(SECRETS_FILE, content)
    secret, organiser_secret = content.decode().split()
    return secret, organiser_secret


def _bind_preferred_port(host: str) -> socket.socket:
    try:
        return bind(host, PORT)
    except OSError:
        return bind(host, 0)


def _matches_any_secret(candidate: bytes, valid_secrets: Sequence[str]) -> bool:
    return any(secrets.compare_digest(candidate, secret.encode()) for secret in valid_secrets)
