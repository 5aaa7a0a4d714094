"""Decides how the rounds of a run are formed, with one class for each mode.

This module performs no I/O. It returns changes of the run's state as entries for the log.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, names, participation
from decentra.protocol.coordination.expert_placer import ExpertPlacer
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.coordination.scheduler import Scheduler
from decentra.protocol.messages import Plan, UpdateReport


class Rounds(ABC):
    """Decides who takes part in a round, and when its updates are committed.

    All `now` arguments are in seconds on the same monotonic clock.

    Args:
        membership: The run's peers and their liveness.
        placer: Assigns the experts. This class decides when they may move.
    """

    def __init__(self, membership: Membership, placer: ExpertPlacer) -> None:
        self._membership = membership
        self._state = membership.state
        self._placer = placer

    @property
    @abstractmethod
    def plan(self) -> Plan:
        """The reducer of each fragment, and the trainers that send a delta next."""

    @abstractmethod
    def replan(self) -> None:
        """Updates `plan` after a batch of events."""

    @abstractmethod
    def is_ready(self, reports: Sequence[UpdateReport]) -> bool:
        """Returns whether to commit these valid updates now, instead of waiting for more."""

    @abstractmethod
    def after_commit(self, *, has_ended_round: bool) -> list[log.Placed]:
        """Prepares for the next deltas, and returns the resulting changes of experts."""

    @abstractmethod
    def rebalance(self, now: float, abandoned: Collection[int]) -> list[log.Placed]:
        """Returns the changes of experts between two commits. See `ExpertPlacer.rebalance`."""

    @abstractmethod
    def count_trainers(self, *, counts_invitees: bool) -> int:
        """Returns the number of trainers that count towards the start of the run."""

    @abstractmethod
    def contributor_names(self) -> set[str]:
        """Returns the names of the present trainers whose deltas a round would take."""

    @abstractmethod
    def expect(self, invitee: log.Participant) -> log.Participant | None:
        """Returns the entry that makes the rounds wait for a new invite, or None for no change."""

    @abstractmethod
    def expect_named(self, invited: Sequence[tuple[str, str]]) -> list[log.Participant]:
        """Returns the entries for the (name, invite ID) pairs that the host was started with."""

    @abstractmethod
    def fit_rollback(self, rollback: log.Rollback) -> log.Rollback | None:
        """Returns the entry for a rollback that names no round, or None if it is invalid."""


class SyncRounds(Rounds):
    """Commits the updates of all fragments together, once every participant has delivered."""

    @property
    def plan(self) -> Plan:
        return Plan()  # The host is the only reducer, and every participant sends.

    def replan(self) -> None:
        pass

    def is_ready(self, reports: Sequence[UpdateReport]) -> bool:
        fragments = defaultdict[PeerId, set[FragmentId]](set)
        for report in reports:
            for delta in report.included:
                fragments[delta.peer].add(report.fragment)
        delivered = [
            peer
            for peer in fragments
            if participation.is_complete_slice(self._state, peer, fragments[peer])
        ]
        return participation.is_complete(self._state, delivered)

    def after_commit(self, *, has_ended_round: bool) -> list[log.Placed]:
        return self._placer.rebalance_for_round()

    def rebalance(self, now: float, abandoned: Collection[int]) -> list[log.Placed]:
        return []  # Moving an expert during a round would invalidate its trainer's local steps.

    def count_trainers(self, *, counts_invitees: bool) -> int:
        return sum(
            counts_invitees or bool(participant.data_size) or participant.is_excused
            for participant in participation.eligible(self._state)
        )

    def contributor_names(self) -> set[str]:
        expected = participation.expected(self._state)
        enrolled = {participant.name for participant in expected if participant.data_size}
        return enrolled & {trainer.name for trainer in self._membership.present_trainers()}

    def expect(self, invitee: log.Participant) -> log.Participant | None:
        return participation.with_invitee(self._state, invitee)

    def expect_named(self, invited: Sequence[tuple[str, str]]) -> list[log.Participant]:
        known_skeletons = set(map(names.skeleton, self._state.participants))
        entries = []
        for name, invite in invited:
            member = self._state.find_member(name)
            if names.skeleton(name) not in known_skeletons:
                entries.append(log.Participant(member.name if member else name, invite))
        return entries

    def fit_rollback(self, rollback: log.Rollback) -> log.Rollback | None:
        """Accepts only a rollback that restores all fragments to the same completed round."""
        number = self._state.find_round(dict(rollback.weights))
        if number is None:
            return None
        return replace(rollback, round=number, restored_round=number, keeps_progress=False)


class AsyncRounds(Rounds):
    """Commits each fragment's update as soon as the host has stored it, and waits for nobody."""

    def __init__(self, membership: Membership, placer: ExpertPlacer) -> None:
        super().__init__(membership, placer)
        rules = self._state.rules
        self._scheduler = Scheduler(
            membership, rules.pacing.sample_size, rules.aggregation.is_reduced_by_peers
        )

    @property
    def plan(self) -> Plan:
        return self._scheduler.plan

    def replan(self) -> None:
        self._scheduler.replan()

    def is_ready(self, reports: Sequence[UpdateReport]) -> bool:
        return True

    def after_commit(self, *, has_ended_round: bool) -> list[log.Placed]:
        if has_ended_round:
            self._scheduler.on_round_end()
        return []

    def rebalance(self, now: float, abandoned: Collection[int]) -> list[log.Placed]:
        return self._placer.rebalance(now, abandoned)

    def count_trainers(self, *, counts_invitees: bool) -> int:
        return len(self._membership.active_trainers())

    def contributor_names(self) -> set[str]:
        return {trainer.name for trainer in self._membership.present_trainers()}

    def expect(self, invitee: log.Participant) -> None:
        return None

    def expect_named(self, invited: Sequence[tuple[str, str]]) -> list[log.Participant]:
        return []

    def fit_rollback(self, rollback: log.Rollback) -> log.Rollback:
        """Leaves out the fragments whose weights stay the same."""
        return replace(rollback, weights=self._state.changed_weights(rollback.weights))
