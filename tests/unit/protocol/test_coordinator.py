"""Which updates count, who merges and checks them, and when a run is over. Events in, entries and
messages out.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordinator import (
    ALL_AT_ONCE,
    DOUBTED_S,
    STUCK_S,
    TOGETHER_BYTES,
    Coordinator,
    assign,
)
from decentra.protocol.limits import first_limit
from decentra.protocol.membership import Send, Write
from decentra.protocol.messages import (
    NO_PEER,
    Assignment,
    Counters,
    Goodbye,
    Heartbeat,
    IncludedDelta,
    MissingWeights,
    ReducerComplaint,
    Role,
    Stamp,
    UpdateRejected,
    WitnessReport,
)
from tests.unit.protocol.coordinating import (
    DENSE,
    HOST,
    check_of,
    greet,
    manifest,
    merge,
    report,
    started,
    task_of,
)

A, B, C, D = map(PeerId, "abcd")


# ---------------------------------------------------------------- which updates count


def test_an_update_counts_once_a_second_peer_got_the_same_weights() -> None:
    for is_check_first in (False, True):
        one, _ = started(manifest(), A, B)
        task, made = task_of(one), report(one, 1, A, B)
        said = [
            (task.reducer, made),
            (task.witness, check_of(made)),
        ]
        for peer, message in reversed(said) if is_check_first else said:
            assert not one.commit(0.0)
            assert not one.handle(peer, message, 0.0)
        (write,) = one.commit(0.0)
        senders = log.Sender(A, "p", 1, 5), log.Sender(B, "p", 1, 5)
        assert write == Write(
            log.Commit(
                senders,
                (
                    log.Update(
                        DENSE,
                        made.update,
                        9,
                        made.weights,
                        (0, 1),
                        (5,),
                        reducer=task.reducer,
                        limit=first_limit(one.manifest),
                    ),
                ),
            )
        )
        assert not one.commit(0.0), "once"


def test_an_update_from_other_weights_than_the_newest_changes_nothing() -> None:
    one, _ = started(manifest(), A, B)
    late = report(one, 2, A)
    merge(one, 1, B)
    before = dict(one.fragment_states)
    assert one.handle(task_of(one).reducer, late, 0.0) == []
    one.handle(task_of(one).witness, check_of(late), 0.0)
    assert one.commit(0.0) == []
    assert one.fragment_states == before


def test_an_unchecked_update_does_not_count_after_peers_gave_the_log_a_later_checkpoint() -> None:
    one, _ = started(manifest(), A, B)
    task, made = task_of(one), report(one, 1, A)
    one.handle(task.reducer, made, 0.0)
    later = replace(one.fragment_states[DENSE], weights=Digest("later"), entry=900)
    one.follow(1000, replace(one._checkpoint(), fragment_states=(later,)))
    one.handle(task.witness, check_of(made), 0.0)
    assert one.commit(0.0) == []


def test_deltas_that_do_not_count_are_named() -> None:
    one, _ = started(manifest(), A, B, C, D)
    greet(one, HOST, role=Role.STORAGE)
    one.command(log.Revocation(D, "the organiser revoked it"), 0.0)
    one.commit(0.0)
    merge(one, 3, A)
    one.command(log.Rollback(((DENSE, Digest("0")),), "back"), 0.0)
    stamps = {
        A: Stamp("p", 3, 1),  # merged already
        B: Stamp("p", 3, 0),  # encoded before the weights went back
        C: Stamp("p", 3, 1),
        D: Stamp("p", 3, 1),  # revoked
        HOST: Stamp("p", 3, 1),  # trains nothing
        PeerId("stranger"): Stamp("p", 3, 1),
    }
    included = tuple(IncludedDelta(peer, stamp, 5) for peer, stamp in stamps.items())
    reducer = task_of(one).reducer
    (told,) = one.handle(reducer, report(one, 3, included=included), 0.0)
    assert told == Send(
        reducer,
        UpdateRejected(
            DENSE,
            "some of its deltas do not count any more",
            tuple(one for one in included if one.peer != C),
        ),
    )
    assert merge(one, 3, C), "and without them it does"


@pytest.mark.parametrize(
    ("process", "service", "counts"),
    [("new", "now", True), ("p", "now", False), ("new", "earlier", False)],
)
def test_a_delta_counts_only_between_the_newest_processes_of_its_trainer_and_the_service(
    process: str, service: str, counts: bool
) -> None:
    """Also where the trainer's stream has ended, as that of a laptop that sleeps."""
    one, _ = started(manifest(), B)
    one.plan = replace(one.plan, service="now")
    greet(one, A, may_reduce=False)
    one.detach(A, "p", 0.0)
    greet(one, A, process="new", may_reduce=False)
    one.detach(A, "new", 0.0)
    one.commit(0.0)
    told = one.handle(
        task_of(one).reducer,
        report(one, 1, included=(IncludedDelta(A, Stamp(process, 1, 0, service), 5),)),
        0.0,
    )
    assert (told == [], DENSE in one.reports) == (counts, counts)


