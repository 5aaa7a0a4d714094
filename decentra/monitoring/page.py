"""A page about a run for browsers, served by its host. It only reads, and its address has a secret:
without that it shows nothing.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import secrets
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import segno
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from decentra.averaging.service import Service
from decentra.monitoring.history import loss_curves
from decentra.monitoring.metrics import metrics
from decentra.monitoring.progress import SHARED_NAME, ProgressLog
from decentra.monitoring.snapshot import describe_shares, snapshot
from decentra.storage.files import Folder
from decentra.transport.hostnames import LOOPBACK, join_address
from decentra.transport.listener import Listener, bind

PAGE_FILE = "page"  # the secrets in the pages' addresses
PORT = 7412  # another one is taken where it is in use
EVERY_S = 2.0  # between two looks at the run
SHARE = 0.01  # most of the host's time that looks take
MAX_CURVES, MAX_POINTS, MAX_PEERS, MAX_BROWSERS = 20, 300, 200, 50
MAX_STRANGERS = 8  # connections that ask without a secret; all they get is "not found"
OF_PEERS = (
    "name",
    "role",
    "is_live",
    "state",
    "num_steps",
    "tokens_per_s",
    "loss",
    "sent_bytes",
    "received_bytes",
    "max_up",
    "experts",
)
STATIC = Path(__file__).parent / "static"
KINDS = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}
POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self' 'unsafe-inline'",
    "img-src 'self' data:",
    "connect-src 'self'",
    "base-uri 'none'",
    "frame-ancestors 'none'",
)
HEADERS = {
    "Content-Security-Policy": "; ".join(POLICY),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}

Look = Callable[[], Awaitable[dict[str, Any]]]  # a snapshot of the run
Curves = Callable[[], Mapping[str, Sequence[tuple[float, float]]]]  # by peer: (Unix time, loss)


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Ctrl-C is for the host, which then ends this."""
        yield


@asynccontextmanager
async def pages_of_host(
    service: Service,
    progress: ProgressLog,
    folder: Folder,
    invite: Callable[[], str],
    listen_host: str,
    public_host: str,
) -> AsyncIterator[tuple[str, str]]:
    """Addresses of the run's page and of the organiser's, the same after a restart; empty where
    there is none: the run goes on without it.

    ``folder``: keeps the addresses' secrets.
    """

    async def look() -> dict[str, Any]:
        return snapshot(service.manifest, *await service.status())

    def curves() -> dict[str, list[tuple[float, float]]]:
        return loss_curves(progress.read())

    if b" " not in (known := folder.read(PAGE_FILE) or b""):
        folder.replace(
            PAGE_FILE, known := f"{secrets.token_urlsafe(12)} {secrets.token_urlsafe(12)}".encode()
        )
    secret, own_secret = known.decode().split()
    async with AsyncExitStack() as stack:
        where, shown = (
            "",
            page(
                look, curves, secret, listen_host, public_host, own_secret=own_secret, invite=invite
            ),
        )
        try:
            where = await stack.enter_async_context(shown)
        except OSError as error:
            service.events.emit("operation-failed", what="the page for browsers", reason=str(error))
        yield where, where.replace(secret, own_secret)


@asynccontextmanager
async def page(
    look: Look,
    curves: Curves,
    secret: str,
    listen_host: str,
    public_host: str,
    *,
    own_secret: str = "",
    invite: Callable[[], str] = str,
) -> AsyncIterator[str]:
    """Serve the page of a run meanwhile. Gives its address. Raises OSError where it cannot listen.

    ``secret``: the first part of its path. With ``own_secret`` there instead it also shows the
    invite: that address is the organiser's.
    """
    known = (secret, own_secret or secret)
    listening = _listen(listen_host)
    inner = bind(LOOPBACK, 0)
    listener = Listener(
        [listening],
        inner.getsockname()[1],
        max_strangers=MAX_STRANGERS,
        has_ticket=partial(_starts_with_secret, known),
    )

    def admit(request: Request) -> None:
        connection = listener.connection_from(request.client.port if request.client else 0)
        if connection is not None:
            listener.admit(connection, owner=request.path_params["secret"])

    over = asyncio.Event()
    config = uvicorn.Config(
        app(look, curves, known, invite, over, admit),
        log_config=None,
        log_level="critical",  # errors of a browser that leaves are no news
        lifespan="off",
        proxy_headers=False,  # every request comes from loopback, but its headers are a stranger's
        timeout_graceful_shutdown=2,
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve(sockets=[inner]))
    try:
        yield f"http://{join_address(public_host, listening.getsockname()[1])}/{secret}/"
    finally:
        over.set()
        server.should_exit = True
        await listener.close()
        await asyncio.gather(serving, return_exceptions=True)
        inner.close()


def _listen(host: str) -> socket.socket:
    try:
        return bind(host, PORT)
    except OSError:
        return bind(host, 0)


