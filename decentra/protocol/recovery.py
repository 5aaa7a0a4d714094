"""Rolls a run back when no present peer has its newest weights. No I/O, no clock, no randomness."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from decentra.ids import Digest, FragmentId, PeerId, is_digest
from decentra.protocol import log
from decentra.protocol.membership import Membership
from decentra.protocol.messages import MissingWeights

# How far back a run goes by itself: this many of the log's weights, or this many entries for
# weights that the log does not name. The organiser decides whether more training is given up.
MAX_FALLBACK = 64


@dataclass
class Recovery:
    """Watches for weights that are lost, and chooses those to go back to.

    Attributes:
        membership: The peers.
        lost_since: The fragments whose newest weights no present peer has, and since when.
        history: The recent weights of each fragment in the log, newest last.
    """

    membership: Membership
    lost_since: dict[FragmentId, float] = field(default_factory=dict)
    history: dict[FragmentId, deque[Digest]] = field(default_factory=dict)

    def on_entry(self, entry: log.Entry, moved: Mapping[FragmentId, log.FragmentState]) -> None:
        """Notes an entry that the state has applied, and the fragments that it `moved`."""
        named = entry.fragment_states if isinstance(entry, log.Checkpoint) else moved.values()
        for fragment_state in named:
            history = self.history.setdefault(fragment_state.fragment, deque(maxlen=MAX_FALLBACK))
            history.append(fragment_state.weights)
        for fragment in moved:
            self.lost_since.pop(fragment, None)

    def effective(self, rollback: log.Rollback) -> log.Rollback | None:
        """Returns a rollback with only the fragments that it changes; None if there are none."""
        state = self.membership.state
        changed = []
        for fragment, weights in rollback.weights:
            fragment_state = state.fragment_states.get(fragment)
            if fragment_state is not None and fragment_state.weights != weights:
                changed.append((fragment, weights))
        if state.is_over or not changed:
            return None
        return replace(rollback, weights=tuple(changed))

    def due_rollback(self, now: float) -> log.Rollback | None:
        """Returns a rollback if weights have been lost for `rounds.rollback_timeout_s`."""
        self._track_lost(now)
        rollback_timeout_s = self.membership.state.manifest.rounds.rollback_timeout_s
        fallbacks = {}
        for fragment, since in self.lost_since.items():
            if now < since + rollback_timeout_s:
                continue
            weights = self._fallback(fragment)
            if weights:
                fallbacks[fragment] = weights
        if not fallbacks:
            return None
        examples = ", ".join(list(fallbacks)[:3])
        reason = (
            f"no present peer has the newest weights of {examples}; back to the newest that one has"
        )
        return self.effective(log.Rollback(tuple(fallbacks.items()), reason, keeps_progress=True))

    def _track_lost(self, now: float) -> None:
        state = self.membership.state
        present = self.membership.present()
        missing = [record.missing_fragments for record in present if record.has_weights]
        lost = set.intersection(*missing) if missing else set()

        # The time does not run while only storage peers are present. Waiting costs nothing then,
        # and a peer that sleeps may have the weights.
        has_trainers = bool(self.membership.present_trainers())
        are_needed = not state.is_over and (state.is_stopping or has_trainers)
        earlier = self.lost_since if are_needed else {}
        self.lost_since = {
            fragment: earlier.get(fragment, now)
            for fragment in state.fragment_states
            if fragment in lost
        }

    def _fallback(self, fragment: FragmentId) -> Digest | None:
        """Returns the best weights of a fragment that a present peer has."""
        held = self._held_weights(fragment)
        digests = {missing.weights for missing in held.values()}
        for weights in reversed(self.history[fragment]):
            if weights in digests:
                return weights

        # A log that was restored from an older copy may name none of them. Then the host's weights
        # are taken, or else the newest, unless they are far behind.
        host = self.membership.host
        too_old = self.membership.state.fragment_states[fragment].entry - MAX_FALLBACK
        for peer in sorted(held, key=lambda peer: (peer != host, -held[peer].entry)):
            if held[peer].entry > too_old and is_digest(held[peer].weights):
                return held[peer].weights
        return None

    def _held_weights(self, fragment: FragmentId) -> dict[PeerId, MissingWeights]:
        """Returns what each present peer has instead of the fragment's newest weights."""
        held = {}
        for record in self.membership.present():
            for missing in record.missing_weights:
                if record.has_weights and missing.fragment == fragment:
                    held[record.peer] = missing
        return held
