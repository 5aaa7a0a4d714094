"""Makes sure that each bit of a peer's training enters the shared model exactly once. No I/O.

W: weights after the newest entry of the log, equal at all peers. z: the weights that are trained
here. u: the update of an entry. d: this peer's delta, of which at most one is on its way for each
fragment. An entry changes them like this:

| the entry | W | z |
|---|---|---|
| has the delta | W + u | z + u - d |
| has the share s of it, since the update was shortened | W + u | z + u - s d |
| moves the fragment without it | W + u | z + u |
| has a reminder of this peer, see ``encode`` | W + u | z + u |
| has a delta of an earlier process of this peer | W + u | z + u; the delta on its way does not count any more and is encoded anew |

``log.fate`` tells these cases apart from the state after an entry, so a peer that skips some
comes to the same.

What a delta left out stays in z, where training goes on from it, and is in the next one: error
feedback (arXiv 1901.09847) without a vector for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentra.compression.codec import COARSE, SPARSE
from decentra.compression.decoded import Decoded
from decentra.compression.packet import decode_packet, encode_packet
from decentra.config import Manifest
from decentra.fragments.layout import Fragment
from decentra.fragments.raw import PIECE
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.outer.step import DENSE_CODEC, codec_of_deltas
from decentra.protocol import log
from decentra.protocol.messages import Stamp

# names end in their shape: N elements of a fragment

# a peer's version keeps this share of what merges take away from it, which fades over about 8
# merges: tests/bench/LOG.md, 22 December 2026
PART_SHARE, PART_MERGES = 0.25, 8


@dataclass(frozen=True)
class Delta:
    """One fragment's delta. ``num_steps``: of the loop when it was encoded."""

    packet: bytes
    stamp: Stamp
    tokens: tuple[int, ...]
    num_steps: int
    is_reminder: bool = False
    is_coarse: bool = False  # it leaves a part out
    sparse: Decoded | None = field(default=None, compare=False)
    norm: float = math.inf  # the length of its progress, measured for a last delta only

    def decoded(self, fragment: Fragment) -> Decoded:
        """A sparse one is kept, since decoding it takes long. A dense one might need as much memory
        as the fragment.
        """
        return decode_packet(self.packet, fragment) if self.sparse is None else self.sparse


def in_memory(values_N: Tensor) -> Callable[[], Tensor]:
    copy_N = values_N.clone()
    return lambda: copy_N


