"""Pure functions that assign the experts of an MoE model to peers.

Each peer trains a subset of the experts, called its *share*. Experts are assigned in fixed groups,
starting with the groups that have the fewest trainers. A group without a trainer is *orphaned*.
Rendezvous hashing breaks ties, so the result does not depend on the order of the peers.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache

from decentra.config.rules import Rules
from decentra.errors import ConfigError
from decentra.ids import PeerId

Group = tuple[int, ...]  # experts that are always placed together
Placement = Mapping[PeerId, tuple[int, ...]]  # the experts of each peer


@lru_cache(maxsize=1 << 14)
def rendezvous(*parts: str) -> int:
    """Returns a uniformly distributed hash of the arguments that is the same on every machine.

    This is the "highest random weight" of Thaler and Ravishankar (1998).
    """
    digest = hashlib.sha256("\0".join(parts).encode()).digest()
    return int.from_bytes(digest[:8], "big")


def check_experts(experts: Sequence[int], groups: Sequence[Group]) -> tuple[int, ...]:
    """Validates the experts that a peer requests, and extends the request to whole groups.

    Args:
        experts: The requested experts, in any order.
        groups: The run's groups of experts.

    Returns:
        The sorted experts of all groups that contain a requested expert.

    Raises:
        ConfigError: An expert does not exist.
    """
    num_experts = sum(len(group) for group in groups)
    for expert in experts:
        if not 0 <= expert < num_experts:
            raise ConfigError(
                f"expert {expert} is out of range: this run has experts 0 to {num_experts - 1}"
            )
    requested = set(experts)
    completed: list[int] = []
    for group in groups:
        if requested.intersection(group):
            completed.extend(group)
    return tuple(completed)


def place(
    peer: PeerId,
    count: int,
    groups: Sequence[Group],
    placement: Placement,
    max_held_experts: int | None = None,
) -> tuple[int, ...]:
    """Chooses whole groups of experts for a new peer.

    Args:
        peer: The new peer.
        count: The target number of experts.
        groups: The run's groups of experts.
        placement: The experts of each connected peer.
        max_held_experts: The maximum number of experts that fit in the new peer's memory. The peer
            always gets at least one group.

    Returns:
        The sorted experts. There are fewer than `count` only if the run has no more experts, or if
        the next group would exceed `max_held_experts`.
    """
    others = {other: experts for other, experts in placement.items() if other != peer}
    owners = {  # only for the groups that can still be chosen
        group: [other for other, experts in others.items() if group[0] in experts]
        for group in groups
    }
    overlap_counts = Counter[PeerId]()  # per peer, how many of the chosen groups it also holds

    def sort_key(group: Group) -> tuple[int, int, int]:
        # Avoid giving two peers the same groups: if both left, several experts would be orphaned.
        overlap = sum(overlap_counts[other] for other in owners[group])
        return len(owners[group]), overlap, rendezvous(peer, str(group[0]))

    selected: list[int] = []
    while owners and len(selected) < count:
        best = min(owners, key=sort_key)
        if selected and not can_hold(len(selected) + len(best), max_held_experts):
            break
        selected.extend(best)
        overlap_counts.update(owners.pop(best))
    return tuple(sorted(selected))


def grow_share(
    owned: Collection[int],
    count: int,
    groups: Sequence[Group],
    shares: Iterable[Collection[int]],
) -> tuple[int, ...]:
    """Extends a peer's fixed expert subset by whole groups.

    Groups with the fewest owners are added first, and ties go to the lowest-numbered group.

    Args:
        owned: The peer's current experts, which are all kept; empty for a new owner.
        count: The target number of experts.
        groups: The run's groups of experts.
        shares: The experts of every owner, including disconnected owners.

    Returns:
        The sorted experts. There are fewer than `count` only if the run has no more experts.
    """
    num_owners = _count_owners(shares)
    share = set(owned)
    for group in sorted(groups, key=lambda group: (num_owners[group[0]], group)):
        if len(share) < count:
            share.update(group)
    return tuple(sorted(share))


def is_placed(num_held: int, count: int, groups: Sequence[Group]) -> bool:
    """Returns whether `place` could have given `num_held` experts to a peer that wants `count`."""
    largest_group = max(len(group) for group in groups)
    return count <= num_held < count + largest_group


def adopt(
    orphans: Sequence[Group],
    reassignable: Placement,
    max_held_experts: Mapping[PeerId, int | None] = {},
) -> Placement:
    """Assigns each orphaned group to the peer with the fewest experts that has capacity for it.

    A group that fits on no peer remains unassigned.

    Args:
        orphans: Groups that no peer trains.
        reassignable: The peers that accept more experts.
        max_held_experts: The maximum number of experts for each peer. Unlimited by default.

    Returns:
        The complete new assignment of each peer that received a group.
    """
    current = dict(reassignable)
    changes = {}
    for group in sorted(orphans):
        candidates = {
            peer: experts
            for peer, experts in current.items()
            if can_hold(len(experts) + len(group), max_held_experts.get(peer))
        }
        if candidates:
            adopter = _least_loaded_peer(candidates, group)
            current[adopter] = tuple(sorted({*current[adopter], *group}))
            changes[adopter] = current[adopter]
    return changes


def num_needed_members(rules: Rules) -> int | None:
    """Returns the members that a run needs to judge its guests, or None if it does not judge them.

    The judge needs two members, and every expert needs one.
    """
    if not rules.aggregation.judges_guests:
        return None
    return max(2, math.ceil(rules.experts.num_experts / rules.experts.share_size()))


def can_hold(num_experts: int, max_held_experts: int | None) -> bool:
    """Returns whether `num_experts` is within a peer's limit. None means that there is no limit."""
    return max_held_experts is None or num_experts <= max_held_experts


def release_group(
    groups: Sequence[Group], count: int, reassignable: Placement, loaded: Placement
) -> Placement:
    """Unassigns one group from one overloaded peer, if another peer also trains that group.

    Args:
        groups: The run's groups of experts.
        count: The default number of experts per peer. No peer is left with fewer.
        reassignable: The peers that may lose experts. Peers with more experts are considered first.
        loaded: The experts of the peers that have finished downloading the weights.

    Returns:
        The affected peer with its remaining experts; empty if no group can be unassigned.
    """
    num_trainers = _count_owners(loaded.values())
    overloaded = [peer for peer, experts in reassignable.items() if len(experts) > count]
    for peer in sorted(overloaded, key=lambda peer: (-len(reassignable[peer]), peer)):
        experts = reassignable[peer]
        num_others = num_trainers - Counter(loaded.get(peer, ()))
        releasable = []
        for group in groups:
            is_shared = group[0] in experts and num_others[group[0]] > 0
            if is_shared and len(experts) - len(group) >= count:
                releasable.append((num_others[group[0]], group))
        if releasable:
            _, best_covered = max(releasable)
            return {peer: tuple(expert for expert in experts if expert not in best_covered)}
    return {}


def _least_loaded_peer(placement: Placement, group: Group) -> PeerId:
    """Returns the peer with the fewest experts. A hash breaks ties."""
    first_expert = str(group[0])
    ranks = {}
    for peer, experts in placement.items():
        ranks[peer] = (len(experts), rendezvous(peer, first_expert))
    return min(ranks, key=ranks.__getitem__)


def _count_owners(expert_sets: Iterable[Collection[int]]) -> Counter[int]:
    num_owners = Counter[int]()
    for experts in expert_sets:
        num_owners.update(experts)
    return num_owners
