"""A real host of a tiny run in the test's process, and guests that can send it anything."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.config import PeerConfig
from decentra.errors import DecentraError
from decentra.gossip.network import GossipNetwork
from decentra.host import app
from decentra.host.service import RunningService, averaging_service
from decentra.peer.agent import Agent
from decentra.protocol.auth.credentials import Token, TrustChain, get_token
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair, load_key
from decentra.protocol.messages import Hello, Role, SwarmView
from decentra.protocol.requests import GetBlob
from decentra.protocol.run_state import RunState
from decentra.runs.access import gossip_network, open_access
from decentra.runs.peer_state import KEY_FILE
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import run_in_background
from decentra.sidecar.app import open_peer
from tests.support.recorder import Recorder
from tests.support.runs import ENDLESS, scratch_run

DEADLINE_S = 60.0
SCENARIO_S = 100.0
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)
MODEL_CONFIG = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "moe_intermediate_size": 16,
    "num_experts": 2,
}


def run_scenario(scenario: Coroutine[Any, Any, None]) -> None:
    """Runs a test's coroutine, and fails the test if it hangs."""
    asyncio.run(asyncio.wait_for(scenario, SCENARIO_S))


async def until(condition: Callable[[], object]) -> None:
    """Waits until `condition()` holds, for at most `DEADLINE_S`."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110 - the state of other tasks has no event
            await asyncio.sleep(0.005)


@cache
def _template() -> TemporaryDirectory[str]:
    folder = TemporaryDirectory()
    settings = [f"model.config.{key}={value}" for key, value in MODEL_CONFIG.items()]
    settings += ["rounds.min_interval_s=0", ENDLESS]
    scratch_run(Path(folder.name) / "run", settings)
    return folder


def new_run(folder: Path) -> RunDir:
    """Returns a run that no host has served yet."""
    return RunDir(shutil.copytree(Path(_template().name) / "run", folder / "run"))


@dataclass
class Guest:
    """A peer without an agent, whose messages the test writes.

    Attributes:
        session: Its stream to the service, once it has sent a hello.
        views: The views of the swarm that it has received on that stream.
    """

    key: Keypair
    client: AveragingClient
    session: GrpcSession | None = None
    views: list[SwarmView] = field(default_factory=list)

    async def download(self, request: GetBlob) -> bytes:
        """Returns a blob of the host."""
        blob = bytearray()
        await self.client.get_blob(request, blob.extend)
        return bytes(blob)

    async def record_views(self) -> None:
        assert self.session is not None
        with suppress(DecentraError):
            async for message in self.session.messages():
                if isinstance(message, SwarmView):
                    self.views.append(message)


@dataclass
class Hosted:
    """A run that is being hosted.

    Attributes:
        run: The run's folder.
        running: The averaging service and its server.
        stack: Closes the guests' clients and sessions at the end.
        events: Those of the service and of the peers.
        storage_peer: The host's storage peer, if the test asked for one.
        tasks: Those of the service and of the peers. None may fail.
    """

    run: RunDir
    running: RunningService
    stack: AsyncExitStack
    events: Recorder
    storage_peer: Agent | None = None
    tasks: list[asyncio.Task[Any]] = field(default_factory=list)

    @property
    def state(self) -> RunState:
        return self.running.service.signed_log.state

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.running.port}"

    def invite(self, uses: int = 8, role: Role | None = None, **rights: Any) -> Invite:
        """Returns a new invite. `rights` are further fields of its `Token`."""
        bootstrap = () if self.storage_peer is None else self.storage_peer.hello.addresses[:1]
        token = Token(uses, 0, role, **rights)
        return self.run.make_invite(token, bootstrap=bootstrap, services=(self.address,))

    def client(self, key: Keypair | None = None, **credentials: bytes) -> AveragingClient:
        trust = TrustChain(self.run.manifest().run_id(), self.run.run_key().public)
        client = AveragingClient((self.address,), trust, key=key, **credentials)
        self.stack.push_async_callback(client.close)
        return client

    async def admit(
        self, invite: Invite, name: str, role: Role = Role.TRAINER, key: Keypair | None = None
    ) -> Guest:
        """Returns a guest that has joined, but has not sent a hello."""
        key = key or Keypair.generate()
        client = self.client(key, token=invite.token)
        await client.join(role, "p", name)
        return Guest(key, client)

    async def greet(self, guest: Guest, hello: Hello) -> None:
        """Opens the guest's stream, and waits until the storage peer sees it as live."""
        guest.session = await guest.client.connect(hello)
        self.stack.push_async_callback(guest.session.close)
        run_in_background(self.stack, guest.record_views())
        if self.storage_peer is not None:
            view = self.storage_peer.view
            await until(lambda: view.peer(hello.peer).is_live)

    async def enter(self, invite: Invite, name: str, role: Role = Role.TRAINER) -> Guest:
        """Returns a guest that has joined and is live, but has no weights."""
        guest = await self.admit(invite, name, role)
        await self.greet(guest, Hello(guest.key.peer_id, "p", role, name))
        return guest

    async def admit_with_node(
        self, invite: Invite, root: Path, role: Role
    ) -> tuple[Guest, GossipNetwork]:
        """Like `admit`, for a guest that also has a p2p node."""
        opening = gossip_network(root, invite, PeerConfig(listen=LOOPBACK), Recorder())
        network = await self.stack.enter_async_context(opening)
        self.stack.callback(network.close)
        return await self.admit(invite, root.name, role, load_key(root / KEY_FILE)), network

    async def open_peer(self, invite: Invite, root: Path) -> Agent:
        """Returns a further storage peer. It serves others, and takes part after `start`."""
        config = PeerConfig(name=root.name, role="storage", listen=LOOPBACK)
        access = await open_access(self.stack, invite, config, root, self.events, DEADLINE_S)
        return await open_peer(self.stack, access, config, root, self.events)

    async def start(self, peer: Agent) -> None:
        """Runs a peer, and waits until it has the weights."""
        self.tasks.append(run_in_background(self.stack, peer.run()))
        await self.until(lambda: peer.replica.has_weights and peer.view.peers)

    def check_alive(self) -> None:
        """Raises the error that has ended the service or a peer, if any has."""
        for task in self.tasks:
            if task.done():
                task.result()

    async def until(self, condition: Callable[[], object]) -> None:
        """Like `until`, but fails at once if the service or a peer fails."""
        await until(lambda: self.check_alive() or condition())

    async def order(self, kind: str, argument: str) -> str:
        """Sends a command of the organiser, and returns the answer."""
        return await self.client().command(self.run.run_key(), kind, argument)

    async def revoke(self, invite: Invite) -> str:
        return await self.order("revoke", f"invite:{get_token(invite).id}")

    def name_of(self, guest: Guest) -> str:
        return self.state.members[guest.key.peer_id].name

    def skip_wait(self) -> None:
        """Skips the seconds for which a restarted service waits for its peers before it writes."""
        self.running.service._barrier.open()


@asynccontextmanager
async def hosted(
    run: RunDir, *, with_storage_peer: bool = False, relay: str | None = None
) -> AsyncIterator[Hosted]:
    """Serves a run during the block. No request may hit a bug in the service or a peer."""
    events = Recorder()
    async with AsyncExitStack() as stack:
        service = averaging_service(run, run.manifest(), "127.0.0.1:0", events)
        host = Hosted(run, await stack.enter_async_context(service), stack, events)
        host.skip_wait()
        host.tasks.append(host.running.service_task)
        await host.until(lambda: not host.running.service.blocked_reason and host.state.number)
        if with_storage_peer:
            storage_peer = await app.open_storage_peer(
                stack, host.running, run, "127.0.0.1", 0, events, relay
            )
            host.storage_peer = storage_peer
            await host.start(storage_peer)
        yield host
        host.check_alive()
    assert not events.named("service-fault")
    assert not events.named("stream-failed")
