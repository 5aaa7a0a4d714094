"""Assigns the experts of an MoE model to trainers, and reassigns them as trainers join and leave.

Each trainer trains a subset of the experts, called its *share*. With fixed shares, a trainer owns
its experts permanently. Otherwise, an expert that has lost its last trainer is *orphaned*, and
another trainer *adopts* it.

`placement` contains the selection algorithms. This module applies them to a run, and returns the
changes as entries for the run log. It performs no I/O.
"""

import shlex
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.config.rules import ExpertRules
from decentra.errors import Refused
from decentra.ids import name_experts
from decentra.protocol import log, participation, placement
from decentra.protocol.coordination.membership import Membership, PeerRecord
from decentra.protocol.messages import Hello


@dataclass
class ExpertPlacer:
    """Decides which experts each trainer has.

    Attributes:
        membership: The run's peers and their liveness.
        rules: The run's experts, and how they are shared out.
        orphaned_since: Maps each orphaned expert to the time when it lost its last trainer.
    """

    membership: Membership
    rules: ExpertRules
    orphaned_since: dict[int, float] = field(default_factory=dict)

    def assign_experts(self, hello: Hello, now: float) -> tuple[int, ...]:
        """Returns the experts to assign to a connecting trainer.

        Raises:
            Refused: Expert subsets are fixed, and the trainer's invite does not allow its request.
        """
        if self.rules.has_fixed_shares:
            return self._fixed_share(hello)
        return self._movable_experts(hello, now)

    def rebalance(self, now: float, abandoned: Collection[int] = ()) -> list[log.Placed]:
        """Reassigns orphaned experts, or unassigns extra experts that other peers now train.

        Args:
            now: The current time.
            abandoned: The experts of a peer that has left permanently. They are reassigned
                immediately. Other orphaned experts are reassigned after
                `placement.adoption_timeout_s`, in case their trainer reconnects.

        Returns:
            The entries for the trainers whose experts change.
        """
        if self.membership.state.is_stopping or self.rules.has_fixed_shares:
            return []
        # A guest's work on an expert counts only beside a member's, so it covers nothing.
        present = self.membership.without_guests(self.membership.present_trainers())
        trainers = [record for record in present if not record.is_done]
        orphans = self._orphans(trainers)
        self.orphaned_since = {expert: self.orphaned_since.get(expert, now) for expert in orphans}
        due_experts = set()
        for expert, orphaned_at in self.orphaned_since.items():
            if expert in abandoned or now >= orphaned_at + self.rules.adoption_timeout_s:
                due_experts.add(expert)
        return self._reassign(due_experts, trainers)

    def rebalance_for_round(self) -> list[log.Placed]:
        """Rebalances the experts among the participants of the round that has just opened."""
        state = self.membership.state
        if state.open_round is None or self.rules.has_fixed_shares:
            return []
        trainers = self._expected_trainers()
        return self._reassign(self._orphans(trainers), trainers)

    def _expected_trainers(self) -> list[PeerRecord]:
        names = {participant.name for participant in participation.expected(self.membership.state)}
        return [record for record in self.membership.peers.values() if record.name in names]

    def _reassign(
        self, due_experts: Collection[int], trainers: list[PeerRecord]
    ) -> list[log.Placed]:
        groups = self.rules.groups
        reassignable = {
            record.peer: record.experts for record in trainers if not record.chose_experts
        }
        orphans = [group for group in groups if group[0] in due_experts]
        max_held_experts = {record.peer: record.max_held_experts for record in trainers}
        changes = placement.adopt(orphans, reassignable, max_held_experts)
        if not changes:
            # A new peer may leave before it has downloaded the weights, so until then it does not
            # count as covering its experts.
            loaded = {record.peer: record.experts for record in trainers if record.has_weights}
            changes = placement.release_group(groups, self.rules.share_size(), reassignable, loaded)
        return [log.Placed(peer, experts) for peer, experts in changes.items()]

    def _orphans(self, trainers: list[PeerRecord]) -> list[int]:
        covered_experts = {expert for trainer in trainers for expert in trainer.experts}
        return [expert for expert in range(self.rules.num_experts) if expert not in covered_experts]

    def _fixed_share(self, hello: Hello) -> tuple[int, ...]:
        """Returns the trainer's current experts, plus any additional experts that it requests."""
        state = self.membership.state
        groups = self.rules.groups
        member = state.members[hello.peer]
        owned = member.experts
        shares = [share.experts for share in state.shares()]
        default_size = len(owned) or self.rules.share_size(len(shares))
        default = placement.grow_share(owned, default_size, groups, shares)
        if hello.experts is not None:
            requested = placement.check_experts((*owned, *hello.experts), groups)
        elif hello.num_experts is not None:
            requested = placement.grow_share(owned, hello.num_experts, groups, shares)
        else:
            return default

        # Restrict overlap with other peers' experts. `decentra pull --without PEER` resets all of
        # that peer's experts, which would also erase the co-owners' training.
        num_owners = Counter(expert for share in shares for expert in share)
        is_default_size = len(requested) <= len(default)
        overlap = sum(num_owners[expert] for expert in requested)
        default_overlap = sum(num_owners[expert] for expert in default)
        if len(requested) <= member.rights.max_experts or (
            is_default_size and overlap <= default_overlap
        ):
            return requested
        command = [
            "decentra",
            "invite",
            "RUN_DIR",
            member.name,
            "--max-experts",
            str(len(requested)),
        ]
        raise Refused(
            f"this peer requested {name_experts(requested)}, but its invite allows only the "
            f"default share, {name_experts(default)}; join without choosing experts, or ask the "
            f"organiser for another invite: {shlex.join(command)}"
        )

    def _movable_experts(self, hello: Hello, now: float) -> tuple[int, ...]:
        groups = self.rules.groups
        if hello.experts is not None:
            return placement.check_experts(hello.experts, groups)

        num_requested = self.rules.share_size() if hello.num_experts is None else hello.num_experts
        num_requested = min(num_requested, self.rules.num_experts)
        # A reconnecting peer keeps its experts, because it has their optimizer state. If it still
        # has capacity, it also keeps any adopted experts until `rebalance` unassigns them.
        current = self.membership.state.members[hello.peer].experts
        has_adopted = hello.num_experts is None and len(current) > num_requested
        is_kept = has_adopted or placement.is_placed(len(current), num_requested, groups)
        if is_kept and placement.can_hold(len(current), hello.max_held_experts):
            return current
        state = self.membership.state
        held_experts = {
            peer: experts
            for peer, experts in self._held_experts(now).items()
            if state.is_guest(hello.peer) or not state.is_guest(peer)
        }
        return placement.place(
            hello.peer, num_requested, groups, held_experts, hello.max_held_experts
        )

    def _held_experts(self, now: float) -> placement.Placement:
        """Returns the experts of the peers that are connected or expected to reconnect soon."""
        cutoff = now - self.rules.adoption_timeout_s
        experts_by_peer = {record.peer: record.experts for record in self._expected_trainers()}
        for record in self.membership.peers.values():
            # A new peer disconnects after receiving its experts, while it builds its model.
            is_newcomer = bool(record.process) and not record.has_weights
            if record.is_live or (is_newcomer and record.last_seen_at > cutoff):
                experts_by_peer[record.peer] = record.experts
        return experts_by_peer
