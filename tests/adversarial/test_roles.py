"""Each role may only do its part, and revoking an invite excludes all peers that used it."""

from pathlib import Path

import pytest

from decentra.averaging.client import AveragingClient
from decentra.config import Manifest
from decentra.errors import Refused, Revoked
from decentra.gossip.download import Downloader
from decentra.gossip.exchange import Exchange
from decentra.ids import FragmentId, PeerId, compute_digest
from decentra.protocol.messages import DeltaId, Goodbye, Hello, Role, UpdateReport
from decentra.protocol.requests import DeltaHeader, GetBlob, PutDeltas, PutLog, PutUpdates
from tests.support.hosting import Guest, Hosted, hosted, new_run, run_scenario, until
from tests.support.local_service import chunks_of

DENSE = FragmentId("dense/0")
MAX_WEIGHTS_BYTES = 1 << 20
JUNK = b"junk"


async def put_delta(host: Hosted, guest: Guest) -> None:
    header = DeltaHeader(DENSE, DeltaId("p", 1, term_id=host.state.term.id), (1,), len(JUNK))
    await guest.client.upload(PutDeltas((header,)), chunks_of(JUNK))


def test_only_live_trainers_send_deltas_and_only_trusted_peers_updates(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            invite = host.invite()
            trainer = await host.enter(invite, "anna")
            observer = await host.admit(invite, "observer", Role.OBSERVER)
            non_trainers = [
                observer,
                await host.enter(invite, "storage", Role.STORAGE),
                await host.admit(invite, "never connected"),
            ]
            for guest in non_trainers:
                with pytest.raises(Refused, match=r"only (the )?trainers"):
                    await put_delta(host, guest)
            assert not host.storage_peer.delta_queues.get_queue(DENSE).deltas

            report = UpdateReport(
                DENSE, 1, host.state.host, compute_digest(JUNK), len(JUNK), (), (1,)
            )
            for guest in (trainer, *non_trainers):
                with pytest.raises(Refused, match="only trusted peers"):
                    await guest.client.upload(PutUpdates((report,)), chunks_of(JUNK))
            with pytest.raises(Refused, match="only trainers and storage peers"):
                await observer.client.upload(PutLog(()), chunks_of())

            await put_delta(host, trainer)
            await trainer.session.send(Goodbye("done"))
            await until(lambda: not host.storage_peer.view.peer(trainer.key.peer_id).is_live)
            with pytest.raises(Refused, match="only trainers"):
                await put_delta(host, trainer)

    run_scenario(scenario())


async def assert_every_call_is_revoked(
    client: AveragingClient, manifest: Manifest, peer: PeerId, role: Role
) -> None:
    calls = [
        client.status(manifest),
        client.get_blob(GetBlob(manifest.layout_digest), pytest.fail),
        client.upload(PutLog(()), chunks_of()),
        client.log(),
        client.evaluations(),
        client.describe(),
        client.join(role, "p", "again"),
        client.connect(Hello(peer, "p", role, "again")),
    ]
    for call in calls:
        with pytest.raises(Revoked):
            await call


def test_a_revocation_holds_for_trainers_and_observers_across_restarts(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        manifest = run.manifest()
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
                await guest.client.join(role, "p", "other")
        async with hosted(run) as host:
            await host.revoke(leaked_invite)
        async with hosted(run) as host:
            await host.client(honest.key, credentials=honest.client.credentials).status(manifest)
            for role, guest in guests.items():
                client = host.client(guest.key, credentials=guest.client.credentials)
                await assert_every_call_is_revoked(client, manifest, guest.key.peer_id, role)
                # The guest has seen the honest peer's credentials, but they are of no use to it.
                with pytest.raises(Refused, match="signed by"):
                    await host.client(guest.key, credentials=honest.client.credentials).status(
                        manifest
                    )

    run_scenario(scenario())


def test_peers_end_the_stream_of_a_revoked_observer_and_refuse_new_ones(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path), with_storage_peer=True) as host:
            peer = await host.open_peer(host.invite(), tmp_path / "second")
            invite = host.invite(role=Role.OBSERVER)
            observer, network = await host.admit_with_node(invite, tmp_path / "eve", Role.OBSERVER)
            credentials = observer.client.credentials
            exchange = Exchange(network, lambda: credentials, lambda _: peer.hello.addresses)
            weights = GetBlob(peer.view.state.rules.weights.initial[DENSE], DENSE)

            async def download() -> bytes:
                downloader = Downloader(exchange.request)
                return await downloader.download(weights, MAX_WEIGHTS_BYTES, [peer.hello.peer])

            with pytest.raises(Refused, match="has no revocation list yet"):
                await download()
            await host.start(peer)
            assert await download() == await observer.download(weights)

            await host.revoke(invite)
            await until(lambda: peer.view.state.revoked)
            await until(lambda: not network._idle[peer.hello.peer][0].stream.is_open)
            with pytest.raises(Refused, match="revoked"):
                await download()
            with pytest.raises(Revoked):
                await observer.download(weights)

    run_scenario(scenario())


def test_the_observers_of_one_invite_do_not_evict_the_connections_of_peers(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path)) as host:
            admitted = host.running.server._listener._admitted
            admitted._max_items = 8
            admitted._grace_s = 0.0
            await host.enter(host.invite(), "anna")
            connections = list(admitted._slots)

            invite = host.invite(role=Role.OBSERVER)
            for _ in range(12):
                await host.admit(invite, "observer", Role.OBSERVER)
            assert connections
            assert all(connection in admitted for connection in connections)

    run_scenario(scenario())