@pytest.mark.parametrize(
    "changes",
    [
        {"included": ()},
        {"included": (IncludedDelta(A, Stamp("p", 1), 5),) * 2},
        {"included": (IncludedDelta(A, Stamp("p", 1), -1),)},
        {"included": (IncludedDelta(A, Stamp("p", 1), 1 << 50),)},
        {"tokens": (1, 2)},
        {"num_bytes": 0},
    ],
)
def test_an_update_with_a_wrong_account_is_made_again(changes: dict[str, object]) -> None:
    one, _ = started(manifest(), A, B)
    (told,) = one.handle(
        task_of(one).reducer,
        report(one, 1, **{"included": (IncludedDelta(A, Stamp("p", 1), 5),), **changes}),
        0.0,
    )
    assert isinstance(told, Send)
    assert isinstance(told.message, UpdateRejected)
    assert not one.reports


def test_two_peers_that_got_different_weights_both_hear_of_it() -> None:
    one, _ = started(manifest(), A, B)
    task, made = task_of(one), report(one, 1, A)
    one.handle(task.reducer, made, 0.0)
    one.handle(task.witness, WitnessReport(DENSE, made.start, made.update, Digest("others")), 0.0)
    assert {
        effect.peer: effect.message for effect in one.commit(0.0) if isinstance(effect, Send)
    } == dict.fromkeys((A, B), UpdateRejected(DENSE, "two peers got different weights"))
    assert one.fragment_states[DENSE].num_updates == 0
    assert merge(one, 1, A), "both try again"


def test_a_check_of_the_same_update_on_other_weights_does_not_count() -> None:
    """After a run went back, a delta that is offered again can give the same update."""
    one, _ = started(manifest(), A, B)
    task, made = task_of(one), report(one, 1, A)
    one.handle(
        task.witness, WitnessReport(DENSE, Digest("before"), made.update, Digest("others")), 0.0
    )
    one.handle(task.reducer, made, 0.0)
    assert one.commit(0.0) == []
    one.handle(task.witness, check_of(made), 0.0)
    assert one.commit(0.0)


def test_peers_that_were_not_asked_move_no_weights() -> None:
    one, _ = started(manifest(), A, B, C, D)
    task = task_of(one)
    x, y = (peer for peer in (A, B, C, D) if peer not in (task.reducer, task.witness))
    theirs = report(one, 1, x, weights="theirs")
    one.handle(x, theirs, 0.0)
    one.handle(y, check_of(theirs), 0.0)
    assert one.commit(0.0) == []


def test_peers_that_were_not_asked_stop_no_update() -> None:
    one, _ = started(manifest(), A, B, C, D)
    task, made = task_of(one), report(one, 1, A)
    x, y = (peer for peer in (A, B, C, D) if peer not in (task.reducer, task.witness))
    one.handle(task.reducer, made, 0.0)
    one.handle(x, WitnessReport(DENSE, made.start, made.update, Digest("others")), 0.0)
    assert one.commit(0.0) == []
    one.handle(y, report(one, 2, y), 0.0)
    assert one.commit(0.0) == []
    one.handle(task.witness, check_of(made), 0.0)
    assert one.commit(0.0)
    assert one.fragment_states[DENSE].weights == made.weights


