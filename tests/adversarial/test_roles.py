"""What each role may do, and that a revoked invite ends all that came with it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from decentra.auth.keys import load_key
from decentra.config import PeerConfig
from decentra.errors import Refused, RejectedPayload, Revoked, Unreachable
from decentra.gossip.exchange import Exchange
from decentra.gossip.messages import DeltaHeader, Get, Subscribe, UpdateHeader
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.peer.app import open_peer
from decentra.protocol.bounds import MAX_COUNT
from decentra.protocol.effects import Send
from decentra.protocol.messages import Goodbye, Hello, Role, Stamp, UpdateRejected
from decentra.runs.access import HOST, PeerNetwork, gossip_network, open_access
from decentra.runtime.event_loop import run_beside
from tests.adversarial.hosting import Guest, hosted, new_run, run_story, until
from tests.recorder import Recorder
from tests.unit.protocol import coordinating

DENSE = FragmentId("dense/0")
LOOPBACK = ("/ip4/127.0.0.1/tcp/0",)


async def push(guest: Guest, sender: PeerId | None = None) -> None:
    exchange = guest.to_host
    exchange.me = sender or exchange.me
    await exchange.push(HOST, [(DeltaHeader(DENSE, Stamp("p", 1), (1,), 4), b"junk")])


def test_only_present_trainers_send_deltas(tmp_path: Path) -> None:
    async def story() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            invite = host.invite()
            trainer = await host.enter(invite, "anna")
            others = [
                await host.admit(invite, "observer", Role.OBSERVER),
                await host.enter(invite, "storage", Role.STORAGE),
                await host.admit(invite, "never greeted"),
            ]
            for guest in others:
                with pytest.raises(Refused, match="only trainers"):
                    await push(guest)
            with pytest.raises((Refused, Unreachable)):
                await push(others[0], trainer.key.peer_id)
            reducer = host.storage_peer.merging.reducer
            assert not reducer.inbox

            await push(trainer)
            assert list(reducer.inbox[DENSE]) == [trainer.key.peer_id]
            await trainer.session.send(Goodbye("done"))
            await until(lambda: not host.storage_peer.connection.peer(trainer.key.peer_id).is_live)
            with pytest.raises(Refused, match="only trainers"):
                await push(trainer)
            await host.revoke(invite)
            await until(lambda: not reducer.inbox[DENSE])

    run_story(story())


def test_a_revoked_invite_ends_peers_and_observers_after_a_checkpoint_and_restarts(
    tmp_path: Path,
) -> None:
    async def story() -> None:
        run = new_run(tmp_path)
        async with hosted(run) as host:
            bad = host.invite()
            good = host.invite()
            guests = {
                Role.TRAINER: await host.admit(bad, "mallory"),
                Role.OBSERVER: await host.admit(bad, "observer", Role.OBSERVER),
            }
            honest = await host.admit(good, "anna")
            for role, guest in guests.items():  # new credentials stay bound to the first invite
                guest.client._token = good.token
                await guest.client.join(role, "p", "other", is_returning=True)
            await host.forget_peers()
        async with hosted(run) as host:
            assert not host.running.service.coordinator.peers
            await host.revoke(bad)
            await host.forget_peers()
        async with hosted(run) as host:
            await host.client(honest.key, credentials=honest.client.credentials).status()
            for role, guest in guests.items():
                client = host.client(guest.key, credentials=guest.client.credentials)
                for attempt in (
                    client.status(),
                    client.log(),
                    client.progress(),
                    client.describe(),
                    client.join(role, "p", "again", is_returning=True),
                    client.attend(Hello(guest.key.peer_id, "p", role, "again")),
                ):
                    with pytest.raises(Revoked):
                        await attempt
                # peers show their credentials to each other
                with pytest.raises(Refused, match="signed by"):
                    await host.client(guest.key, credentials=honest.client.credentials).status()

    run_story(story())


def test_a_revoked_observer_gets_nothing_from_other_peers_not_even_on_an_open_stream(
    tmp_path: Path,
) -> None:
    async def story() -> None:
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
                key.peer_id,
                PeerNetwork(gossip, observer.client, lambda: HOST),
                lambda: observer.client.credentials,
                lambda *_: "",
                lambda _: peer.hello.addresses,
            )
            weights = Get(access.manifest.genesis[DENSE], DENSE)

            async def fetch() -> None:
                await exchange.fetch(weights, 1 << 20, [peer.hello.peer])

            with pytest.raises(Unreachable, match="does not know yet who is revoked"):
                await fetch()
            run_beside(host.stack, peer.run())
            await until(lambda: peer.replica.has_weights)
            await fetch()
            await observer.to_host.fetch(weights, 1 << 20)

            await host.revoke(invite)
            await until(lambda: peer.connection.swarm.revoked)
            for _ in ("the open stream", "a new one"):
                with pytest.raises(Unreachable, match="revoked"):
                    await fetch()
            with pytest.raises(Unreachable):
                await observer.to_host.fetch(weights, 1 << 20)

    run_story(story())


def test_a_revocation_ends_a_subscription_to_updates(tmp_path: Path) -> None:
    async def story() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            invite = host.invite()
            observer = await host.admit(invite, "observer", Role.OBSERVER)
            start = host.run.manifest().genesis[DENSE]
            following = asyncio.create_task(
                observer.to_host.follow(HOST, Subscribe(((DENSE, start),)))
            )
            await until(lambda: host.storage_peer.exchange.subscriptions)
            await host.revoke(invite)
            host.storage_peer.merging.keep([UpdateHeader(DENSE, start, digest_of(b"new"), b"new")])
            with pytest.raises(Refused, match="revoked"):
                await following

    run_story(story())


def test_a_reducer_cannot_fill_the_memory_of_its_listeners(tmp_path: Path) -> None:
    async def story() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            start = host.run.manifest().genesis[DENSE]

            async def flood(_want: Subscribe, after: int) -> tuple[int, list[UpdateHeader]]:
                if after:
                    raise Refused("the listener took them all")
                return 1, 1000 * [UpdateHeader(DENSE, start, digest_of(b"new"), b"new")]

            host.storage_peer.merging.updates = flood
            listener = (await host.admit(host.invite(), "anna")).to_host
            listener.local = host.storage_peer.merging
            with pytest.raises(RejectedPayload, match="updates at a time"):
                await listener.follow(HOST, Subscribe(((DENSE, start),)))

    run_story(story())


def test_the_observers_of_one_invite_do_not_push_out_the_peers(tmp_path: Path) -> None:
    async def story() -> None:
        async with hosted(new_run(tmp_path)) as host:
            admitted = host.running.server._listener._admitted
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

    run_story(story())


def test_a_reducer_cannot_use_up_the_serials_of_a_trainer() -> None:
    coordinator, _ = coordinating.started(coordinating.manifest(), "anna", "ben")
    reducer = coordinating.task_of(coordinator).reducer
    forged = coordinating.report(coordinator, MAX_COUNT, PeerId("anna"))
    (answer,) = coordinator.handle(reducer, forged, 0.0)
    assert isinstance(answer, Send)
    assert isinstance(answer.message, UpdateRejected)
