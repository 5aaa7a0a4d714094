"""A real host of a tiny run in the test's process, and guests that can send it anything."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decentra.auth.credentials import TrustChain, token_of
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.errors import DecentraError
from decentra.gossip.exchange import Exchange
from decentra.host import app
from decentra.host.service import RunningService, averaging_service
from decentra.peer.agent import Agent
from decentra.protocol.messages import Hello, Role, SwarmView
from decentra.runs.access import host_exchange
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import run_in_background
from tests.recorder import Recorder
from tests.runs import scratch_run

DEADLINE_S = 60.0
SCENARIO_S = 100.0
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
    settings.append("rounds.reducers=peers")  # so that a hostile guest gets tasks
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

    @property
    def to_host(self) -> Exchange:
        """A new exchange that reaches the host's storage peer through a tunnel."""
        exchange = host_exchange(self.client)
        exchange.me = self.key.peer_id
        return exchange

    async def record_views(self) -> None:
        assert self.session is not None
        with suppress(DecentraError):
            async for message in self.session.messages():
                if isinstance(message, SwarmView):
                    self.views.append(message)


@dataclass
class Hosted:
    """A run that is being host.

    Attributes:
        run: The run's folder.
        running: The averaging service and its server.
        stack: Closes the guests' clients and sessions at the end.
        storage_peer: The host's storage peer, if the test asked for one.
    """

    run: RunDir
    running: RunningService
    stack: AsyncExitStack
    storage_peer: Agent | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.running.port}"

    def invite(self, uses: int = 8, role: str | None = None) -> Invite:
        bootstrap = () if self.storage_peer is None else self.storage_peer.hello.addresses[:1]
        return self.run.make_invite(uses, bootstrap=bootstrap, services=(self.address,), role=role)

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
        guest.session = await guest.client.attend(hello)
        self.stack.push_async_callback(guest.session.close)
        run_in_background(self.stack, guest.record_views())
        if self.storage_peer is not None:
            view = self.storage_peer.view
            await until(lambda: view.peer(hello.peer).is_live)

    async def enter(self, invite: Invite, name: str, role: Role = Role.TRAINER) -> Guest:
        """Returns a guest that has joined and is live, but has no weights."""
        guest = await self.admit(invite, name, role)
        await self.greet(guest, Hello(guest.key.peer_id, "p", role, name, may_reduce=False))
        return guest

    async def order(self, kind: str, argument: str) -> str:
        """Sends a command of the organiser, and returns the answer."""
        return await self.client().command(self.run.run_key(), kind, argument)

    async def revoke(self, invite: Invite) -> str:
        return await self.order("revoke", f"invite:{token_of(invite).id}")

    def name_of(self, guest: Guest) -> str:
        peer = self.running.service.coordinator.find_peer(guest.key.peer_id)
        assert peer is not None
        return peer.name

    async def forget_peers(self) -> None:
        """Writes a checkpoint, so that after a restart only the rows on disk know the peers."""
        coordinator = self.running.service.coordinator
        coordinator.state.checkpoint_at = coordinator.number
        await self.revoke(self.invite())

    def skip_wait(self) -> None:
        """Skips the seconds for which a restarted service waits for its peers before it writes."""
        self.running.service.gate.open()


@asynccontextmanager
async def hosted(
    run: RunDir, *, with_storage_peer: bool = False, relay: str | None = None
) -> AsyncIterator[Hosted]:
    """Serves a run during the block. No call may hit a bug in the service."""
    events = Recorder()
    async with AsyncExitStack() as stack:
        service = averaging_service(run, run.manifest(), "127.0.0.1:0", events)
        host = Hosted(run, await stack.enter_async_context(service), stack)
        host.skip_wait()
        tasks = [host.running.service_task]
        if with_storage_peer:
            storage_peer = await app.open_storage_peer(
                stack, host.running, run, "127.0.0.1", 0, events, relay
            )
            host.storage_peer = storage_peer
            tasks.append(run_in_background(stack, storage_peer.run()))
            await until(lambda: storage_peer.replica.has_weights)
        yield host
        for task in tasks:
            if task.done():
                task.result()
    assert not events.named("service-fault")
