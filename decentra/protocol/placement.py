"""Which peer trains which experts: rendezvous hashing under capacity, sticky, least-held experts
first. No I/O, no clock, no randomness.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache

from decentra.errors import ConfigError
from decentra.ids import PeerId

Placement = Mapping[PeerId, tuple[int, ...]]


@lru_cache(maxsize=1 << 14)
def rendezvous(*parts: str) -> int:
    """Highest-random-weight score of a pairing (Thaler and Ravishankar 1998): equal everywhere,
    uniform, no state.
    """
    return int.from_bytes(hashlib.sha256("\0".join(parts).encode()).digest()[:8], "big")


Groups = Sequence[tuple[int, ...]]  # the experts of a group are placed together


def check_experts(
    experts: Sequence[int], groups: Groups, frozen: Collection[int] = ()
) -> tuple[int, ...]:
    """Sorted, distinct, in range and not frozen, or ConfigError; with those that are placed
    together with them.
    """
    num_experts = sum(map(len, groups))
    for expert in experts:
        if not 0 <= expert < num_experts:
            raise ConfigError(
                f"expert {expert} is out of range: this run has experts 0 to {num_experts - 1}"
            )
        if expert in frozen:
            raise ConfigError(
                f"expert {expert} is frozen in this run (placement.frozen_experts), so it is not trained; choose another"
            )
    return tuple(e for group in groups if set(group) & set(experts) for e in group)


def place(
    peer: PeerId, count: int, groups: Groups, present: Placement, frozen: Collection[int] = ()
) -> tuple[int, ...]:
    """Whole groups for a newcomer, given what present peers hold: ``count`` experts or more, and
    none of the ``frozen`` ones.

    The least-held experts come first; among equals, those whose other holders share least with this
    choice so far (so that no two peers mirror each other and every pair of experts has independent
    holders); then by rendezvous score.
    """
    holders = {
        g: [other for other, experts in present.items() if other != peer and g[0] in experts]
        for g in groups
        if g[0] not in frozen
    }
    chosen: list[tuple[int, ...]] = []
    while sum(map(len, chosen)) < count and (free := [g for g in holders if g not in chosen]):
        partners = Counter(p for g in chosen for p in holders[g])
        chosen.append(
            min(
                free,
                key=lambda g: (
                    len(holders[g]),
                    sum(partners[p] for p in holders[g]),
                    rendezvous(peer, str(g[0])),
                ),
            )
        )
    return tuple(sorted(e for group in chosen for e in group))


def grow_share(
    owned: Collection[int],
    count: int,
    groups: Groups,
    shares: Iterable[Collection[int]],
    frozen: Collection[int] = (),
) -> tuple[int, ...]:
    """Adds whole groups to a fixed share: those with the fewest owners, among equals the lowest.

    Args:
        owned: The share so far, all of which stays; empty for a new owner.
        count: The number of experts to reach.
        groups: The run's groups of experts.
        shares: The experts of every owner, present or not.
        frozen: Experts that no peer gets.

    Returns:
        The share, sorted. It has fewer than ``count`` experts only if the run has no more.
    """
    num_owners = Counter(expert for experts in shares for expert in experts)
    share = set(owned)
    for group in sorted(groups, key=lambda group: (num_owners[group[0]], group)):
        if len(share) < count and group[0] not in frozen:
            share.update(group)
    return tuple(sorted(share))


def is_placed(num_held: int, count: int, groups: Groups) -> bool:
    """Whether a peer with this number of experts has as many groups as ``place`` would give it."""
    return count <= num_held < count + max(map(len, groups))


def adopted(orphans: Groups, present: Placement) -> dict[PeerId, tuple[int, ...]]:
    """The experts of each peer once every group of orphans has one holder more: the peer that
    trains fewest, among equals by rendezvous score.

    Only the peers that change.
    """
    changed: dict[PeerId, tuple[int, ...]] = {}
    for group in sorted(orphans):
        now = {**present, **changed}
        if now:
            peer = min(now, key=lambda p: (len(now[p]), rendezvous(p, str(group[0]))))
            changed[peer] = tuple(sorted({*now[peer], *group}))
    return changed


def given_back(
    groups: Groups, count: int, willing: Placement, present: Placement
) -> dict[PeerId, tuple[int, ...]]:
    """Experts that one of the ``willing`` can leave to others, since it has more than ``count`` and
    another peer trains them too. One peer at a time.
    """
    num_trainers = Counter(expert for experts in present.values() for expert in experts)
    for peer in sorted(
        (p for p, experts in willing.items() if len(experts) > count),
        key=lambda p: (-len(willing[p]), p),
    ):
        experts, own = willing[peer], present.get(peer, ())
        others = {
            group: num_trainers[group[0]] - (group[0] in own)
            for group in groups
            if group[0] in experts
        }
        if free := [
            group for group, num in others.items() if num and len(experts) - len(group) >= count
        ]:
            most = max(free, key=lambda group: (others[group], group))
            return {peer: tuple(expert for expert in experts if expert not in most)}
    return {}
