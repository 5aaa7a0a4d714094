"""Peers take the log from each other while the host is off, and notice a host with two logs."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from decentra.averaging.head_signatures import HeadSigner, LogVerifier
from decentra.errors import Refused, Unreachable
from decentra.gossip.log_client import LogClient
from decentra.gossip.messages import CompareHeads, FetchRequest
from decentra.ids import Buffer, PeerId
from decentra.peer import catch_up
from decentra.peer.neighbours import INTERVAL_S
from decentra.protocol import log
from decentra.protocol.forks import ForkKind
from decentra.protocol.messages import NO_DIGEST, Role
from decentra.storage.fork_evidence import read_forks
from tests.sim.clock import run
from tests.sim.invariants import check_all
from tests.sim.liar import LIES, Liar, Lie
from tests.sim.network import SimNetwork
from tests.sim.small_run import ANNA, BEN, CLEO, HOST
from tests.sim.world import SERVICE_KEY, World, start_run

DEADLINE_S = 10 * INTERVAL_S


def isolate(world: World, *peers: PeerId) -> None:
    for peer in peers:
        for other in (None, *world.machines):
            world.cut(peer, other)


async def switch_host_off(world: World) -> None:
    """Kills the host once the connected peers have its weights, and ends all cuts."""
    world.crash_service()
    await asyncio.sleep(2)
    world.crash(HOST)
    world.cuts.clear()


def has_same_weights(world: World, peer: PeerId, other: PeerId) -> bool:
    replica = world.agent(peer).replica
    expected = world.agent(other).replica
    is_at_same_entry = replica.is_up_to_date and replica.log.chain == expected.log.chain
    return is_at_same_entry and replica.weights.digests() == expected.weights.digests()


async def leave_behind(world: World, *peers: PeerId) -> None:
    """Lets the others make some rounds without these peers, and switches the host off."""
    await asyncio.sleep(INTERVAL_S)  # they save their contacts
    isolate(world, *peers)
    await world.until_commits(8)
    await switch_host_off(world)


async def check_that_run_goes_on(world: World) -> None:
    world.start_host()
    await world.until_all_move(2, 120)
    check_all(world)


# ---------------------------------------------------------------- catching up


def test_eight_peers_get_what_one_has_within_ten_intervals() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        others = [world.start(f"s{number}", Role.STORAGE).peer for number in range(7)]
        await leave_behind(world, *others)
        assert not any(has_same_weights(world, peer, ANNA) for peer in others)
        await world.until(lambda: all(has_same_weights(world, p, ANNA) for p in others), DEADLINE_S)
        check_all(world)

    run(scenario())


@pytest.mark.parametrize("max_kept_entries", [512, 2], ids=["near", "far"])
def test_a_trainer_learns_from_a_neighbour_that_its_delta_was_merged(
    monkeypatch: pytest.MonkeyPatch, max_kept_entries: int
) -> None:
    monkeypatch.setattr(catch_up, "MAX_KEPT_ENTRIES", max_kept_entries)

    async def scenario() -> None:
        world = await start_run(ANNA, BEN, step_s=1.0, rounds={"reducers": "host"})
        num_offers = len(world.offers)
        await world.until(lambda: any(offer.sender == BEN for offer in world.offers[num_offers:]))
        own_deltas = dict(world.agent(BEN).replica.log.own_deltas)
        isolate(world, BEN)
        await world.until_commits(8)
        await switch_host_off(world)
        await world.until(lambda: has_same_weights(world, BEN, ANNA), DEADLINE_S)
        check_all(world)
        assert world.agent(BEN).replica.log.own_deltas != own_deltas
        await check_that_run_goes_on(world)

    run(scenario())


def test_a_restarted_trainer_catches_up_with_a_peer_that_lacks_the_entries_between() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, BEN, step_s=1.0)
        world.start(CLEO, Role.STORAGE)
        await asyncio.sleep(2 * INTERVAL_S)
        world.crash(BEN)
        await world.until_commits(8)
        await switch_host_off(world)
        world.crash(ANNA)
        world.machines[CLEO].log_copy.entries.clear()

        world.start(BEN)
        await world.until(lambda: has_same_weights(world, BEN, CLEO), DEADLINE_S)
        assert world.agent(BEN).replica.log.has_skipped
        world.start(ANNA)
        await check_that_run_goes_on(world)

    run(scenario())


def test_a_party_with_many_identities_does_not_keep_a_peer_from_its_neighbours() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        world.start(BEN, Role.STORAGE)
        await leave_behind(world, BEN)
        world.cut(ANNA, BEN)
        ben = world.agent(BEN)
        open_stream = ben.ports.network.open

        async def open_or_stall(peer: PeerId, addresses: Sequence[str]) -> Any:
            if peer not in world.machines:
                await asyncio.Event().wait()
            return await open_stream(peer, addresses)

        async def call_under_new_names() -> None:
            for number in itertools.count():
                await ben.gossip.answer(PeerId(f"borrower-{number}"), CompareHeads(NO_DIGEST))
                await asyncio.sleep(0.25)

        ben.ports.network.open = open_or_stall
        flood = asyncio.create_task(call_under_new_names())
        await asyncio.sleep(INTERVAL_S)
        world.cuts.clear()
        await world.until(lambda: has_same_weights(world, BEN, ANNA), DEADLINE_S)
        assert flood.cancel()

        for number in range(100):
            ben.view.add_holder(PeerId(f"borrower-{number}"), is_known=False)
        assert ben.view.sources()[0] == ANNA

    run(scenario())


@pytest.mark.parametrize("lie", LIES, ids=lambda lie: lie.__name__)
def test_a_lying_neighbour_does_no_harm(lie: Lie) -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        world.start(BEN, Role.STORAGE)
        world.start(CLEO, Role.STORAGE)
        await leave_behind(world, BEN)
        Liar(world, world.agent(CLEO), lie, random.Random(0)).begin()
        world.cut(ANNA, BEN)
        await world.until(lambda: world.events_of(CLEO, "lied"), DEADLINE_S)
        await asyncio.sleep(6 * INTERVAL_S)
        world.cuts.clear()

        await world.until(lambda: has_same_weights(world, BEN, ANNA), DEADLINE_S)
        check_all(world)
        assert not world.agent(BEN).replica.log.revoked
        copied = world.machines[BEN].log_copy.entries
        assert copied.items() <= world.log_store.entries.items()

    run(scenario())


@pytest.mark.parametrize("is_slow", [False, True], ids=["false", "slow"])
def test_weights_come_from_another_peer_if_one_sends_them_badly(is_slow: bool) -> None:
    async def send_badly(_request: FetchRequest) -> Buffer:
        if is_slow:
            world.machines[CLEO].uplink.bytes_per_s = 0.1
        return bytes(80)

    async def scenario() -> None:
        world.start_host()
        world.start(ANNA)
        world.start(BEN, Role.STORAGE)
        world.start(CLEO, Role.STORAGE)
        await leave_behind(world, BEN)
        world.agent(CLEO).exchange.local.read_file = send_badly
        world.cut(ANNA, BEN)
        await world.until(lambda: world.events_of(BEN, "caught-up"), DEADLINE_S)
        world.cuts.clear()
        await world.until(lambda: has_same_weights(world, BEN, ANNA), 2 * DEADLINE_S)

    world = World(step_s=1.0)
    run(scenario())


def test_a_revocation_spreads_and_survives_a_restart_without_the_host() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        world.start(BEN, Role.STORAGE)
        world.start(CLEO, Role.STORAGE)
        await asyncio.sleep(2 * INTERVAL_S)
        isolate(world, BEN, CLEO)
        await world.order("revoke", CLEO)
        await world.until(lambda: world.agent(ANNA).replica.log.revoked)
        await switch_host_off(world)
        world.cut(ANNA, BEN)
        revoked = LogClient(world.agent(CLEO).exchange)
        assert await revoked.read_entries(BEN, world.agent(BEN).replica.log.chain.number - 1, 1)

        world.cuts.clear()
        await world.until(lambda: has_same_weights(world, BEN, ANNA), DEADLINE_S)
        await asyncio.sleep(1)
        world.crash(ANNA)
        world.crash(BEN)
        world.start(BEN, Role.STORAGE)
        await asyncio.sleep(INTERVAL_S)
        with pytest.raises((Refused, Unreachable)):  # the stream may end before the reason is read
            await revoked.read_state(BEN)
        world.start(ANNA)
        await world.until(lambda: BEN in world.agent(ANNA).view.holders, DEADLINE_S)

    run(scenario())


# ---------------------------------------------------------------- two logs


def evidence_at(world: World, peer: PeerId) -> set[ForkKind]:
    verifier = LogVerifier(world.manifest.run_id(), SERVICE_KEY.public)
    return set(read_forks(world.machines[peer].disk, verifier.check_fork))


def test_a_restored_host_is_described_as_such_and_its_lost_log_stays_lost() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        world.start(BEN, Role.STORAGE)
        await asyncio.sleep(2 * INTERVAL_S)
        isolate(world, ANNA)
        await asyncio.sleep(2)
        backup = world.backup()
        world.start(CLEO)
        world.cut(CLEO, ANNA)
        await world.until_commits(8)
        isolate(world, BEN)
        world.crash(CLEO)

        # Anna is welcomed to the older log, which the longer one of Ben would continue.
        world.restore_host(backup)
        world.reconnect(ANNA, None)
        await world.until(lambda: world.agent(ANNA).session.is_open)
        await asyncio.sleep(0.2)
        world.cut(ANNA, None)
        world.reconnect(ANNA, BEN)
        await asyncio.sleep(DEADLINE_S)
        assert not world.events_of(ANNA, "caught-up")

        world.reconnect(ANNA, None)
        world.reconnect(ANNA, HOST)
        await world.until(lambda: evidence_at(world, HOST), 3 * DEADLINE_S)
        assert evidence_at(world, ANNA) == {ForkKind.RESTORED}
        assert "restored from a backup" in world.agent(HOST).gossip.fork_watch.describe()
        world.cuts.clear()
        world.start(CLEO)
        await world.until_all_move(2, 200)
        check_all(world)

    run(scenario())


def test_a_host_that_got_its_entries_back_raises_no_alarm() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, BEN, step_s=1.0)
        backup = world.backup()
        await world.until_commits(8)
        world.restore_host(backup)
        await world.until_all_move(2, 60)
        await asyncio.sleep(3 * INTERVAL_S)
        assert not world.lost_entries
        assert not any(evidence_at(world, peer) for peer in world.machines)

    run(scenario())


def test_a_host_that_shows_one_peer_another_log_is_noticed_by_all() -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0)
        world.start(BEN, Role.STORAGE)
        await world.until(lambda: world.agent(BEN).replica.has_weights)
        world.cut(BEN, None)

        # The same process of the service signs another next entry for Ben.
        replica = world.agent(BEN).replica
        head = replica.log.signed_head
        signer = HeadSigner(SERVICE_KEY, world.manifest.run_id(), head.lineage, 0, 0.0, 0.0)
        entry = replace(replica.log.chain).append(log.Stopping("only for Ben"))
        replica.receive_entries([bytes(log.SIGNATURE_BYTES) + entry])
        replica.receive_signed_head(signer.sign(replica.log.chain, replica.log.state(), 0.0))

        await world.until(lambda: all(evidence_at(world, peer) for peer in world.machines), 60)
        for peer in world.machines:
            assert ForkKind.CONCURRENT in evidence_at(world, peer)
            assert "at the same time" in world.events_of(peer, "log-forked")[0]["reason"]

    run(scenario())


def test_an_unexpected_error_while_dialling_a_neighbour_does_not_end_the_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        world = await start_run(ANNA, step_s=1.0, rounds={"reducers": "host"})
        open_stream = SimNetwork.open
        callers = []

        async def open_or_fail(network: SimNetwork, peer: PeerId, addresses: Sequence[str]) -> Any:
            if peer != BEN:
                return await open_stream(network, peer, addresses)
            callers.append(network)
            raise ValueError("an error that no adapter has mapped")

        monkeypatch.setattr(SimNetwork, "open", open_or_fail)
        world.start(BEN)
        await world.until(lambda: callers, DEADLINE_S)
        await world.until_all_move(2, 120)
        assert not world.failures

    run(scenario())