def test_messages_about_unknown_fragments_and_peers_take_no_memory() -> None:
    one, _ = started(manifest(), A, B)
    for number in range(100):
        one.handle(
            A,
            WitnessReport(FragmentId(f"dense/{number + 1}"), Digest("s"), Digest("u"), Digest("w")),
            0.0,
        )
        one.handle(A, ReducerComplaint(PeerId(f"nobody-{number}"), "it is not there"), 0.0)
    assert not one.checks
    assert not one.stuck


# ---------------------------------------------------------------- the work for others


@pytest.mark.parametrize(("later_s", "is_preferred"), [(DOUBTED_S - 1, False), (DOUBTED_S, True)])
def test_a_reducer_that_most_others_cannot_use_is_replaced_for_a_while(
    later_s: float, is_preferred: bool
) -> None:
    one, _ = started(manifest(lease_s=10_000), A, B, C, D)
    first, now = task_of(one).reducer, STUCK_S
    x, y, z = (peer for peer in (A, B, C, D) if peer != first)
    one.handle(x, ReducerComplaint(first, "this is too old when the next one comes"), 0.0)
    for peer in (y, y, first):
        one.handle(peer, ReducerComplaint(first, "one of three"), now)
    one.commit(now)
    assert task_of(one).reducer == first
    one.handle(z, ReducerComplaint(first, "two of three"), now)
    one.commit(now)
    second = task_of(one)
    assert first not in (second.reducer, second.witness)
    one.tick(0.0, now + later_s)
    one.handle(second.reducer, Goodbye("done"), now + later_s)
    one.commit(now + later_s)
    assert (task_of(one).reducer == first) == is_preferred


def test_a_witness_that_does_not_check_is_replaced() -> None:
    one, _ = started(manifest(merge_s=10, lease_s=100), A, B, C)
    task, made = task_of(one), report(one, 1, A)
    one.handle(task.reducer, made, 0.0)
    for now, is_replaced in ((9.0, False), (10.0, True)):
        one.tick(0.0, now)
        assert one.commit(now) == []
        assert (task_of(one).witness != task.witness) == is_replaced
    assert task_of(one).reducer == task.reducer
    one.handle(task_of(one).witness, check_of(made), now)
    assert one.commit(now), "the same update counts"


def test_a_witness_is_replaced_also_where_all_others_have_failed_before() -> None:
    one, _ = started(manifest(merge_s=10, lease_s=1000), A, B, C)
    for serial, now in enumerate((10.0, 20.0, 30.0, 40.0), 1):
        before = task_of(one).witness
        one.handle(task_of(one).reducer, report(one, serial, A), now - 10)
        one.tick(0.0, now)
        one.commit(now)
        assert task_of(one).witness != before
        assert merge(one, serial, A, now=now)


def test_a_reducer_that_cannot_merge_is_replaced() -> None:
    one, _ = started(manifest(), A, B)
    first = task_of(one).reducer
    one.handle(first, report(one, 1, reason="no space left"), 0.0)
    one.commit(0.0)
    assert task_of(one).reducer != first


def test_a_peer_on_a_busy_machine_merges_for_others_once_it_has_time_again() -> None:
    one, _ = started(manifest(), A, B, C)
    first = task_of(one).reducer
    one.handle(first, Heartbeat(1, Counters(), is_slow=True), 0.0)
    one.commit(0.0)
    task = task_of(one)
    assert first not in (task.reducer, task.witness)
    one.handle(first, Heartbeat(1, Counters()), 0.0)
    one.handle(task.reducer, Goodbye("done"), 0.0)
    one.commit(0.0)
    assert task_of(one).reducer == first


fragments = [FragmentId(f"dense/{number}") for number in range(8)]
peers = st.sampled_from([A, B, C, D])
sizes = st.dictionaries(
    st.sampled_from(fragments), st.sampled_from([0, 1000, 100_000, 1 << 20, 30 << 20]), min_size=1
)


