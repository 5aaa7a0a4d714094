"""Tracks a peer's deltas, so that its local progress is merged exactly once.

Each fragment has at most one delta in flight (encoded but not yet merged). Updates are published in
the run log. This module performs no I/O.

Let W be the committed (global) weights, which are identical at all peers, and z the live (local)
weights that this peer trains. Let u be the update in a log entry, and d this peer's delta (z - W,
compressed). A log entry changes W and z as follows:

| the update | W | z |
|---|---|---|
| includes the delta | W + u | z + u - d |
| includes the delta, but was clipped by a factor s | W + u | z + u - s d |
| does not include the delta | W + u | z + u |

The log records the sequence number of each peer's last merged delta. `get_status` compares it with
the in-flight delta to determine the case, so this also works for a peer that has skipped entries.
A delta is never renumbered or re-encoded, even after a rollback that preserves local progress. This
makes resending idempotent if the host restarts from a log that already includes the delta.

The compression error of a delta stays in z, so it becomes part of the next delta. This is error
feedback (arXiv 1901.09847) without a separate buffer.

With many local steps, the compression error of a sparse codec is so large that the peers' live
weights drift apart. Such runs therefore decay the error, as SparseLoCo does (arXiv
2508.15706, algorithm 1). With b = 1 - `codec.error_decay`:

| when | z |
|---|---|
| the delta is encoded | W + b (z - W) |
| an update includes it, scaled by s | z + u - b s d |

If a fragment has a single trainer, no drift is possible, so b is 1.

Without `CodecRules.has_residuals`, nobody else keeps what the update's own compression has dropped.
The trainer then subtracts its delta only where u is nonzero, and sends the other values again.

Shapes: N is the number of elements in a fragment.
"""

import math
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from decentra.config.rules import CodecRules
from decentra.config.sections import MAX_PEERS
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.encoding import get_delta_codec, needs_final_flush
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.protocol import delta_status, log
from decentra.protocol.messages import DeltaId


@dataclass(frozen=True)
class Delta:
    """One fragment's encoded delta.

    Attributes:
        packet: The encoded bytes to send.
        delta_id: Identifies the delta in the log.
        tokens: The token counts reported with the delta, in total or per expert.
        num_steps: The trainer's step count when the delta was encoded.
        num_covered_steps: The number of steps whose progress the delta contains. If it flushes the
            compression error of coarse deltas, their steps are included.
        is_coarse: Whether the codec has a large compression error, which must be sent in later
            deltas.
        sparse: The cached decoded packet, if the codec is sparse. Sparse packets are slow to
            decode. Dense packets are not cached, because they can be as large as the fragment.
        norm: The norm of the uncompressed delta. It is measured only after the trainer's last step,
            and is infinite otherwise.
        error_decay: The fraction of the unmerged progress that is discarded when this delta is
            encoded.
    """

    packet: bytes
    delta_id: DeltaId
    tokens: tuple[int, ...]
    num_steps: int
    num_covered_steps: int = 0
    is_coarse: bool = False
    sparse: DecodedPacket | None = field(default=None, compare=False)
    norm: float = math.inf
    error_decay: float = 0.0

    def decoded(self, fragment: Fragment) -> DecodedPacket:
        """Returns the decoded delta, with the same values that the reducer decodes."""
        if self.sparse is not None:
            return self.sparse
        return decode_packet(self.packet, fragment)


