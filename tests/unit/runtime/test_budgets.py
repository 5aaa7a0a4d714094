"""An invite's budgets are capped however many keys use it, and its holders share them fairly."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.errors import Unreachable
from decentra.ids import Party, PeerId
from decentra.runtime.transport.allowance import HOLDER_TIME_S, Allowance, LoopTime
from decentra.runtime.transport.budget import Budget
from decentra.runtime.transport.fair_queue import (
    MAX_INVITE_BYTES,
    MIN_INVITE_TURNS,
    PIECE_BYTES,
    FairQueue,
)
from tests.sim.clock import now, run

ALLOWED_S = 10.0
ANNA = Party(PeerId("anna"), "friends")
MALLORY = Party(PeerId("mallory"), "public")


def public(name: object, *, is_observer: bool = False) -> Party:
    return Party(PeerId(str(name)), MALLORY.invite, is_observer)


# ---------------------------------------------------------------- memory

CHANGES = st.lists(
    st.tuples(
        st.sampled_from(["add", "resize", "discard"]),
        st.integers(0, 12),
        st.sampled_from("abc"),
        st.sampled_from("xyz"),
        st.integers(0, 10),
    ),
    max_size=60,
)


@given(CHANGES)
def test_no_history_exceeds_a_limit(changes: list[tuple[str, int, str, str, int]]) -> None:
    async def scenario() -> None:
        held: dict[int, tuple[str, str, int]] = {}
        budget = Budget[int](held.pop, max_items=40, max_per_group=20, max_per_holder=10)
        for change, item, group, holder, size in changes:
            if change == "add" and budget.add(item, holder, group=group, size=size):
                held[item] = (group, holder, size)
            elif change == "resize" and item in held:
                held[item] = (*held[item][:2], size)
                budget.resize(item, size)
            elif change == "discard":
                held.pop(item, None)
                budget.discard(item)

            of_groups = Counter[str]()
            of_holders = Counter[tuple[str, str]]()
            for its_group, its_holder, its_size in held.values():
                of_groups[its_group] += its_size
                of_holders[its_group, its_holder] += its_size
            assert len(budget) == len(held)
            assert of_groups.total() <= 40
            assert max(of_groups.values(), default=0) <= 20
            assert max(of_holders.values(), default=0) <= 10

    run(scenario())


def test_the_keys_of_one_invite_evict_only_each_other() -> None:
    async def scenario() -> None:
        evicted: list[str] = []
        budget = Budget[str](evicted.append, max_items=5, max_per_group=4, max_per_holder=4)
        for item in ("anna 1", "anna 2"):
            budget.add(item, "anna", group="friends")
        for number in range(100):
            budget.add(f"key {number}", f"key {number}", group="public")
        assert evicted == [f"key {number}" for number in range(97)]

    run(scenario())


# ---------------------------------------------------------------- turns


async def hold(turns: FairQueue, party: Party, num_bytes: int, duration_s: float) -> float:
    """Keeps a turn for a time, and returns when it began."""
    async with turns.take(party, num_bytes):
        began_s = now()
        await asyncio.sleep(duration_s)
    return began_s


def test_a_holder_waits_for_one_turn_of_each_other_however_many_they_queue() -> None:
    async def scenario() -> None:
        turns = FairQueue(lambda _size: ALLOWED_S, max_turns=1)
        observers = [public(number, is_observer=True) for number in range(40)]
        queued = asyncio.gather(*(hold(turns, each, 1, 1.0) for each in observers + [MALLORY] * 40))
        await asyncio.sleep(0.5)
        assert await hold(turns, ANNA, 1, 1.0) <= 2.0
        await queued

    run(scenario())


@pytest.mark.parametrize(
    ("num_bytes", "num_at_once"),
    [(MAX_INVITE_BYTES // 8, 8), (100 * MAX_INVITE_BYTES, MIN_INVITE_TURNS)],
)
def test_an_invite_has_as_many_turns_as_fit_and_others_do_not_wait(
    num_bytes: int, num_at_once: int
) -> None:
    async def scenario() -> None:
        turns = FairQueue(lambda _size: ALLOWED_S)
        parties = [*map(public, range(30)), ANNA]
        starts = await asyncio.gather(*(hold(turns, each, num_bytes, 1.0) for each in parties))
        assert starts[:-1].count(0.0) == num_at_once
        assert starts[-1] == 0.0

    run(scenario())


def test_a_slow_turn_ends_only_if_it_keeps_another_waiting() -> None:
    async def scenario() -> None:
        turns = FairQueue(lambda _size: ALLOWED_S, max_turns=1)
        slow = asyncio.create_task(hold(turns, MALLORY, 1, 1e6))
        await asyncio.sleep(100 * ALLOWED_S)
        assert not slow.done()
        arrival_s = now()
        assert await hold(turns, ANNA, 1, 1.0) <= arrival_s + 1.0
        with pytest.raises(Unreachable, match="others wait"):
            await slow

    run(scenario())


@pytest.mark.parametrize(("piece_s", "is_ended"), [(1.0, False), (3.0, True)])
def test_a_turn_is_judged_by_its_progress_and_not_by_its_size(
    piece_s: float, is_ended: bool
) -> None:
    async def read(num_bytes: int) -> bytes:
        await asyncio.sleep(piece_s)
        return bytes(num_bytes)

    async def upload(turns: FairQueue) -> None:
        async with turns.take(MALLORY, 40 * PIECE_BYTES) as turn:
            await turn.receive(read, turn.num_bytes)

    async def scenario() -> None:
        turns = FairQueue(lambda size: ALLOWED_S + 2 * size / PIECE_BYTES, max_turns=1)
        waiting = hold(turns, ANNA, 1, 1.0)
        outcome, began_s = await asyncio.gather(upload(turns), waiting, return_exceptions=True)
        assert isinstance(outcome, Unreachable) == is_ended
        assert began_s <= 40.0

    run(scenario())


@given(st.lists(st.tuples(st.integers(0, 5), st.floats(0, 4)), max_size=12))
def test_cancelled_requests_leave_nothing_behind(requests: list[tuple[int, float]]) -> None:
    async def scenario() -> None:
        turns = FairQueue(lambda _size: ALLOWED_S, max_turns=2)
        await asyncio.gather(
            *(
                asyncio.wait_for(hold(turns, public(key), MAX_INVITE_BYTES, 1.0), patience_s)
                for key, patience_s in requests
            ),
            return_exceptions=True,
        )
        arrival_s = now()
        starts = await asyncio.gather(hold(turns, public(0), 1, 1.0), hold(turns, ANNA, 1, 1.0))
        assert list(starts) == [arrival_s, arrival_s]

    run(scenario())


# ---------------------------------------------------------------- time, and bytes of the log


@pytest.mark.slow_variants
@pytest.mark.parametrize(("num_keys", "rate"), [(1, 4.0), (2, 8.0), (50, 10.0)])
def test_more_keys_do_not_raise_an_invites_rate(num_keys: int, rate: float) -> None:
    allowance = Allowance(invite_rate=10.0, holder_rate=4.0, free_debt=1.0)
    duration_s = 1000
    num_used = 0
    for tick in range(10 * duration_s):
        for party in map(public, range(num_keys)):
            if not allowance.wait_s(party, tick / 10):
                allowance.charge(party, 1.0, tick / 10)
                num_used += 1
    assert num_used == pytest.approx(rate * duration_s, rel=0.02)
    assert not allowance.wait_s(ANNA, duration_s)


def test_calls_that_wait_together_do_not_pass_together() -> None:
    async def scenario() -> None:
        time = LoopTime(0)

        async def call() -> None:
            await time.wait(MALLORY)
            time.charge(MALLORY, 0.01)

        time.charge(MALLORY, 1.0)
        await asyncio.gather(*(call() for _ in range(1000)))
        assert now() > 10.0 / HOLDER_TIME_S

    run(scenario())


def test_a_party_pays_for_the_time_in_which_it_runs_and_not_for_its_waits() -> None:
    cpu_s = 0.0

    async def work(spent_s: float) -> None:
        nonlocal cpu_s
        await asyncio.sleep(0)
        cpu_s += spent_s
        await asyncio.sleep(0)

    async def scenario() -> None:
        time = LoopTime(0, lambda: cpu_s)
        await asyncio.gather(time.run(ANNA, work(0.01)), time.run(MALLORY, work(10.0)))
        assert not time.wait_s(ANNA)
        assert time.wait_s(MALLORY) > 10.0

    run(scenario())
