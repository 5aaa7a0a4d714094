"""Each role may only do its part, and revoking an invite excludes all peers that used it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from decentra.auth.keys import load_key
from decentra.averaging.client import AveragingClient
from decentra.config import PeerConfig
from decentra.errors import Refused, RejectedPayload, Revoked, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import DeltaHeader, FetchRequest, Subscribe, UpdatePacket
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.peer.app import open_peer
from decentra.protocol.bounds import MAX_COUNT
from decentra.protocol.effects import Send
from decentra.protocol.messages import Goodbye, Hello, Role, Stamp, UpdateRejected
from decentra.runs.access import HOST, PeerNetwork, gossip_network, open_access
from decentra.runtime.event_loop import run_in_background
from tests.adversarial.hosting import Guest, hosted, new_run, run_scenario, until
from tests.recorder import Recorder
from tests.unit.protocol import coordinating

DENSE = FragmentId("dense/0")
MAX_WEIGHTS_BYTES = 1 << 20
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)


async def push(guest: Guest, sender: PeerId | None = None) -> None:
    """Pushes a delta to the host, in the guest's own name or in that of `sender`."""
    exchange = guest.to_host
    exchange.me = sender or exchange.me
    await exchange.push(HOST, [(DeltaHeader(DENSE, Stamp("p", 1), (1,), 4), b"junk")])