@dataclass
class DeltaTracker:
    """Tracks which of this peer's progress on one fragment has been merged.

    A shallow copy is independent of the original.

    Attributes:
        fragment: The layout of the fragment's tensors.
        codecs: How the deltas are encoded and counted.
        delta: The delta that is in flight.
        counted_tokens: The token counts that must not be reported again. They cover merged deltas,
            and any training before this fragment was assigned to the peer.
        num_steps: The last training step whose progress has been merged.
        is_complete: Whether the latest merged delta left no compression or clipping residual.
    """

    fragment: Fragment
    codecs: CodecRules
    delta: Delta | None = None
    counted_tokens: tuple[int, ...] = ()
    num_steps: int = 0
    is_complete: bool = False
    _recent_tokens: tuple[tuple[int, ...], ...] = ()  # token counts of the last two merged deltas
    _num_coarse_steps: int = 0  # the steps of the coarse deltas since the last precise one
    _clipped_norm: float = math.inf  # norm of the latest final delta that was clipped

    def encode(
        self,
        live_N: Tensor,
        weights_N: Tensor,
        progress: TrainerProgress,
        delta_id: DeltaId,
        *,
        is_last: bool,
        num_trainers: int = MAX_PEERS,
    ) -> Delta | None:
        """Encodes the next delta, which is the live weights minus the committed ones.

        Args:
            live_N: The trainer's weights, fp32.
            weights_N: The committed weights, fp32.
            progress: The trainer's step and token counts at the time of `live_N`.
            delta_id: The id of the new delta.
            is_last: Whether the trainer has made its last step.
            num_trainers: The number of peers that train the fragment now, apart from other guests.

        Returns:
            The delta, which is now in flight. None if the fragment has not been trained on any new
                tokens, and the run takes no empty deltas.

        Raises:
            TrainingError: The live weights are not finite.
        """
        assert self.delta is None, "only one delta of a fragment is in flight at a time"
        tokens = self._new_tokens(progress, is_last=is_last)
        if sum(tokens) < self.codecs.min_tokens:
            self.num_steps = progress.num_steps
            self.is_complete = True
            return None
        codec = get_delta_codec(
            self.fragment, self.codecs, is_last=is_last, num_trainers=num_trainers
        )
        is_coarse = needs_final_flush(codec, self.codecs)
        if is_coarse:
            divisor = self.codecs.coarse_token_divisor
            tokens = tuple(-(-num_tokens // divisor) for num_tokens in tokens)

        num_new_steps = max(0, progress.num_steps - self.num_steps)
        delta_N = torch.sub(live_N, weights_N)
        packet = encode_packet(self.fragment, delta_N, codec)
        self.delta = Delta(
            packet=packet,
            delta_id=delta_id,
            tokens=tokens,
            num_steps=progress.num_steps,
            num_covered_steps=num_new_steps + (0 if is_coarse else self._num_coarse_steps),
            is_coarse=is_coarse,
            sparse=decode_packet(packet, self.fragment) if codec in SPARSE_CODECS else None,
            norm=float(delta_N.norm()) if is_last else math.inf,
            error_decay=0.0 if num_trainers == 1 else self.codecs.error_decay,
        )
        return self.delta

    def decay(self, live_N: Tensor, weights_N: Tensor) -> Tensor | None:
        """Returns the error decay term to add to the live weights right after `encode`.

        The arguments are the same as for `encode`. The result is an fp32 tensor of shape [N], or
        None if no decay applies.
        """
        if self.delta is None or not self.delta.error_decay:
            return None
        return torch.sub(weights_N, live_N).mul_(self.delta.error_decay)

    def subtract_merged(self, update_N: Tensor, delta: Delta, step_fraction: float) -> Tensor:
        """Turns an update that includes this peer's delta into the change of the live weights.

        Args:
            update_N: The change of the committed weights, fp32. It is modified and returned.
            delta: This peer's delta in the update.
            step_fraction: The factor by which the update was clipped.
        """
        decoded = delta.decoded(self.fragment)
        weight = -step_fraction * (1 - delta.error_decay)
        if not self.codecs.has_residuals:
            return update_N.add_(torch.where(update_N != 0, decoded.dense(), 0.0), alpha=weight)
        decoded.add_to(update_N, weight)
        return update_N

    def _new_tokens(self, progress: TrainerProgress, *, is_last: bool) -> tuple[int, ...]:
        counted_tokens = self.counted_tokens or (0,) * len(progress.tokens)
        pairs = zip(progress.tokens, counted_tokens, strict=True)
        tokens = tuple(max(0, total - merged) for total, merged in pairs)
        if is_last and self._recent_tokens and not any(tokens) and not self.is_complete:
            # This delta only flushes the residual of the previous one. Deltas with zero tokens are
            # not merged, so report a nominal count of one.
            return tuple(min(1, num_tokens) for num_tokens in max(self._recent_tokens))
        return tokens

    def settle(
        self, fragment_state: log.FragmentState, newest: log.MergedDelta | None
    ) -> Delta | None:
        """Updates the tracker after a log entry has changed the fragment.

        Args:
            fragment_state: The fragment's new state.
            newest: This peer's latest merged delta of the fragment, according to the log.

        Returns:
            The in-flight delta if it has now been merged, otherwise None.
        """
        delta = self.delta
        if delta is None:
            return None
        status = delta_status.get_status(delta.delta_id, fragment_state, newest)
        if status is delta_status.DeltaStatus.OPEN:
            return None
        if status is delta_status.DeltaStatus.VOID:
            delta_id = replace(delta.delta_id, num_rollbacks=fragment_state.num_rollbacks)
            self.delta = replace(delta, delta_id=delta_id)
            return None
        return self.count(1.0 if newest is None else newest.step_fraction)

    def count(self, step_fraction: float) -> Delta:
        """Marks the in-flight delta as merged with scale `step_fraction`, and returns it."""
        delta = self.delta
        assert delta is not None
        self.delta = None
        self.num_steps = delta.num_steps
        self.is_complete = not delta.is_coarse
        if delta.is_coarse:
            self._num_coarse_steps += delta.num_covered_steps
        elif step_fraction == 1:
            self._num_coarse_steps = 0
        # If a final delta was clipped, send the remainder, as long as its norm keeps decreasing.
        if step_fraction < 1 and delta.norm < self._clipped_norm:
            self.is_complete = False
            self._clipped_norm = delta.norm
        counted_tokens = self.counted_tokens or (0,) * len(delta.tokens)
        self.counted_tokens = tuple(
            old + new for old, new in zip(counted_tokens, delta.tokens, strict=True)
        )
        self._recent_tokens = (*self._recent_tokens[-1:], delta.tokens)
        return delta

    def forget(self, progress: TrainerProgress | None = None) -> None:
        """Drops the in-flight delta, and treats all training up to `progress` (if any) as done."""
        self.delta = None
        if progress is not None:
            self.counted_tokens = progress.tokens
            self.num_steps = progress.num_steps
            self.is_complete = True
