"""Recovers from data loss on the host by rolling the run back to older weights.

The host normally stores the latest version of every parameter group (fragment). A version can be
missing after disk corruption, or after the host has caught up on the run's replicated log without
the corresponding weights. The host then tries to download the missing weights from a peer. If that
download times out, this module rolls the run back to the version on the host's disk.

The timeout is `rounds.rollback_timeout_s`, plus one second per `timing.MIN_BYTES_PER_S` bytes
received. This enforces a minimum throughput, regardless of the model's size.

Known limitations:

- Checksums are verified only when a download completes, so each peer that serves corrupt data can
  delay the rollback by about twice the duration of a download at the minimum throughput.
- If a peer stalls for the duration of one such download, the host may roll back before it has tried
  the next peer.

This module performs no I/O.
"""

from dataclasses import dataclass, field

from decentra.ids import Digest, FragmentId
from decentra.protocol import log, timing
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.coordination.rounds import Rounds


@dataclass
class Recovery:
    """Detects lost weights, and creates the rollback that recovers from the loss.

    Attributes:
        membership: The run's peers and their liveness.
        rounds: Decides which rollbacks the run's mode allows.
        timeout_s: How long the host waits for lost weights while no bytes arrive.
        lost_since: Maps each fragment that failed to download to the start time of its timeout.
            The start time is advanced as bytes arrive, which extends the timeout.
    """

    membership: Membership
    rounds: Rounds
    timeout_s: float
    lost_since: dict[FragmentId, float] = field(default_factory=dict)
    _progress_bytes: int = 0

    def effective(self, rollback: log.Rollback) -> log.Rollback | None:
        """Returns the entry to write for a rollback, or None if it is a no-op or invalid."""
        state = self.membership.state
        if state.is_over:
            return None
        if rollback.round is not None:  # applies even if later rounds left the weights unchanged
            is_earlier = rollback.round < len(state.closed_rounds)
            digest = log.combined_digest(dict(rollback.weights))
            is_valid = is_earlier and digest == state.get_round_weights(rollback.round)
            return rollback if is_valid else None
        has_new_weights = bool(state.changed_weights(rollback.weights))
        if not has_new_weights and rollback.lr_factor in (None, state.lr_factor):
            return None
        return self.rounds.fit_rollback(rollback)

    def due_rollback(self, now: float) -> log.Rollback | None:
        """Returns a rollback of the fragments whose downloads have timed out, or None."""
        state = self.membership.state
        held_weights = self._held_weights()
        extension_s = self._pop_progress_bytes() / timing.MIN_BYTES_PER_S

        # Reset the timeouts while nobody needs the weights. An offline peer may still reconnect
        # and provide them.
        are_needed = state.is_stopping or bool(self.membership.present_trainers())
        previous_lost_since = self.lost_since if are_needed else {}
        # The host downloads only a few fragments at a time. Progress extends all timeouts, so that
        # queued fragments do not time out.
        self.lost_since = {
            weights: min(now, previous_lost_since.get(weights, now) + extension_s)
            for weights in held_weights
        }

        fallbacks = {}
        for fragment, lost_at in self.lost_since.items():
            if held_weights[fragment] and now >= lost_at + self.timeout_s:
                fallbacks[fragment] = held_weights[fragment]
                self.lost_since[fragment] = now  # give the host time to apply the rollback
        return self._roll_back_to(fallbacks)

    def force_rollback(self) -> log.Rollback | None:
        """Like `due_rollback`, but does not wait for the downloads to time out."""
        held_weights = self._held_weights()
        return self._roll_back_to(
            {
                fragment: held_weights[fragment]
                for fragment in held_weights
                if held_weights[fragment]
            }
        )

    def _held_weights(self) -> dict[FragmentId, Digest]:
        """Maps each lost fragment to the digest of the host's stale copy, or to `NO_DIGEST`."""
        host = self.membership.peers.get(self.membership.state.host)
        return dict(host.stuck_weights) if host is not None and host.is_live else {}

    def _pop_progress_bytes(self) -> int:
        """Returns the bytes that the host has fetched since the previous call."""
        host = self.membership.peers.get(self.membership.state.host)
        earlier_bytes = self._progress_bytes
        self._progress_bytes = 0 if host is None else host.progress_bytes
        return max(0, self._progress_bytes - earlier_bytes)

    def _roll_back_to(self, fallbacks: dict[FragmentId, Digest]) -> log.Rollback | None:
        examples = ", ".join(list(fallbacks)[:3])
        reason = f"no connected peer has the newest weights of {examples}; restored the host's"
        return self.effective(log.Rollback(tuple(fallbacks.items()), reason, keeps_progress=True))