def test_only_live_trainers_send_deltas(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            invite = host.invite()
            trainer = await host.enter(invite, "anna")
            non_trainers = [
                await host.admit(invite, "observer", Role.OBSERVER),
                await host.enter(invite, "storage", Role.STORAGE),
                await host.admit(invite, "never attended"),
            ]
            for guest in non_trainers:
                with pytest.raises(Refused, match="only trainers"):
                    await push(guest)
            with pytest.raises((Refused, Unreachable)):
                await push(non_trainers[0], trainer.key.peer_id)
            reducer = host.storage_peer.reducer
            assert not reducer.inbox(DENSE).deltas

            await push(trainer)
            assert list(reducer.inbox(DENSE).deltas) == [trainer.key.peer_id]
            await trainer.session.send(Goodbye("done"))
            await until(lambda: not host.storage_peer.view.peer(trainer.key.peer_id).is_live)
            with pytest.raises(Refused, match="only trainers"):
                await push(trainer)
            await host.revoke(invite)
            await until(lambda: not reducer.inbox(DENSE).deltas)

    run_scenario(scenario())


async def assert_every_call_is_revoked(client: AveragingClient, peer: PeerId, role: Role) -> None:
    calls = [
        client.status(),
        client.log(),
        client.evaluations(),
        client.describe(),
        client.join(role, "p", "again", is_returning=True),
        client.attend(Hello(peer, "p", role, "again")),
    ]
    for call in calls:
        with pytest.raises(Revoked):
            await call


def test_a_revocation_holds_for_trainers_and_observers_across_checkpoints_and_restarts(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        async with hosted(run) as host:
            leaked_invite = host.invite()
            valid_invite = host.invite()
            guests = {
                Role.TRAINER: await host.admit(leaked_invite, "mallory"),
                Role.OBSERVER: await host.admit(leaked_invite, "observer", Role.OBSERVER),
            }
            honest = await host.admit(valid_invite, "anna")
            # New credentials stay bound to the first invite.
            for role, guest in guests.items():
                guest.client._token = valid_invite.token
                await guest.client.join(role, "p", "other", is_returning=True)
            await host.forget_peers()
        async with hosted(run) as host:
            assert not host.running.service.coordinator.peers
            await host.revoke(leaked_invite)
            await host.forget_peers()
        async with hosted(run) as host:
            await host.client(honest.key, credentials=honest.client.credentials).status()
            for role, guest in guests.items():
                client = host.client(guest.key, credentials=guest.client.credentials)
                await assert_every_call_is_revoked(client, guest.key.peer_id, role)
                # The guest has seen the honest peer's credentials, but they are of no use to it.
                with pytest.raises(Refused, match="signed by"):
                    await host.client(guest.key, credentials=honest.client.credentials).status()

    run_scenario(scenario())


def test_peers_refuse_a_revoked_observer_even_on_an_open_stream(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            events = Recorder()
            config = PeerConfig(name="second", role="storage", listen=LOOPBACK)
            root = tmp_path / "second"
            access = await open_access(host.stack, host.invite(), config, root, events, 30.0)
            peer = await open_peer(host.stack, access, config, root, events)

            invite = host.invite(role="observer")
            gossip = await host.stack.enter_async_context(
                gossip_network(tmp_path / "observer", invite, PeerConfig(listen=()), events)
            )
            key = load_key(tmp_path / "observer/identity.key")
            observer = await host.admit(invite, "observer", Role.OBSERVER, key)
            exchange = Exchange(
                me=key.peer_id,
                network=PeerNetwork(gossip, observer.client, lambda: HOST),
                credentials=lambda: observer.client.credentials,
                check=lambda *_: "",
                addresses=lambda _: peer.hello.addresses,
            )
            weights = FetchRequest(access.manifest.genesis[DENSE], DENSE)

            async def fetch() -> None:
                await exchange.fetch(weights, MAX_WEIGHTS_BYTES, [peer.hello.peer])

            with pytest.raises(Unreachable, match="does not know yet who is revoked"):
                await fetch()
            run_in_background(host.stack, peer.run())
            await until(lambda: peer.replica.has_weights)
            await fetch()
            await observer.to_host.fetch(weights, MAX_WEIGHTS_BYTES)

            await host.revoke(invite)
            await until(lambda: peer.view.swarm.revoked)
            for _ in ("the open stream", "a new one"):
                with pytest.raises(Unreachable, match="revoked"):
                    await fetch()
            with pytest.raises(Unreachable):
                await observer.to_host.fetch(weights, MAX_WEIGHTS_BYTES)

    run_scenario(scenario())


def test_a_revocation_ends_a_subscription_to_updates(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            invite = host.invite()
            observer = await host.admit(invite, "observer", Role.OBSERVER)
            start = host.run.manifest().genesis[DENSE]
            subscription = Subscribe(((DENSE, start),))
            following = asyncio.create_task(observer.to_host.subscribe(HOST, subscription))
            await until(lambda: host.storage_peer.exchange.subscriptions)
            await host.revoke(invite)
            host.storage_peer.exchange.local.store_updates(
                [UpdatePacket(DENSE, start, digest_of(b"new"), b"new")]
            )
            with pytest.raises(Refused, match="revoked"):
                await following

    run_scenario(scenario())


def test_a_reducer_cannot_fill_the_memory_of_its_subscribers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            start = host.run.manifest().genesis[DENSE]

            async def flood(_want: Subscribe, after: int) -> tuple[int, list[UpdatePacket]]:
                if after:
                    raise Refused("the subscriber accepted them all")
                return 1, 1000 * [UpdatePacket(DENSE, start, digest_of(b"new"), b"new")]

            host.storage_peer.exchange.local.wait_for_updates = flood
            anna = await host.admit(host.invite(), "anna")
            subscriber = anna.to_host
            subscriber.local = host.storage_peer.exchange.local
            with pytest.raises(RejectedPayload, match="updates at a time"):
                await subscriber.subscribe(HOST, Subscribe(((DENSE, start),)))

    run_scenario(scenario())


def test_the_observers_of_one_invite_do_not_evict_the_connections_of_peers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path)) as host:
            admitted = host.running.server._access.listener._admitted
            admitted._max_items = 8
            admitted._grace_s = 0.0
            anna = await host.enter(host.invite(), "anna")
            owner = f"peer {anna.key.peer_id}"
            connections = admitted.held_by(owner)
            assert connections

            invite = host.invite(role="observer")
            for _ in range(12):
                await host.admit(invite, "observer", Role.OBSERVER)
            assert admitted.held_by(owner) == connections

    run_scenario(scenario())


def test_a_reducer_cannot_use_up_the_serials_of_a_trainer() -> None:
    coordinator, _ = coordinating.started(coordinating.manifest(), "anna", "ben")
    reducer = coordinating.task_of(coordinator).reducer
    forged = coordinating.report(coordinator, MAX_COUNT, PeerId("anna"))
    (answer,) = coordinator.handle(reducer, forged, 0.0)
    assert isinstance(answer, Send)
    assert isinstance(answer.message, UpdateRejected)
