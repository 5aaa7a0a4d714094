"""Helpers for tests with a real averaging service: SQLite, TLS and gRPC on loopback."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from weakref import WeakKeyDictionary

from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.averaging.server import AveragingServer, ServiceIdentity
from decentra.averaging.service import Service
from decentra.averaging.tls import create_tls
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.config.resolve import resolve
from decentra.errors import Refused
from decentra.ids import Digest, FragmentId, PeerId, Principal
from decentra.protocol.auth.credentials import (
    Admission,
    Certificate,
    Token,
    TrustChain,
    pack_credentials,
    sign_manifest,
    sign_statement,
    sign_token,
)
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import Hello, Plan, Rejected, Role
from decentra.protocol.requests import (
    CHUNK_BYTES,
    GetBlob,
    PeerRequest,
    PutDeltas,
    ReadPacket,
    SendChunk,
)
from decentra.storage.files import BlobStore
from decentra.storage.log_store import LogStore
from tests.support.recorder import Recorder

FRAGMENT = FragmentId("dense/0")
INITIAL_WEIGHTS = Digest("a" * 64)
DEADLINE_S = 20.0

RUN_KEY = Keypair.from_seed(b"\x01" * 32)
SERVICE_KEY = Keypair.from_seed(b"\x02" * 32)
ALICE = Keypair.from_seed(b"\x03" * 32)
BOB = Keypair.from_seed(b"\x04" * 32)
MALLORY = Keypair.from_seed(b"\x05" * 32)
HOST = Keypair.from_seed(b"\x06" * 32)

BLOB = bytes(range(256)) * 1000


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a test's coroutine, and fails the test if it hangs."""
    return asyncio.run(asyncio.wait_for(coroutine, 2 * DEADLINE_S))


async def until(condition: Callable[[], object]) -> None:
    """Waits until `condition()` holds, for at most `DEADLINE_S`."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110 - the state of other tasks has no event
            await asyncio.sleep(0.005)


async def run_inline(job: Callable[..., Any], *args: Any) -> Any:
    return job(*args)


class FakePeer:
    """Answers every `GetBlob` with `BLOB`, and keeps the packets of all deltas."""

    def __init__(self) -> None:
        self.callers: list[PeerId] = []
        self.packets: list[bytes] = []

    async def answer(
        self, caller: Principal, request: PeerRequest, read: ReadPacket, send: SendChunk
    ) -> None:
        self.callers.append(caller.peer)
        match request:
            case GetBlob():
                for start in range(request.offset, len(BLOB), CHUNK_BYTES):
                    await send(BLOB[start : start + CHUNK_BYTES])
            case PutDeltas():
                self.packets += [await read(header.num_bytes) for header in request.deltas]
            case _:
                raise Refused("this peer has blobs and takes deltas")

    def stored_rounds(self) -> None:
        return None

    def checkpoints(self) -> tuple[()]:
        return ()


class NoEvaluations:
    def read(self) -> Sequence[PeerEvaluation]:
        return ()

    def newest(self) -> tuple[PeerEvaluation, ...]:
        return ()


async def chunks_of(*packets: bytes) -> AsyncIterator[bytes]:
    for packet in packets:
        for start in range(0, len(packet), CHUNK_BYTES):
            yield packet[start : start + CHUNK_BYTES]


class LocalService:
    """The service of one run, which a test can stop and restart, and its clients."""

    def __init__(self, manifest: Manifest, folder: Path) -> None:
        self.manifest = manifest
        self.events = Recorder()
        self.address = ""
        self.host_peer = FakePeer()
        self.server: AveragingServer | None = None
        self._folder = folder
        self._tls = create_tls()
        self._clients: list[AveragingClient] = []
        self._sessions: list[GrpcSession] = []
        self._store: LogStore | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def trust(self) -> TrustChain:
        return TrustChain(self.manifest.run_id(), RUN_KEY.public)

    @property
    def service(self) -> Service:
        assert self.server is not None
        return self.server.service

    @property
    def peer_ids(self) -> list[PeerId]:
        """The members, without the host."""
        return sorted(self.service.coordinator.state.members.keys() - {HOST.peer_id})

    @property
    def entries(self) -> list[bytes]:
        """The signed entries on disk."""
        assert self._store is not None
        return self._store.read(0, 1 << 30)

    def record_of(self, key: Keypair) -> Any:
        """Returns what the coordinator knows about a peer."""
        return self.service.coordinator.peers[key.peer_id]

    def certificate(self, signer: Keypair = RUN_KEY) -> bytes:
        certificate = Certificate(SERVICE_KEY.public, self._tls.fingerprint)
        return sign_statement(signer, self.manifest.run_id(), certificate)

    def identity(self, signer: Keypair = RUN_KEY) -> ServiceIdentity:
        return ServiceIdentity(
            chain=self.trust,
            signed_manifest=sign_manifest(RUN_KEY, self.manifest),
            signed_certificate=self.certificate(signer),
            service_key=SERVICE_KEY,
            tls=self._tls,
        )

    def token(
        self,
        *,
        uses: int = 5,
        role: Role | None = None,
        signer: Keypair = RUN_KEY,
        expires_in_s: float = 3600,
    ) -> bytes:
        token = Token(uses, int(time.time() + expires_in_s), role)
        return sign_token(signer, self.manifest.run_id(), token)

    async def start(
        self, listen: str = "127.0.0.1:0", identity: ServiceIdentity | None = None
    ) -> None:
        self._store = LogStore(self._folder / "log.db")
        loop = asyncio.get_running_loop()
        host_peer = loop.create_future()
        host_peer.set_result(self.host_peer)
        service = Service(
            rules=resolve(self.manifest),
            trust=self.trust,
            certificate=self.certificate(),
            key=SERVICE_KEY,
            store=self._store,
            blobs=BlobStore(self._folder / "blobs"),
            events=self.events,
            compute=run_inline,
            wall_clock=time.time,
            host=HOST.peer_id,
            host_peer=host_peer,
        )
        service.recover(loop.time())
        self._task = asyncio.create_task(service.run())
        server = AveragingServer(identity or self.identity(), service, NoEvaluations())
        port = await server.start(listen)
        self.server = server
        self.address = f"127.0.0.1:{port}"

    async def connect_host(self) -> GrpcSession:
        """Opens the stream of the host's own peer, which reports updates."""
        admission = Admission(HOST.peer_id, Role.STORAGE)
        signed = sign_statement(SERVICE_KEY, self.manifest.run_id(), admission)
        client = self.client(HOST, credentials=pack_credentials(self.certificate(), signed))
        session = await client.connect(hello(HOST, role=Role.STORAGE))
        self._sessions.append(session)
        return session

    def skip_wait(self) -> None:
        """Skips the seconds for which a restarted service waits for its peers."""
        self.service._barrier.open()

    async def stop(self, *, num_kept_entries: int | None = None) -> None:
        """Stops the service. `num_kept_entries` truncates its log, like an older backup."""
        if self.server is not None:
            await self.server.close()
            self.server = None
        if self._task is not None:
            self._task.cancel()
            (result,) = await asyncio.gather(self._task, return_exceptions=True)
            assert isinstance(result, asyncio.CancelledError), result
            self._task = None
        if self._store is not None:
            if num_kept_entries is not None:
                self._store.append((), first=num_kept_entries + 1)
            self._store.close()
            self._store = None

    def client(
        self, key: Keypair = ALICE, *, token: bytes | None = None, credentials: bytes = b""
    ) -> AveragingClient:
        """Returns a client that has not joined. By default it has a token of its own."""
        if token is None:
            token = self.token()
        client = AveragingClient(
            [self.address], self.trust, key=key, token=token, credentials=credentials
        )
        self._clients.append(client)
        return client

    async def trainer(self, key: Keypair = ALICE, *, token: bytes | None = None) -> AveragingClient:
        """Returns a client that has joined as a trainer."""
        client = self.client(key, token=token)
        await client.join(Role.TRAINER, "p", "somebody")
        return client

    async def close(self) -> None:
        for session in self._sessions:
            await session.close()
        for client in self._clients:
            await client.close()
        await self.stop()


