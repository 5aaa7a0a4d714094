"""Placement: within capacity and range, least-held experts first, equal everywhere."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.errors import ConfigError
from decentra.ids import PeerId
from decentra.protocol.placement import adopted, check_experts, given_back, is_placed, place


def alone(num_experts: int) -> list[tuple[int, ...]]:
    return [(expert,) for expert in range(num_experts)]


def coverage(num_experts: int, present: dict[PeerId, tuple[int, ...]]) -> list[int]:
    """Holders of each expert."""
    return [sum(e in experts for experts in present.values()) for e in range(num_experts)]


names = st.text("abcdef", min_size=1, max_size=4).map(PeerId)


@st.composite
def swarms(draw: st.DrawFn) -> tuple[int, dict[PeerId, tuple[int, ...]]]:
    num_experts = draw(st.integers(1, 12))
    experts = st.sets(st.integers(0, num_experts - 1), max_size=num_experts).map(
        lambda s: tuple(sorted(s))
    )
    return num_experts, draw(st.dictionaries(names, experts, max_size=8))


@given(swarms(), names, st.integers(0, 15))
def test_capacity_range_and_least_held_first(
    swarm: tuple[int, dict[PeerId, tuple[int, ...]]], peer: PeerId, count: int
) -> None:
    num_experts, present = swarm
    chosen = place(peer, count, alone(num_experts), present)
    assert len(chosen) == min(count, num_experts) == len(set(chosen))
    assert check_experts(chosen, alone(num_experts)) == chosen
    others = {p: e for p, e in present.items() if p != peer}
    held = coverage(num_experts, others)
    left = [held[e] for e in range(num_experts) if e not in chosen]
    assert not chosen or not left or max(held[e] for e in chosen) <= min(left)


@given(swarms(), names, st.integers(0, 6))
def test_it_depends_on_who_is_here_and_not_on_the_order(
    swarm: tuple[int, dict[PeerId, tuple[int, ...]]], peer: PeerId, count: int
) -> None:
    num_experts, present = swarm
    backwards = dict(reversed(list(present.items())))
    assert place(peer, count, alone(num_experts), present) == place(
        peer, count, alone(num_experts), backwards
    )


@given(st.integers(1, 10), st.integers(1, 4), st.integers(1, 10))
def test_joining_one_by_one_spreads_evenly(num_experts: int, each: int, num_peers: int) -> None:
    present: dict[PeerId, tuple[int, ...]] = {}
    for index in range(num_peers):
        peer = PeerId(f"peer-{index}")
        present[peer] = place(peer, each, alone(num_experts), present)
    held = coverage(num_experts, present)
    assert max(held) - min(held) <= 1


def test_partners_differ() -> None:
    """Two pairs of peers that share both their experts would lose two experts at once."""
    present = {PeerId("a"): (0, 1), PeerId("b"): (2, 3)}
    third = place(PeerId("c"), 2, alone(4), present)
    assert third not in ((0, 1), (2, 3))


def test_unknown_experts_are_refused() -> None:
    with pytest.raises(ConfigError, match="experts 0 to 3"):
        check_experts((4,), alone(4))
    with pytest.raises(ConfigError):
        check_experts((-1,), alone(4))
    assert check_experts((3, 1, 3), alone(4)) == (1, 3)


@given(swarms(), st.sets(st.integers(0, 11)))
def test_orphans_are_adopted(
    swarm: tuple[int, dict[PeerId, tuple[int, ...]]], orphans: set[int]
) -> None:
    _, present = swarm
    free = {e for e in orphans if all(e not in held for held in present.values())}
    after = {**present, **adopted([(e,) for e in sorted(free)], present)}
    assert all(set(present[p]) <= set(after[p]) for p in present)
    assert not present or free <= {e for held in after.values() for e in held}


@given(swarms(), st.integers(0, 4))
def test_what_others_train_too_is_given_back(
    swarm: tuple[int, dict[PeerId, tuple[int, ...]]], count: int
) -> None:
    """One expert at a time, until each peer has its usual number or is the only one with its
    experts.
    """
    num_experts, present = swarm
    trained = [num > 0 for num in coverage(num_experts, present)]
    while changed := given_back(alone(num_experts), count, present, present):
        ((peer, experts),) = changed.items()
        assert len(present[peer]) == len(experts) + 1 > count
        present = {**present, peer: experts}
    assert trained == [num > 0 for num in coverage(num_experts, present)]
    held = coverage(num_experts, present)
    assert all(
        len(experts) <= count or all(held[expert] == 1 for expert in experts)
        for experts in present.values()
    )


def test_only_the_willing_give_experts_back_and_whole_groups() -> None:
    a, b, groups = PeerId("a"), PeerId("b"), [(0, 1), (2, 3), (4, 5)]
    present = {a: (0, 1, 2, 3), b: (2, 3, 4, 5)}
    assert given_back(groups, 2, {a: present[a]}, present) == {a: (0, 1)}
    assert given_back(groups, 3, {a: present[a]}, present) == {}
    assert given_back(groups, 2, {a: present[a]}, {a: present[a]}) == {}, "b is not here for good"


def test_experts_of_a_group_stay_together() -> None:
    groups = [(0, 1, 2), (3, 4, 5), (6, 7)]
    assert check_experts((4,), groups) == (3, 4, 5)
    a, b = PeerId("a"), PeerId("b")
    assert place(a, 2, groups, {b: (0, 1, 2)}) in ((3, 4, 5), (6, 7))
    assert place(a, 8, groups, {}) == tuple(range(8))
    assert place(a, 8, groups, {}, frozen=(6, 7)) == tuple(range(6))
    assert adopted([(0, 1, 2)], {a: (6, 7), b: (3, 4, 5)}) == {a: (0, 1, 2, 6, 7)}


@given(st.integers(1, 24), st.integers(1, 6), st.integers(0, 24))
def test_who_comes_again_keeps_what_it_was_given(num_experts: int, size: int, count: int) -> None:
    groups = [tuple(range(e, min(e + size, num_experts))) for e in range(0, num_experts, size)]
    count = min(count, num_experts)
    assert is_placed(len(place(PeerId("a"), count, groups, {})), count, groups)
