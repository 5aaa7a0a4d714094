"""Splits a model's experts into shares and groups. `Manifest.expert_groups` explains groups."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import ceil

from decentra.config.sections import PlacementSpec
from decentra.ids import consecutive_runs

MAX_MOVABLE_GROUPS = 8  # there are more if a peer trains fewer experts than such a group has
MAX_FIXED_GROUPS = 32  # the end of each share may add one

Experts = tuple[int, ...]


def even_shares(num_experts: int, placement: PlacementSpec) -> list[Experts]:
    """Splits the experts that are not frozen into `num_shares` shares, none of them empty."""
    frozen = set(placement.frozen_experts)
    trainable = tuple(expert for expert in range(num_experts) if expert not in frozen)
    num_shares = min(placement.num_shares or 1, len(trainable))
    return _split_evenly(trainable, num_shares)


def fixed_groups(num_experts: int, placement: PlacementSpec, max_size: int) -> list[Experts]:
    """Splits each share into groups, so that no group reaches into two shares."""
    group_size = min(max_size, ceil(num_experts / MAX_FIXED_GROUPS))
    groups = []
    for experts in (*even_shares(num_experts, placement), placement.frozen_experts):
        # A fragment's name can only express consecutive experts.
        for consecutive in consecutive_runs(experts):
            groups += _split_evenly(consecutive, ceil(len(consecutive) / group_size))
    return sorted(groups)


def movable_groups(num_experts: int, placement: PlacementSpec, max_size: int) -> list[Experts]:
    """Fills groups in order, and starts a new one between a frozen and a trained expert."""
    group_size = min(max_size, ceil(num_experts / MAX_MOVABLE_GROUPS))
    frozen = set(placement.frozen_experts)
    groups = [[0]]
    for expert in range(1, num_experts):
        group = groups[-1]
        is_alike = (group[0] in frozen) == (expert in frozen)
        if is_alike and len(group) < group_size:
            group.append(expert)
        else:
            groups.append([expert])
    return [tuple(group) for group in groups]


def _split_evenly(experts: Sequence[int], num_parts: int) -> list[Experts]:
    """Returns consecutive parts whose sizes differ by at most one, the larger ones first."""
    size, num_larger = divmod(len(experts), num_parts)
    starts = [index * size + min(index, num_larger) for index in range(num_parts + 1)]
    return [tuple(experts[start:end]) for start, end in pairwise(starts)]