@dataclass
class DeltaTracker:
    """The account of one fragment that this peer trains. ``delta``: on its way."""

    fragment: Fragment
    manifest: Manifest
    delta: Delta | None = None
    # The loop's tokens that are inside deltas in the log, or came before it had this fragment.
    counted: tuple[int, ...] = ()
    num_steps: int = 0  # training steps whose progress in this fragment is merged
    is_whole: bool = False  # the newest delta in the log left nothing out
    last: Callable[[], Tensor] | None = None  # gives own weights after the loop's last step
    keep: Callable[[Tensor], Callable[[], Tensor]] = in_memory  # makes ``last``
    part_N: Tensor | None = None  # bf16: moving mean of what ``keep_part`` gets
    num_part_merges: int = 0
    _shortened_norm: float = math.inf  # the norm of the newest last delta that was shortened
    # tokens of the last deltas that counted
    _usual: deque[tuple[int, ...]] = field(default_factory=lambda: deque(maxlen=2))

    def encode(
        self,
        live_N: Tensor,
        weights_N: Tensor,
        taken: TrainerProgress,
        stamp: Stamp,
        *,
        is_last: bool,
    ) -> Delta | None:
        """The next delta, live minus committed weights; None where no token trained the fragment.

        ``is_last``: the loop makes no further step. Once merges have all of its progress, it goes
        on to send its last weights minus the committed ones, as a reminder, so that the run does
        not forget this peer's data while others train on. Raises TrainingError for weights that
        are not finite.
        """
        assert self.delta is None, "one delta of a fragment is on its way at a time"
        before = self.counted or (0,) * len(taken.tokens)
        new = [max(0, now - then) for now, then in zip(taken.tokens, before, strict=True)]
        # the part that a coarse delta left out is still to be sent
        if is_last and self._usual and not any(new) and not self.is_whole:
            new = [min(1, num) for num in max(self._usual)]
        # the way back is offered again and again
        codec = codec_of_deltas(self.fragment, self.manifest, is_last=is_last and any(new))
        # the next one has the rest
        tokens = tuple(-(-num // 2) if codec in COARSE else num for num in new)
        if is_last and self.last is None:
            self.last = self.keep(live_N)
        is_reminder = not sum(tokens) and is_last and bool(self._usual)
        if is_reminder:
            assert self.last is not None
            tokens = max(self._usual)
            # an outer rate above 1 adds up what peers learnt, and the way back is nothing new
            progress_N = torch.sub(self.last(), weights_N).div_(
                max(1.0, self.manifest.outer_of(self.fragment.id).lr)
            )
        elif sum(tokens):
            progress_N = torch.sub(live_N, weights_N)
        else:
            self.num_steps, self.is_whole = taken.num_steps, True
            return None
        packet = encode_packet(self.fragment, progress_N, codec)
        sparse = decode_packet(packet, self.fragment) if codec in SPARSE else None
        norm = float(progress_N.norm()) if is_last else math.inf
        self.delta = Delta(
            packet, stamp, tokens, taken.num_steps, is_reminder, codec in COARSE, sparse, norm
        )
        return self.delta

    def settle(
        self, fragment_state: log.FragmentState, newest: log.MergedDelta | None
    ) -> Delta | None:
        """The log moved the fragment. The delta that it has now, where that is this peer's
        progress and not a reminder.
        """
        if (delta := self.delta) is None or (
            fate := log.fate(delta.stamp, fragment_state, newest)
        ) is log.Fate.OPEN:
            return None
        self.delta = None
        if fate is log.Fate.VOID:
            return None
        self.num_steps, self.is_whole = delta.num_steps, delta.is_reminder or not delta.is_coarse
        if delta.is_reminder:
            return None
        # The rest of a shortened last delta is sent again, as long as that makes it smaller.
        if newest is not None and newest.step_share < 1 and delta.norm < self._shortened_norm:
            self.is_whole = False
            self._shortened_norm = delta.norm
        before = self.counted or (0,) * len(delta.tokens)
        self.counted = tuple(map(sum, zip(before, delta.tokens, strict=True)))
        self._usual.append(delta.tokens)
        return delta

    def keep_part(self, change_N: Tensor, delta: Delta, largest: float) -> None:
        """Remember what sets this peer apart: its deltas of the last merges, less the updates
        that they went into. Common weights and that are its version.

        ``change_N``: the update less the delta. ``largest``: share of the update's tokens that one
        peer has.
        """
        rate = self.manifest.outer_of(self.fragment.id).lr
        # deltas add up: the update is compared with one of as many like this
        if more := rate / max(1.0, rate * largest) - 1.0:
            delta.decoded(self.fragment).add_to(change_N := change_N.clone(), -more)
        if self.part_N is None:
            self.part_N, self.num_part_merges = torch.zeros_like(change_N, dtype=torch.bfloat16), 0
        self.num_part_merges += 1
        for part_n, change_n in zip(
            torch.split(self.part_N, PIECE), torch.split(change_N, PIECE), strict=True
        ):
            part_n.lerp_(change_n.bfloat16(), 1.0 / PART_MERGES)

    def part(self) -> bytes:
        """Its version less the common weights, as a packet; empty after a few merges, since the
        host may have one of more.
        """
        if self.part_N is None or self.num_part_merges < PART_MERGES // 2:
            return b""
        return encode_packet(
            self.fragment, self.part_N.float().mul_(-PART_SHARE * PART_MERGES), DENSE_CODEC
        )

    def forget(self, taken: TrainerProgress | None = None) -> None:
        """Drop the progress since the last delta; ``taken``: as the loop stands."""
        self.delta = None
        if taken is not None:
            self.counted, self.num_steps, self.is_whole = taken.tokens, taken.num_steps, True