@given(sizes, st.data())
def test_work_goes_to_those_that_can_do_it_and_stays_there(
    sizes: dict[FragmentId, int], data: st.DataObject
) -> None:
    able = {fragment: data.draw(st.sets(peers)) for fragment in sizes}
    doubted, storage_peers = (
        data.draw(st.sets(peers, max_size=2)),
        data.draw(st.sets(peers, max_size=1)),
    )
    tasks = assign(sizes, able, storage_peers, dict.fromkeys(doubted, 0.0))
    assert [task.fragment for task in tasks] == sorted(
        fragment for fragment in sizes if able[fragment]
    )
    for task in tasks:
        others = able[task.fragment] - {task.reducer}
        assert task.reducer in able[task.fragment]
        assert task.witness in (others or {NO_PEER})
        assert task.reducer not in doubted or able[task.fragment] <= doubted
        assert task.witness in storage_peers | doubted or not (others & storage_peers) - doubted
    assert assign(sizes, able, storage_peers, dict.fromkeys(doubted, 0.0), before=tasks) == tasks


def test_large_fragments_spread_and_small_ones_go_to_one_reducer() -> None:
    able = dict.fromkeys(fragments, (A, B, C, D))
    large = assign(dict.fromkeys(fragments, 10 << 20), able)
    assert sorted(task.reducer for task in large) == sorted((A, B, C, D) * 2)
    small = assign(dict.fromkeys(fragments, TOGETHER_BYTES // 32), able)
    assert len({task.reducer for task in small}) == 1


def test_work_moves_only_to_even_it_out() -> None:
    able, large = dict.fromkeys(fragments[:4], (A, B)), dict.fromkeys(fragments[:4], 10 << 20)
    before = assign(large, able)
    joined = assign(large, dict.fromkeys(fragments[:4], (A, B, C)), before=before)
    assert [task.reducer for task in joined] == [task.reducer for task in before], (
        "no peer has more than twice its share"
    )
    all_at_one = [Assignment(fragment, A) for fragment in fragments]
    after = assign(
        dict.fromkeys(fragments, 10 << 20),
        dict.fromkeys(fragments, (A, B, C, D)),
        before=all_at_one,
    )
    assert Counter(task.reducer for task in after)[A] == 4


def test_of_many_trainers_each_gets_its_turn() -> None:
    trainers = [PeerId(f"peer-{number}") for number in range(4 * ALL_AT_ONCE)]
    one, _ = started(manifest(), *trainers)
    asked = set[PeerId]()
    for serial in range(1, 9):
        turns = one.plan.turns
        assert len(turns) == ALL_AT_ONCE
        asked |= set(turns)
        merge(one, serial, *turns)
    assert asked == set(trainers), (
        "at least half of the turns are for those that have waited longest"
    )


# ---------------------------------------------------------------- going back, and the end


def test_weights_that_no_peer_has_are_given_up_for_the_newest_that_one_has() -> None:
    one, _ = started(manifest(rollback_s=60, lease_s=1000), A, B)
    merge(one, 1, A)
    old = one.fragment_states[DENSE]
    merge(one, 2, A)
    one.handle(A, Goodbye("done"), 0.0)
    one.handle(
        B, Heartbeat(1, Counters(), lacks=(MissingWeights(DENSE, old.entry, old.weights),)), 0.0
    )
    assert one.tick(0.0, 1.0) == []
    assert one.tick(0.0, 60.0) == []
    (write,) = one.tick(0.0, 61.0)
    assert isinstance(write, Write)
    assert isinstance(write.entry, log.Rollback)
    assert (write.entry.weights, write.entry.keeps_progress) == (((DENSE, Digest("0+1")),), True)


@pytest.mark.parametrize(
    ("host_entry", "peer_entry", "peer_weights", "taken"),
    [
        (90, 500, "b" * 64, "a" * 64),
        (1, 500, "b" * 64, "b" * 64),
        (1, 1, "b" * 64, None),
        (1, 500, "no digest", None),
    ],
    ids=["host", "peer", "both far behind", "malformed"],
)
def test_weights_that_the_log_does_not_name_come_from_the_host_or_else_from_a_peer(
    host_entry: int, peer_entry: int, peer_weights: Digest, taken: str | None
) -> None:
    """Not those that are far behind: the organiser decides whether so much training is given up."""
    one, _ = started(manifest(rollback_s=60, lease_s=1000), B, A)
    for serial in range(1, 100):
        merge(one, serial, A)
    one.host, before = HOST, one.fragment_states[DENSE].weights
    one.handle(
        A,
        Heartbeat(1, Counters(), lacks=(MissingWeights(DENSE, peer_entry, peer_weights),)),
        0.0,
    )
    greet(
        one,
        B,
        lacks=(MissingWeights(DENSE, peer_entry - 1, Digest("c" * 64) if taken else peer_weights),),
    )
    greet(
        one, HOST, role=Role.STORAGE, lacks=(MissingWeights(DENSE, host_entry, Digest("a" * 64)),)
    )
    one.tick(0.0, 1.0)
    one.tick(0.0, 61.0)
    assert one.fragment_states[DENSE].weights == (taken or before)


def test_a_host_alone_waits_for_peers_with_newer_weights_until_the_run_is_stopped() -> None:
    one, _ = started(manifest(lease_s=1e6), A)
    old = one.fragment_states[DENSE]
    merge(one, 1, A)
    one.host = HOST
    one.handle(A, Goodbye("good night"), 0.0)
    greet(one, HOST, role=Role.STORAGE, lacks=(MissingWeights(DENSE, old.entry, old.weights),))
    assert one.tick(0.0, 1.0) + one.tick(0.0, 36_000.0) == []
    assert "newest weights" in one.waits_for(36_000.0)
    one.command(log.Stopping("enough"), 36_000.0)
    assert one.tick(0.0, 36_001.0) == []
    assert not is_over(one, 36_060.0)
    assert one.fragment_states[DENSE].weights == old.weights
    one.handle(HOST, Heartbeat(one.number, Counters()), 36_060.0)
    assert is_over(one, 36_060.0)


def test_an_unchecked_update_does_not_count_when_its_reducer_leaves() -> None:
    one, _ = started(manifest(), A, B)
    reducer = task_of(one).reducer
    one.handle(reducer, report(one, 1, A, B), 0.0)
    one.handle(reducer, Goodbye("done"), 0.0)
    assert not one.commit(0.0)


def is_over(one: Coordinator, now: float) -> bool:
    one.tick(0.0, now)
    one.commit(now)
    return one.is_over


def test_a_run_ends_when_all_have_given_their_last_work() -> None:
    one, _ = started(manifest(), A, B)
    one.command(log.Stopping("enough"), 0.0)
    one.handle(A, Heartbeat(1, Counters(), is_done=True), 0.0)
    assert not is_over(one, 1.0)
    one.handle(B, Heartbeat(1, Counters(), is_done=True), 1.0)
    assert is_over(one, 1.0)


def test_a_run_ends_without_a_peer_that_is_never_done() -> None:
    """It has as long as any other merge, counted from the end on and not from the newest merge."""
    one, _ = started(manifest(merge_s=30, lease_s=20), A, B)
    merge(one, 1, A, B, now=5.0)

    def beat(now: float) -> None:
        for peer in (A, B):
            one.handle(peer, Heartbeat(1, Counters(), is_done=peer == A), now)

    beat(1000.0)
    one.command(log.Stopping("enough"), 1000.0)
    assert not is_over(one, 1000.0)
    beat(1015.0)
    assert not is_over(one, 1029.0)
    beat(1030.0)
    assert is_over(one, 1030.0)


def test_the_last_weights_wait_for_the_host() -> None:
    one, _ = started(manifest(), A, B)
    one.host = HOST
    greet(one, HOST, role=Role.STORAGE)
    one.commit(0.0)
    merge(one, 1, A)
    one.command(log.Stopping("enough"), 0.0)
    for peer in (A, B):
        one.handle(peer, Heartbeat(1, Counters(), is_done=True), 0.0)
    assert not is_over(one, 1.0)
    one.handle(HOST, Heartbeat(one.fragment_states[DENSE].entry, Counters()), 1.0)
    assert is_over(one, 1.0)
