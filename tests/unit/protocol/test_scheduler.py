"""Who reduces, and how many trainers take turns."""

from collections import Counter

import pytest

from decentra.config.resolve import MIN_SAMPLE_SIZE
from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.addresses import relayed_address
from decentra.protocol.coordination.client_sampling import ClientSampler
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.messages import Counters, Goodbye, Heartbeat, Role
from tests.support.coordinating import (
    ANNA,
    BEN,
    CLEO,
    HOST,
    TRUSTED,
    greet,
    manifest,
    merge,
    reducer_of,
    started,
    with_shares,
)

FRAGMENTS = [FragmentId(f"dense/{number}") for number in range(6)]


def loads(coordinator: Coordinator) -> Counter[PeerId]:
    coordinator.commit(0.0)
    return Counter(reducer_of(coordinator, fragment) for fragment in FRAGMENTS)


def with_two_reducers() -> Coordinator:
    coordinator, _ = started(manifest(FRAGMENTS), CLEO)
    for peer in (ANNA, BEN):
        greet(coordinator, peer, rights=TRUSTED, has_open_port=True)
    return coordinator


def test_a_host_behind_a_relay_leaves_all_fragments_to_peers_with_an_open_port() -> None:
    coordinator = with_two_reducers()
    relayed = relayed_address(f"/ip4/203.0.113.7/tcp/7410/p2p/{CLEO}", HOST)
    greet(coordinator, HOST, role=Role.STORAGE, addresses=(relayed,))
    assert loads(coordinator) == {ANNA: 3, BEN: 3}


@pytest.mark.parametrize("lacks", ["trust", "an open port", "weights"])
def test_a_reducer_needs_trust_an_open_port_and_weights(lacks: str) -> None:
    coordinator, _ = started(manifest(FRAGMENTS), BEN)
    greet(
        coordinator,
        ANNA,
        rights=log.Rights(is_trusted=lacks != "trust"),
        has_open_port=lacks != "an open port",
        has_weights=lacks != "weights",
    )
    assert loads(coordinator) == {HOST: 6}


def test_present_reducers_share_the_fragments_with_the_host() -> None:
    coordinator = with_two_reducers()
    assert loads(coordinator) == {HOST: 2, ANNA: 2, BEN: 2}
    coordinator.handle(ANNA, Goodbye("done"), 0.0)
    assert loads(coordinator) == {HOST: 3, BEN: 3}
    coordinator.command(log.Revocation(BEN, "out"), 0.0)
    assert loads(coordinator) == {HOST: 6}


def test_the_host_takes_the_fragments_of_a_reducer_while_it_fails_a_trainer() -> None:
    coordinator = with_two_reducers()
    coordinator.handle(CLEO, Heartbeat(1, Counters(), failed_peers=(ANNA, PeerId("nobody"))), 0.0)
    assert loads(coordinator) == {HOST: 4, BEN: 2}
    assert coordinator.peers[CLEO].failed_peers == {ANNA}, "unknown peers take no memory"
    coordinator.handle(CLEO, Heartbeat(1, Counters()), 0.0)
    assert loads(coordinator) == {HOST: 2, ANNA: 2, BEN: 2}


def test_a_fragment_with_one_trainer_goes_to_that_trainer_or_else_to_the_host() -> None:
    coordinator, _ = started(with_shares(2, 2), ANNA)
    greet(coordinator, BEN, rights=TRUSTED, has_open_port=True)
    coordinator.commit(0.0)
    assert coordinator.plan.reducers == (("expert.1/0", BEN), ("expert.1/1", BEN))


def test_each_of_many_trainers_gets_its_turn() -> None:
    """At least half of each turn goes to the trainers that have waited longest."""
    trainers = [PeerId(f"peer-{number}") for number in range(4 * MIN_SAMPLE_SIZE)]
    coordinator, _ = started(manifest(max_peers=99), *trainers)
    had_turn: set[PeerId] = set()
    for sequence_number in range(1, 9):
        turn = coordinator.plan.current_trainers
        assert len(turn) == MIN_SAMPLE_SIZE
        had_turn.update(turn)
        merge(coordinator, sequence_number, *turn)
    assert had_turn == set(trainers)


@pytest.mark.parametrize(("max_senders", "num_sampled"), [(None, 16), (20, 20), (32, 0)])
def test_trainers_are_sampled_only_beyond_the_recorded_number(
    max_senders: int | None, num_sampled: int
) -> None:
    run = manifest(max_peers=99)
    rounds = run.rounds.model_copy(update={"max_senders": max_senders})
    trainers = [PeerId(f"peer-{number}") for number in range(32)]
    coordinator, _ = started(run.model_copy(update={"rounds": rounds}), *trainers)
    assert len(coordinator.plan.current_trainers) == num_sampled


def test_trainers_rest_after_their_turn() -> None:
    trainers = [PeerId(f"peer-{number}") for number in range(12)]
    turns = ClientSampler()
    previous = turns.sample(trainers, size=4)
    for _ in range(20):
        current = turns.sample(trainers, size=4)
        assert set(current).isdisjoint(previous)
        previous = current
