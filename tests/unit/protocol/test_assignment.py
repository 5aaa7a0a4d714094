"""How the fragments are spread over reducers and witnesses."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from decentra.ids import FragmentId, PeerId
from decentra.protocol.assignment import BATCH_BYTES, Workers, assign, assign_to_host
from decentra.protocol.messages import NO_PEER, Assignment
from tests.unit.protocol.coordinating import ANNA, BEN, CLEO, DORA, HOST

FRAGMENTS = [FragmentId(f"dense/{number}") for number in range(8)]
PEERS = (ANNA, BEN, CLEO, DORA)
LARGE_BYTES = 10 << 20

peers = st.sampled_from(PEERS)
sizes = st.sampled_from([0, 1000, 100_000, 1 << 20, 30 << 20])


def all_able(*able: PeerId) -> Workers:
    return Workers(dict.fromkeys(FRAGMENTS, able))


def reducers_of(assignments: list[Assignment]) -> list[PeerId]:
    return [assignment.reducer for assignment in assignments]


@given(st.dictionaries(st.sampled_from(FRAGMENTS), sizes, min_size=1), st.data())
def test_work_goes_to_peers_that_can_do_it_and_stays_there(
    update_bytes: dict[FragmentId, int], data: st.DataObject
) -> None:
    able = {fragment: data.draw(st.sets(peers)) for fragment in update_bytes}
    doubted = data.draw(st.sets(peers, max_size=2))
    storage_peers = data.draw(st.sets(peers, max_size=1))
    workers = Workers(able, storage_peers, doubted=dict.fromkeys(doubted, 0.0))

    assignments = assign(update_bytes, workers)

    assignable = sorted(fragment for fragment in update_bytes if able[fragment])
    assert [assignment.fragment for assignment in assignments] == assignable
    for assignment in assignments:
        candidates = able[assignment.fragment]
        others = candidates - {assignment.reducer}
        assert assignment.reducer in candidates
        assert assignment.witness in (others or {NO_PEER})
        if candidates - doubted:
            assert assignment.reducer not in doubted
        if (others & storage_peers) - doubted:
            assert assignment.witness in storage_peers
    assert assign(update_bytes, workers, previous=assignments) == assignments


def test_large_fragments_are_spread_evenly() -> None:
    assignments = assign(dict.fromkeys(FRAGMENTS, LARGE_BYTES), all_able(*PEERS))
    assert Counter(reducers_of(assignments)) == dict.fromkeys(PEERS, 2)


def test_small_fragments_go_to_one_reducer() -> None:
    assignments = assign(dict.fromkeys(FRAGMENTS, BATCH_BYTES // 32), all_able(*PEERS))
    assert len(set(reducers_of(assignments))) == 1


def test_work_stays_while_no_peer_has_more_than_twice_the_mean() -> None:
    update_bytes = dict.fromkeys(FRAGMENTS[:4], LARGE_BYTES)
    before = assign(update_bytes, all_able(ANNA, BEN))
    after = assign(update_bytes, all_able(ANNA, BEN, CLEO), previous=before)
    assert reducers_of(after) == reducers_of(before)


def test_a_peer_keeps_no_more_than_twice_the_mean() -> None:
    before = [Assignment(fragment, ANNA) for fragment in FRAGMENTS]
    after = assign(dict.fromkeys(FRAGMENTS, LARGE_BYTES), all_able(*PEERS), previous=before)
    assert reducers_of(after).count(ANNA) == 4


def test_with_the_host_as_the_only_reducer_a_fragment_that_it_lacks_waits() -> None:
    held, missing = FRAGMENTS[:2]
    workers = Workers({held: (ANNA, HOST), missing: (ANNA, BEN)})
    assert assign_to_host([held, missing], workers, HOST) == [Assignment(held, HOST, ANNA)]


def test_peers_with_an_open_port_reduce_unless_they_have_failed() -> None:
    update_bytes = dict.fromkeys(FRAGMENTS, LARGE_BYTES)
    workers = replace(all_able(*PEERS), hidden={CLEO, DORA})
    assert Counter(reducers_of(assign(update_bytes, workers))) == {ANNA: 4, BEN: 4}

    slow = replace(workers, doubted={ANNA: 0.0, BEN: 0.0})
    assert set(reducers_of(assign(update_bytes, slow))) == {ANNA, BEN}

    failed = replace(slow, failed_reducers={ANNA, BEN})
    assert Counter(reducers_of(assign(update_bytes, failed))) == {CLEO: 4, DORA: 4}