@asynccontextmanager
async def local_service(*, is_started: bool = True) -> AsyncIterator[LocalService]:
    """Provides the service of an invite-only run. No call may hit a bug in the service."""
    manifest = Manifest(
        name="test",
        admission=AdmissionSpec(mode="invited"),
        model=ModelSpec(num_experts=1),
        initial_checkpoint={FRAGMENT: INITIAL_WEIGHTS},
    )
    with TemporaryDirectory() as folder:
        host = LocalService(manifest, Path(folder))
        if is_started:
            await host.start()
        try:
            yield host
        finally:
            await host.close()
    faults = host.events.named("service-fault")
    assert not faults, faults[0]


def hello(key: Keypair = ALICE, **changes: Any) -> Hello:
    return replace(Hello(key.peer_id, "p", Role.TRAINER, "somebody"), **changes)


# One iterator per session, because a new one would lose the rest of the current frame.
_iterators: WeakKeyDictionary[GrpcSession, AsyncIterator[Any]] = WeakKeyDictionary()


async def receive[T](session: GrpcSession, kind: type[T]) -> T:
    """Returns the next message of this kind, and skips all others."""
    messages = _iterators.setdefault(session, session.messages())
    async with asyncio.timeout(DEADLINE_S):
        async for message in messages:
            if isinstance(message, kind):
                return message
    raise AssertionError(f"the stream ended without a {kind.__name__}")


async def receive_until_error(session: GrpcSession) -> None:
    """Reads until the service ends the stream, and raises the reason."""
    while True:
        await receive(session, Rejected)


async def connect_and_await_plan(client: AveragingClient, first_message: Hello) -> GrpcSession:
    """Returns a session on which the service has sent its first plan."""
    session = await client.connect(first_message)
    try:
        await receive(session, Plan)
    except BaseException:
        await session.close()
        raise
    return session