def _starts_with_secret(known: Sequence[str], request: bytes) -> bool:
    """Returns whether the path in the first bytes of an HTTP request begins with a known secret."""
    path = request.partition(b" /")[2]
    first_part = path.partition(b"/")[0]
    return any(secrets.compare_digest(first_part, secret.encode()) for secret in known)


def shown(snap: Mapping[str, Any]) -> dict[str, Any]:
    """The part of a snapshot that browsers get: no addresses and ids."""
    peers = sorted(snap["peers"], key=lambda one: not one["is_live"])[:MAX_PEERS]
    return {
        "name": snap["name"],
        "headline": f"{snap['headline']} {snap['clipping']}".strip(),
        "reason": "" if snap["is_over"] else snap["round"]["reason"],
        "is_over": snap["is_over"],
        "shares": describe_shares(snap),
        "num_experts": len(snap["tokens_per_expert"]),
        "peers": [{key: one[key] for key in OF_PEERS} for one in peers],
    }


def app(
    look: Look,
    curves: Curves,
    known: tuple[str, str],
    invite: Callable[[], str],
    over: asyncio.Event,
    admit: Callable[[Request], None],
) -> Starlette:
    """``known``: secrets of the page and of the organiser's. ``over``: ends the streams of events.
    ``admit``: is called for each request that has one of the secrets.
    """
    newest, next_look_at, looking, watching = "", 0.0, asyncio.Lock(), set[object]()

    async def newest_look() -> str:
        """The same for all browsers."""
        nonlocal newest, next_look_at
        async with looking:
            if (began := time.monotonic()) > next_look_at:
                newest = json.dumps(shown(await look()))
                next_look_at = max(
                    began + EVERY_S / 2, time.monotonic() + (time.monotonic() - began) / SHARE
                )
            return newest

    def guarded(
        answer: Callable[[Request], Awaitable[Response]],
    ) -> Callable[[Request], Awaitable[Response]]:
        async def checked(request: Request) -> Response:
            if not any(
                secrets.compare_digest(request.path_params["secret"].encode(), secret.encode())
                for secret in known
            ):
                return Response("not found", 404)
            admit(request)
            response = await answer(request)
            response.headers.update(HEADERS)
            return response

        return checked

    async def file(request: Request) -> Response:
        name = request.path_params.get("name", "index.html")
        if name == "plotly.js":
            headers = {"Content-Encoding": "gzip", "Cache-Control": "max-age=86400"}
            return Response(
                await asyncio.to_thread(_plotly), media_type=KINDS[".js"], headers=headers
            )
        path = STATIC / name
        if path.parent != STATIC or not path.is_file():
            return Response("not found", 404)
        return Response(path.read_bytes(), media_type=KINDS.get(path.suffix, "text/plain"))

    async def losses(_request: Request) -> Response:
        known = curves()
        shown = sorted(known.items(), key=lambda one: (one[0] != SHARED_NAME, -len(one[1])))[
            :MAX_CURVES
        ]
        found = {"curves": {name: _thinned(curve) for name, curve in shown}, "shared": SHARED_NAME}
        return Response(json.dumps(found), media_type="application/json")

    async def joining(request: Request) -> Response:
        """The invite as text and as a picture, for the organiser."""
        line = (
            invite()
            if secrets.compare_digest(request.path_params["secret"].encode(), known[1].encode())
            else ""
        )
        found = {
            "invite": line,
            "picture": segno.make(line, error="l").svg_data_uri(scale=3, border=2, light="white")
            if line
            else "",
        }
        return Response(
            json.dumps(found), media_type="application/json", headers={"Cache-Control": "no-store"}
        )

    async def figures(_request: Request) -> Response:
        return Response(metrics(await look()), media_type="text/plain; version=0.0.4")

    async def events(_request: Request) -> Response:
        if len(watching) >= MAX_BROWSERS:
            return Response("too many browsers look at this page", 503)

        async def looks() -> AsyncIterator[str]:
            watching.add(me := object())
            try:
                while not over.is_set():
                    yield f"data: {await newest_look()}\n\n"
                    with suppress(TimeoutError):
                        async with asyncio.timeout(EVERY_S):
                            await over.wait()
            finally:
                watching.discard(me)

        return StreamingResponse(
            looks(), media_type="text/event-stream", headers={"Cache-Control": "no-store"}
        )

    routes = {
        "": file,
        "losses": losses,
        "events": events,
        "invite": joining,
        "metrics": figures,
        "{name}": file,
    }
    return Starlette(
        routes=[Route("/{secret}/" + path, guarded(answer)) for path, answer in routes.items()]
    )


@cache
def _plotly() -> bytes:
    """plotly.js as the package of that name brings it. Importing the package would take a second."""
    origin: Any = find_spec("plotly")
    return gzip.compress(
        (Path(origin.origin).parent / "package_data" / "plotly.min.js").read_bytes(), 6
    )


def _thinned(curve: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """The newest point stays."""
    step = -(-len(curve) // MAX_POINTS) or 1
    return [(round(at, 1), round(loss, 4)) for at, loss in curve[::-step][::-1]]
