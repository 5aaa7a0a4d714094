"""Produces the status information that `decentra status` shows to users.

This module reports what a run is waiting for, whether it has stalled, and how often each trainer's
deltas were clipped during aggregation. No protocol decision depends on it, and it performs no I/O.
"""

import math
import shlex
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.ids import PeerId
from decentra.protocol import log, participation
from decentra.protocol.coordination.ending import NOTABLE_WAIT_S
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.coordination.recovery import Recovery
from decentra.protocol.coordination.rounds import Rounds
from decentra.protocol.messages import ClockView
from decentra.protocol.names import MAX_LISTED_PEERS, list_peers

MIN_JUDGED_DELTAS = 8
NUM_RECENT_DELTAS = 32  # the number of deltas per trainer in `ClippingHistory`
NUM_TIMED_ROUNDS = 8
STALL_FACTOR = 10  # A round is stalled if it takes this many times longer than all recent rounds.
NO_MEMBER = (
    "only guests are training, and rounds need a member to check them against. Start a "
    "member's peer, or make a guest whom you know a member: decentra promote RUN_DIR NAME"
)
LOST_WEIGHTS = (
    "the host is missing the newest weights and is waiting to download them from a peer; "
    "'decentra host --take-over' can continue the run from any peer's folder"
)


@dataclass
class ClippingHistory:
    """Tracks which of each trainer's recent deltas were clipped."""

    _clipped_flags: dict[PeerId, deque[bool]] = field(default_factory=dict)

    def record(self, entry: log.Commit) -> None:
        """Adds the deltas of a commit."""
        for sender in entry.senders:
            recent = self._clipped_flags.setdefault(sender.peer, deque(maxlen=NUM_RECENT_DELTAS))
            recent.append(sender.is_clipped)

    def retain_only(self, peers: Collection[PeerId]) -> None:
        """Removes the history of all peers except the given ones."""
        for peer in self._clipped_flags.keys() - peers:
            del self._clipped_flags[peer]

    def fractions(self) -> tuple[tuple[PeerId, float], ...]:
        """Returns (peer, fraction of recent deltas clipped) for each peer with clipped deltas.

        A short history counts as unclipped for the rest. The first deltas after a restart of the
        host are long for honest reasons, and would otherwise be all that there is.
        """
        fractions = []
        for peer, recent in sorted(self._clipped_flags.items()):
            if any(recent):
                fractions.append(
                    (peer, round(sum(recent) / max(len(recent), MIN_JUDGED_DELTAS), 2))
                )
        return tuple(fractions)


@dataclass
class RoundTimer:
    """Measures the duration of recent rounds, to detect a stalled run.

    Attributes:
        round_started_at: The end time of the last round. Initially, the host's start time.
    """

    round_started_at: float
    _durations_s: deque[float] = field(default_factory=lambda: deque(maxlen=NUM_TIMED_ROUNDS))

    def record_round(self, now: float) -> None:
        """Records that a round was completed."""
        self._durations_s.append(now - self.round_started_at)
        self.round_started_at = now

    def is_stalled(self, recovery: Recovery, progress: ClockView, now: float) -> bool:
        """Returns whether a started run is blocked, or is far slower than in recent rounds."""
        state = recovery.membership.state
        age_s = now - self.round_started_at
        if state.is_over or age_s < NOTABLE_WAIT_S:
            return False
        if not state.num_commits:
            return state.may_merge and _has_only_guests(recovery.membership)
        trainers = recovery.membership.without_guests(recovery.membership.active_trainers())
        if progress.is_held_up or recovery.lost_since or not trainers:
            return True
        return age_s > STALL_FACTOR * max(self._durations_s, default=math.inf)


def describe_wait(
    recovery: Recovery, rounds: Rounds, progress: ClockView, round_age_s: float
) -> str:
    """Returns a human-readable description of what the run is doing or waiting for."""
    membership = recovery.membership
    state = membership.state
    trainers = membership.present_trainers()
    unfinished = [trainer.peer for trainer in trainers if not trainer.is_done]

    if state.is_over:
        return "the run is over"
    if state.is_stopping:
        return _describe_ending(recovery, progress)
    if not membership.present():
        return "no peer is connected"
    if recovery.lost_since:
        return LOST_WEIGHTS
    if _is_disk_full(membership):
        return "the host's disk is full; rounds resume when there is free space"
    if state.progress == 1:
        return "the run's budget is exhausted; waiting for the host to receive the final weights"
    if progress.waits_for:
        return progress.waits_for + (_excuse_hint(rounds, progress) if progress.is_notable else "")
    if state.open_round is not None and participation.expected(state):
        return f"round {state.open_round} has received all deltas, and the host is merging them"
    if state.open_round is not None:
        return (
            f"round {state.open_round} has no peers, because all are excused or revoked. It "
            "resumes when an excused peer runs 'decentra join' again, or a new peer joins"
        )
    if not trainers:
        return "no peer is training"
    if not any(trainer.has_weights for trainer in trainers):
        return f"waiting for {list_peers(trainer.peer for trainer in trainers)} to get the weights"
    if unfinished and not membership.active_trainers():
        return "no peer is training"
    if state.judges_guests and not membership.without_guests(membership.active_trainers()):
        return NO_MEMBER
    if not unfinished:
        return "all peers have finished their steps"
    age = f"; the newest round was {round_age_s:.0f} s ago" if state.num_commits else ""
    if len(unfinished) < len(trainers):  # a finished peer stays only to wait for the others
        return (
            f"peers are training{age}; the finished peers are waiting for "
            f"{list_peers(unfinished)}; to end the run earlier: decentra stop RUN_DIR"
        )
    return f"peers are training{age}"


def _describe_ending(recovery: Recovery, progress: ClockView) -> str:
    """Describes what a stopping run is waiting for, with the command that ends the wait."""
    if recovery.lost_since:
        return f"{LOST_WEIGHTS}; to end the run without them: decentra stop RUN_DIR"
    cause = "the host's disk is full; " if _is_disk_full(recovery.membership) else ""
    hint = "; to end it without them: decentra stop RUN_DIR" if progress.is_notable else ""
    return cause + progress.waits_for + hint


def _has_only_guests(membership: Membership) -> bool:
    """Returns whether guests are training, and no member is connected that could join them."""
    members = membership.without_guests(membership.present_trainers())
    return bool(membership.active_trainers()) and not members


def _is_disk_full(membership: Membership) -> bool:
    host = membership.peers.get(membership.state.host)
    return host is not None and host.peer in host.failed_peers


def _excuse_hint(rounds: Rounds, progress: ClockView) -> str:
    """Suggests `decentra excuse` to skip the awaited peers. Returns "" if none would remain."""
    # Without names, the command excuses all absent participants.
    names = () if progress.is_held_up else progress.awaited
    remaining = rounds.contributor_names() - set(names)
    if not remaining or len(names) > MAX_LISTED_PEERS:
        return ""
    command = shlex.join(["decentra", "excuse", "RUN_DIR", *names])
    return f"; to continue without their rows: {command}"
