"""Splits a model's experts into shares and groups. `Manifest.expert_groups` explains groups."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import ceil

from decentra.config.sections import PlacementSpec

USUAL_MOVABLE_GROUPS = 8
MAX_MOVABLE_GROUP_SIZE = 4  # the smallest machine has to hold a whole group
MAX_FIXED_GROUPS = 32  # the end of each share may add one

Experts = tuple[int, ...]


def even_shares(num_experts: int, placement: PlacementSpec) -> list[Experts]:
    """Splits the experts into `num_shares` shares, none of them empty."""
    return _split_evenly(range(num_experts), min(placement.num_shares or 1, num_experts))


def fixed_groups(num_experts: int, placement: PlacementSpec, max_size: int) -> list[Experts]:
    """Splits each share into groups, so that no group reaches into two shares."""
    group_size = min(max_size, ceil(num_experts / MAX_FIXED_GROUPS))
    groups = []
    for share in even_shares(num_experts, placement):
        groups += _split_evenly(share, ceil(len(share) / group_size))
    return groups


def movable_groups(num_experts: int, max_size: int) -> list[Experts]:
    """Fills groups of one size in order. The last one may be smaller."""
    group_size = min(max_size, MAX_MOVABLE_GROUP_SIZE, ceil(num_experts / USUAL_MOVABLE_GROUPS))
    experts = tuple(range(num_experts))
    return [experts[start : start + group_size] for start in range(0, num_experts, group_size)]


def _split_evenly(experts: Sequence[int], num_parts: int) -> list[Experts]:
    """Returns consecutive parts whose sizes differ by at most one, the larger ones first."""
    size, num_larger = divmod(len(experts), num_parts)
    starts = [index * size + min(index, num_larger) for index in range(num_parts + 1)]
    return [tuple(experts[start:end]) for start, end in pairwise(starts)]
