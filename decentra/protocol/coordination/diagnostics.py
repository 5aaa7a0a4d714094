"""Describes the run for people. No decision depends on it. No I/O, no clock, no randomness."""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.coordination.recovery import Recovery
from decentra.protocol.messages import ClockView
from decentra.protocol.names import MAX_LISTED_PEERS, list_peers

NUM_RECENT_DELTAS = 32  # `ClippingHistory` keeps this number for each trainer


@dataclass
class ClippingHistory:
    """Remembers which of each trainer's recent deltas were clipped."""

    _were_clipped: dict[PeerId, deque[bool]] = field(default_factory=dict)

    def record(self, entry: log.Commit) -> None:
        """Adds the deltas of a commit."""
        for sender in entry.senders:
            recent = self._were_clipped.setdefault(sender.peer, deque(maxlen=NUM_RECENT_DELTAS))
            recent.append(sender.is_clipped)

    def keep_only(self, peers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        for peer in self._were_clipped.keys() - peers:
            del self._were_clipped[peer]

    def fractions(self) -> tuple[tuple[PeerId, float], ...]:
        """Returns the peers with clipped deltas, and the fraction of their deltas that were."""
        fractions = []
        for peer, recent in sorted(self._were_clipped.items()):
            if any(recent):
                fractions.append((peer, round(sum(recent) / len(recent), 2)))
        return tuple(fractions)


def describe_wait(recovery: Recovery, clock: ClockView, round_age_s: float) -> str:
    """Returns a sentence that says what the run is doing, or what it waits for."""
    membership = recovery.membership
    state = membership.state
    trainers = membership.present_trainers()
    unfinished = [trainer.peer for trainer in trainers if not trainer.is_done]

    if state.is_over:
        return "the run is over"
    if not membership.present():
        return "no peer is here"
    if recovery.lost_since:
        return (
            "the host lacks the newest weights, and waits for a peer that has them; "
            "'decentra host --take-over' goes on from any peer's folder"
        )
    if state.is_stopping:
        awaited = list_peers(unfinished) or "the host to get the last weights"
        return f"the run is ending; waits for {awaited}"
    if clock.waits_for:
        are_all_training = not clock.is_held_up and len(clock.awaited) >= len(trainers)
        if are_all_training or not trainers:
            return clock.waits_for
        # Without names, the order excuses all that are absent.
        names = () if clock.is_held_up else clock.awaited[:MAX_LISTED_PEERS]
        command = shlex.join(["decentra", "excuse", "RUN_DIR", *names])
        return f"{clock.waits_for}; to go on without their rows: {command}"
    if not trainers:
        return "no peer trains"
    if not any(trainer.has_weights for trainer in trainers):
        return f"waits for {list_peers(trainer.peer for trainer in trainers)} to get the weights"
    if not unfinished:
        return "all peers have done their steps"
    if state.num_commits:
        return f"peers train; the newest round was {round_age_s:.0f} s ago"
    return "peers train"
