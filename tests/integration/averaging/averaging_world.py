"""A run with a real averaging service, its log in SQLite, behind a real gRPC server on loopback."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from decentra.auth import credentials
from decentra.auth.credentials import Certificate, Token, TrustChain
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.averaging.server import AveragingServer, ServiceIdentity
from decentra.averaging.service import Service
from decentra.averaging.tls import ServerTls, create_tls
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol.messages import Hello, Plan, Rejected, Role
from decentra.storage.log_store import LogStore
from tests.recorder import Recorder

T = TypeVar("T")
FRAGMENT = FragmentId("dense/0")
HASH = Digest("a" * 64)
DEADLINE_S = 20.0
RUN_KEY, SERVICE_KEY, ALICE, BOB, MALLORY = (
    Keypair.from_seed(bytes([i]) * 32) for i in range(1, 6)
)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a test's coroutine; hanging is a failure."""

    async def bounded() -> T:
        async with asyncio.timeout(2 * DEADLINE_S):
            return await coroutine

    return asyncio.run(bounded())


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition, at most DEADLINE_S."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110 - conditions are about other tasks' state, there is no event to wait for
            await asyncio.sleep(0.005)


@dataclass
class World:
    """One run in a folder: its credentials, its service, and clients for whoever asks."""

    manifest: Manifest
    folder: Path
    tls: ServerTls = field(default_factory=create_tls)
    events: Recorder = field(default_factory=Recorder)
    address: str = ""
    clients: list[AveragingClient] = field(default_factory=list)
    server: AveragingServer | None = None
    _journal: LogStore | None = None
    _pump: asyncio.Task[None] | None = None

    @property
    def chain(self) -> TrustChain:
        return TrustChain(self.manifest.run_id(), RUN_KEY.public)

    def certificate(self, tls: ServerTls | None = None, key: Keypair = RUN_KEY) -> bytes:
        body = Certificate(SERVICE_KEY.public, (tls or self.tls).fingerprint)
        return credentials.sign_statement(key, self.manifest.run_id(), body)

    def identity(self, tls: ServerTls | None = None, **certificate: Any) -> ServiceIdentity:
        signed = credentials.sign_manifest(RUN_KEY, self.manifest)
        return ServiceIdentity(
            self.chain, signed, self.certificate(tls, **certificate), SERVICE_KEY, tls or self.tls
        )

    def token(
        self,
        uses: int = 5,
        role: Role | None = None,
        key: Keypair = RUN_KEY,
        expires_in_s: float = 3600,
    ) -> bytes:
        return credentials.sign_token(
            key, self.manifest.run_id(), Token(uses, int(time.time() + expires_in_s), role)
        )

    async def start(
        self, listen: str = "127.0.0.1:0", identity: ServiceIdentity | None = None
    ) -> None:
        async def compute(job: Callable[..., Any], *args: Any) -> Any:
            return job(*args)

        self._journal = LogStore(self.folder / "log.db")
        service = Service(
            self.manifest, self._journal, self.events, compute, SERVICE_KEY, time.time, process="s"
        )
        service.recover(asyncio.get_running_loop().time())
        self._pump = asyncio.create_task(service.run())
        self.server = AveragingServer(identity or self.identity(), service)
        self.address = f"127.0.0.1:{await self.server.start(listen)}"

    async def stop(self, *, num_kept: int | None = None) -> None:
        """``num_kept``: lines of the log that are left, as in an older copy."""
        if self.server is not None:
            await self.server.close()
        if self._pump is not None:
            self._pump.cancel()
            (ended,) = await asyncio.gather(self._pump, return_exceptions=True)
            assert isinstance(ended, asyncio.CancelledError), ended
        if self._journal is not None:
            if num_kept is not None:
                self._journal.append((), first=num_kept + 1)
            self._journal.close()
        self.server = self._pump = self._journal = None

    @property
    def service(self) -> Service:
        assert self.server is not None
        return self.server.service

    @property
    def peers(self) -> list[PeerId]:
        return sorted(self.service.coordinator.peers)

    @property
    def lines(self) -> list[bytes]:
        """The log on disk."""
        assert self._journal is not None
        return self._journal.read(0, 1 << 30)

    def client(
        self, key: Keypair | None = ALICE, *, token: bytes | None = None, **options: Any
    ) -> AveragingClient:
        client = AveragingClient(
            [self.address],
            self.chain,
            key=key,
            token=self.token() if token is None else token,
            **options,
        )
        self.clients.append(client)
        return client

    async def peer(self, key: Keypair = ALICE, **options: Any) -> AveragingClient:
        """A client that has joined as a trainer."""
        client = self.client(key, **options)
        await client.join(Role.TRAINER, "p", "somebody")
        return client


def hello(key: Keypair = ALICE, **changes: Any) -> Hello:
    return Hello(
        **{"peer": key.peer_id, "process": "p", "role": Role.TRAINER, "name": "somebody", **changes}
    )


_streams: WeakKeyDictionary[GrpcSession, AsyncIterator[Any]] = WeakKeyDictionary()


async def refused(session: GrpcSession) -> None:
    """Read until the service ends the stream. Raises its reason."""
    while True:
        await heard(session, Rejected)


async def heard(session: GrpcSession, kind: type[T]) -> T:
    """The next message of this kind."""
    messages = _streams.setdefault(session, session.messages())  # one frame has several messages
    async with asyncio.timeout(DEADLINE_S):
        async for message in messages:
            if isinstance(message, kind):
                return message
    raise AssertionError(f"the stream ended without a {kind.__name__}")


async def meet(client: AveragingClient, one: Hello) -> GrpcSession:
    """A stream on which the service has answered. Raises what it refuses it with."""
    session = await client.attend(one)
    try:
        await heard(session, Plan)
    except BaseException:
        await session.close()
        raise
    return session


@asynccontextmanager
async def world(
    *, mode: str = "invited", is_started: bool = True, **options: Any
) -> AsyncIterator[World]:
    manifest = Manifest(
        name="test",
        admission=AdmissionSpec(mode=mode),
        model=ModelSpec(num_experts=1),
        genesis={FRAGMENT: HASH},
    )
    with TemporaryDirectory() as folder:
        one = World(manifest, Path(folder), **options)
        if is_started:
            await one.start()
        try:
            yield one
        finally:
            for client in one.clients:
                await client.close()
            await one.stop()
    assert not one.events.named("service-fault"), one.events.named("service-fault")[0]
