"""Makes sure that all the training that a peer keeps enters the shared model once. No I/O.

W is the committed weights, which are equal at all peers, and z is the live weights that this peer
trains. u is the update in a log entry. d is this peer's delta, of which at most one per fragment
is in flight. An entry changes them like this:

| the entry | W | z |
|---|---|---|
| has the delta | W + u | z + u - d |
| has the share s of it, since the update was shortened | W + u | z + u - s d |
| moves the fragment without it | W + u | z + u |

`log.fate` tells these cases apart from the state after an entry, so a peer that skips entries
comes to the same result. A delta keeps its sequence number and its bytes, also after a rollback
that keeps progress: a later term may start from a log that has merged it, and the peer must
recognise it then.

What a codec leaves out of a delta stays in z, so it is part of the next delta. This is error
feedback (arXiv 1901.09847) without a separate buffer.

In long rounds a sparse codec leaves out so much that the peers' z drift apart. So runs from scratch
discard some of it on purpose, as SparseLoCo does (arXiv 2508.15706, algorithm 1). With b as
1 - `codec.error_decay`:

| when | z |
|---|---|
| the delta is encoded | W + b (z - W) |
| an entry has the share s of it | z + u - b s d, where u is not zero; elsewhere z |

So a value that the update's own codec has left out stays with the trainer too. A peer that skips
entries knows only the sum of their updates, and discards a little more. A fragment's only
trainer has nobody to drift apart from, so its b is 1.

Shapes: N elements of a fragment, n elements of a piece of it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from decentra.config import Manifest
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.encoding import codec_of_deltas, needs_final_flush
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.protocol import log
from decentra.protocol.messages import DeltaId


@dataclass(frozen=True)
class Delta:
    """One fragment's encoded delta.

    Attributes:
        packet: The bytes that are sent.
        delta_id: Identifies the delta in the log.
        tokens: The tokens that it claims, in total or for each expert.
        num_steps: The trainer's steps when it was encoded.
        is_coarse: Its codec leaves out a large part of the progress, which later deltas bring.
        sparse: The decoded packet, if it is sparse. Decoding those is slow, while a dense one
            might need as much memory as the fragment.
        norm: The length of the progress. It is measured only after the trainer's last step.
        error_decay: The fraction of the unmerged work that is discarded with it.
    """

    packet: bytes
    delta_id: DeltaId
    tokens: tuple[int, ...]
    num_steps: int
    is_coarse: bool = False
    sparse: DecodedPacket | None = field(default=None, compare=False)
    norm: float = math.inf
    error_decay: float = 0.0

    def decoded(self, fragment: Fragment) -> DecodedPacket:
        """Returns the delta as its reducer sees it."""
        if self.sparse is not None:
            return self.sparse
        return decode_packet(self.packet, fragment)


@dataclass
class DeltaTracker:
    """Accounts for the training of one fragment at this peer.

    A shallow copy is independent of the original.

    Attributes:
        fragment: The fragment's layout.
        manifest: The run's rules.
        delta: The delta that is in flight.
        counted_tokens: The trainer's tokens that are in merged deltas, or came before it had the
            fragment.
        num_steps: The trainer's steps whose progress is merged.
        is_complete: The newest merged delta left nothing out.
    """

    fragment: Fragment
    manifest: Manifest
    delta: Delta | None = None
    counted_tokens: tuple[int, ...] = ()
    num_steps: int = 0
    is_complete: bool = False
    _recent_tokens: tuple[tuple[int, ...], ...] = ()  # the last two merged deltas had these
    _shortened_norm: float = math.inf  # the newest shortened final delta had this norm

    def encode(
        self,
        live_N: Tensor,
        weights_N: Tensor,
        progress: TrainerProgress,
        delta_id: DeltaId,
        *,
        is_last: bool,
        is_only_trainer: bool = False,
    ) -> Delta | None:
        """Encodes the next delta, which is the live weights minus the committed ones.

        Args:
            live_N: The trainer's weights, fp32.
            weights_N: The committed weights, fp32.
            progress: The trainer's steps and tokens behind `live_N`.
            delta_id: The identity of the new delta.
            is_last: The trainer makes no further step.
            is_only_trainer: No other peer trains the fragment at present.

        Returns:
            The delta, which is now in flight, or None if no token has trained the fragment.

        Raises:
            TrainingError: The live weights are not finite.
        """
        assert self.delta is None, "only one delta of a fragment is in flight at a time"
        tokens = self._new_tokens(progress, is_last=is_last)
        if not any(tokens) and not self.manifest.is_sync:  # a round also takes empty slices
            self.num_steps = progress.num_steps
            self.is_complete = True
            return None
        codec = codec_of_deltas(self.fragment, self.manifest, is_last=is_last)
        is_coarse = needs_final_flush(codec, self.manifest)
        if is_coarse and not self.manifest.is_sync:
            # The next delta has the rest of the progress, and claims the other half.
            tokens = tuple(-(-num_tokens // 2) for num_tokens in tokens)

        delta_N = torch.sub(live_N, weights_N)
        packet = encode_packet(self.fragment, delta_N, codec)
        self.delta = Delta(
            packet=packet,
            delta_id=delta_id,
            tokens=tokens,
            num_steps=progress.num_steps,
            is_coarse=is_coarse,
            sparse=decode_packet(packet, self.fragment) if codec in SPARSE_CODECS else None,
            norm=float(delta_N.norm()) if is_last else math.inf,
            error_decay=0.0 if is_only_trainer else self.manifest.codec.error_decay,
        )
        return self.delta

    def decay(self, live_N: Tensor, weights_N: Tensor) -> Tensor | None:
        """Returns what to add to the live weights right after `encode`, fp32 [N]; None for nothing.

        The arguments are those of `encode`.
        """
        if self.delta is None or not self.delta.error_decay:
            return None
        return torch.sub(weights_N, live_N).mul_(self.delta.error_decay)

    def merged_part(self, delta: Delta, update_N: Tensor) -> Tensor:
        """Returns the part of the live weights that an update with all of this delta replaces.

        Args:
            delta: This peer's delta in the update.
            update_N: What the committed weights have moved by, fp32.
        """
        own_N = delta.decoded(self.fragment).dense()
        if not self.manifest.codec.error_decay:
            return own_N
        return torch.where(update_N != 0, (1 - delta.error_decay) * own_N, 0.0)

    def _new_tokens(self, progress: TrainerProgress, *, is_last: bool) -> tuple[int, ...]:
        counted = self.counted_tokens or (0,) * len(progress.tokens)
        pairs = zip(progress.tokens, counted, strict=True)
        tokens = tuple(max(0, total - merged) for total, merged in pairs)
        if is_last and self._recent_tokens and not any(tokens) and not self.is_complete:
            # The rest of the previous delta is still to be sent, and needs a token to count.
            return tuple(min(1, num_tokens) for num_tokens in max(self._recent_tokens))
        return tokens

    def settle(
        self, fragment_state: log.FragmentState, newest: log.MergedDelta | None
    ) -> Delta | None:
        """Updates the account after the log has moved the fragment.

        Args:
            fragment_state: The fragment's new state.
            newest: This peer's newest delta of the fragment in the log.

        Returns:
            The delta in flight if the log now has it.
        """
        delta = self.delta
        if delta is None:
            return None
        fate = log.fate(delta.delta_id, fragment_state, newest)
        if fate is log.Fate.OPEN:
            return None
        if fate is log.Fate.VOID:
            delta_id = replace(delta.delta_id, num_rollbacks=fragment_state.num_rollbacks)
            self.delta = replace(delta, delta_id=delta_id)
            return None
        return self.count(1.0 if newest is None else newest.step_fraction)

    def count(self, step_fraction: float) -> Delta:
        """Returns the delta in flight, and notes that an update has this fraction of it."""
        delta = self.delta
        assert delta is not None
        self.delta = None
        self.num_steps = delta.num_steps
        self.is_complete = not delta.is_coarse
        # The rest of a shortened final delta is sent again, as long as it keeps getting smaller.
        if step_fraction < 1 and delta.norm < self._shortened_norm:
            self.is_complete = False
            self._shortened_norm = delta.norm
        counted = self.counted_tokens or (0,) * len(delta.tokens)
        self.counted_tokens = tuple(
            old + new for old, new in zip(counted, delta.tokens, strict=True)
        )
        self._recent_tokens = (*self._recent_tokens[-1:], delta.tokens)
        return delta

    def forget(self, progress: TrainerProgress | None = None) -> None:
        """Drops the delta in flight, and writes off all training up to `progress` if given."""
        self.delta = None
        if progress is not None:
            self.counted_tokens = progress.tokens
            self.num_steps = progress.num_steps
            self.is_complete = True
