"""Rolls a run back when its host cannot get the newest weights. No I/O, no clock, no randomness.

The host has stored every update of its own terms. It lacks weights only after it took a newer log
from its peers, or if its disk is damaged.

It then waits for `rounds.rollback_timeout_s`. Bytes that arrive earn back the time that they take
at the least speed. So a source at that speed keeps the wait going, and a slower one cannot.

False bytes are recognised only at their end. So each source can delay a rollback by
about as long as two copies take at the least speed. If a source is silent for the time of one copy,
the host may roll back before it asks the next.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from decentra.ids import Digest, FragmentId
from decentra.protocol import log, timing
from decentra.protocol.coordination.membership import Membership


@dataclass
class Recovery:
    """Watches for weights that are lost.

    Attributes:
        membership: The peers.
        lost_since: The fragments whose newest weights no peer has given the host, and since when.
            Progress moves that time forward.
    """

    membership: Membership
    lost_since: dict[FragmentId, float] = field(default_factory=dict)
    _progress_bytes: int = 0

    def effective(self, rollback: log.Rollback) -> log.Rollback | None:
        """Returns the part of a rollback that changes something; None if there is none.

        In a sync run it has to take all fragments to one closed round.
        """
        state = self.membership.state
        if state.is_over:
            return None
        if rollback.round is not None:  # also if the later rounds have not moved the weights
            is_earlier = rollback.round < len(state.closed_rounds)
            digest = log.digest_of_all(dict(rollback.weights))
            is_valid = is_earlier and digest == state.weights_of_round(rollback.round)
            return rollback if is_valid else None
        changed = []
        for fragment, weights in rollback.weights:
            fragment_state = state.fragment_states.get(fragment)
            if fragment_state is not None and fragment_state.weights != weights:
                changed.append((fragment, weights))
        if not changed and rollback.lr_factor in (None, state.lr_factor):
            return None
        if not state.manifest.is_sync:
            return replace(rollback, weights=tuple(changed))
        number = state.round_of(dict(rollback.weights))
        return None if number is None else replace(rollback, round=number, keeps_progress=False)

    def due_rollback(self, now: float) -> log.Rollback | None:
        """Returns a rollback to the host's weights after `rounds.rollback_timeout_s`."""
        state = self.membership.state
        held = self._held_weights()
        earned_s = self._take_progress_bytes() / timing.MIN_BYTES_PER_S

        # Without trainers waiting costs nothing, and a peer that sleeps may have the weights.
        are_needed = state.is_stopping or bool(self.membership.present_trainers())
        earlier = self.lost_since if are_needed else {}
        # All fragments earn the time, since the host fetches only a few at once.
        self.lost_since = {each: min(now, earlier.get(each, now) + earned_s) for each in held}

        fallbacks = {}
        for fragment, since in self.lost_since.items():
            if held[fragment] and now >= since + state.manifest.rounds.rollback_timeout_s:
                fallbacks[fragment] = held[fragment]
                self.lost_since[fragment] = now  # the host needs a moment to see the entry
        return self._roll_back_to(fallbacks)

    def give_up(self) -> log.Rollback | None:
        """Returns the rollback that the wait would end with; None if the host has no weights."""
        held = self._held_weights()
        return self._roll_back_to({fragment: held[fragment] for fragment in held if held[fragment]})

    def _held_weights(self) -> dict[FragmentId, Digest]:
        """Returns the host's own weights of the lost fragments; `NO_DIGEST` where it has none."""
        host = self.membership.peers.get(self.membership.state.host)
        return dict(host.stuck_weights) if host is not None and host.is_live else {}

    def _take_progress_bytes(self) -> int:
        """Returns the bytes that the host has fetched since the previous call."""
        host = self.membership.peers.get(self.membership.state.host)
        earlier_bytes = self._progress_bytes
        self._progress_bytes = 0 if host is None else host.progress_bytes
        return max(0, self._progress_bytes - earlier_bytes)

    def _roll_back_to(self, fallbacks: dict[FragmentId, Digest]) -> log.Rollback | None:
        examples = ", ".join(list(fallbacks)[:3])
        reason = f"no present peer has the newest weights of {examples}; back to the host's"
        return self.effective(log.Rollback(tuple(fallbacks.items()), reason, keeps_progress=True))
