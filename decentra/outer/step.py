"""Many deltas to one update: what a reducer does in a round. Other peers add the update to their
weights and need not repeat its arithmetic.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.compression.codec import COARSE, CODECS
from decentra.compression.codec.block import BLOCK_ELEMENTS
from decentra.compression.packet import decode_packet, encode_packet
from decentra.config import Manifest, RunKind
from decentra.fragments.layout import Fragment
from decentra.fragments.magnitude import TOLERANCE, Magnitude
from decentra.ids import DENSE, STATISTICS, PeerId
from decentra.outer.aggregation import merge, stretch
from decentra.outer.clipping import Weighted, magnitude_of

# N elements of a fragment, n of a part of it

EXACT = "fp32"  # for running statistics: a variance that rounding makes negative spoils the model
DENSE_CODEC = "int4"  # for the last updates of a run with coarse ones: they leave little out
# An update of P deltas has a cosine of about 1 / sqrt(P) with each, less what codecs lose.
MIN_COSINE = 0.01
ORTHOGONAL_GAIN = 3.0  # by which `stretch` lengthens a mean at most, apart from small tensors
LENGTH_SLACK = 2.0


@dataclass(frozen=True)
class EncodedUpdate:
    """An outer step, encoded.

    Attributes:
        packet: What all peers add to their weights.
        tokens: That it has, for each part of the fragment.
        magnitude: Of the decoded packet.
        step_share: Below 1 where it was shortened; it has this share of each delta.
        left: What a coarse codec left out, as a packet. The next update starts with it.
    """

    packet: bytes
    tokens: tuple[int, ...]
    magnitude: Magnitude
    step_share: float = 1.0
    left: bytes = b""


def make_update(
    fragment: Fragment,
    manifest: Manifest,
    sent: Mapping[PeerId, Weighted],
    *,
    share: float = 1.0,
    left: bytes = b"",
    step_share: float = 1.0,
    limit: Magnitude | None = None,
) -> EncodedUpdate:
    """Returns the outer step along the mean of the deltas.

    Args:
        fragment: What the deltas are of.
        manifest: The run.
        sent: What each peer trained: its live minus the committed weights.
        share: Where trainers take turns, the share whose turn it is.
        left: Of the update before this one.
        step_share: By which `Clipper` shortens the step.
        limit: The step is shortened further until the decoded update keeps this.

    Raises:
        TrainingError: The step is not finite.
    """
    tokens = tuple(map(sum, zip(*(delta.tokens for delta in sent.values()), strict=True)))
    update_N = _outer_step(fragment, manifest, sent, share)
    if step_share != 1:
        update_N.mul_(step_share)
    if left:
        decode_packet(left, fragment).add_to(update_N, 1.0)
    codec = _codec(fragment, manifest, [sent[peer].delta.codec for peer in sorted(sent)])

    # A codec changes the length, so it is the decoded update that is measured.
    while True:
        packet = encode_packet(fragment, update_N, codec)
        decoded_N = decode_packet(packet, fragment).dense()
        magnitude = magnitude_of(decoded_N, fragment)
        excess = magnitude.over(limit)
        if excess <= 1 - TOLERANCE:
            break
        shortening = (1 - 5 * TOLERANCE) / excess
        update_N.mul_(shortening)
        step_share *= shortening

    if codec not in COARSE:
        return EncodedUpdate(packet, tokens, magnitude, step_share)
    left = encode_packet(fragment, update_N.sub_(decoded_N), DENSE_CODEC)
    return EncodedUpdate(packet, tokens, magnitude, step_share, left)


def _outer_step(
    fragment: Fragment, manifest: Manifest, sent: Mapping[PeerId, Weighted], share: float
) -> Tensor:
    """Returns the step, fp32 [N].

    An outer learning rate of 1 gives the mean of the deltas, a higher one approaches their sum,
    and no delta is applied more than once.
    """
    outer = manifest.outer_of(fragment.id)
    hostile = outer.hostile if outer.merge == "robust" else None
    has_reminder = any(delta.is_reminder for delta in sent.values())
    is_stretched = (
        outer.rule == "orthogonal" and manifest.kind is RunKind.PRETRAIN and not has_reminder
    )
    parts = {
        peer: delta.delta.cut(fragment.spans) if len(fragment.parts) > 1 else [delta.delta]
        for peer, delta in sent.items()
    }
    step_N = torch.zeros(fragment.num_elements)
    for index, (start, length) in enumerate(fragment.spans):
        total = sum(sent[peer].weight(index) for peer in sorted(sent))
        if not total:
            continue
        weights = {peer: sent[peer].weight(index) / total for peer in sorted(sent)}
        step_n = step_N[start : start + length]
        merge(step_n, {peer: parts[peer][index] for peer in sent}, weights, hostile=hostile)
        if is_stretched:
            num_effective = 1 / sum(weight**2 for weight in weights.values())
            stretch(fragment.parts[index], step_n, num_effective)
        factor = share * outer.lr / max(1.0, outer.lr * max(weights.values()))
        if factor != 1:
            step_n.mul_(factor)
    return step_N


def is_plausible(
    fragment: Fragment,
    manifest: Manifest,
    update_N: Tensor,
    delta_N: Tensor,
    step_share: float = 1.0,
) -> bool:
    """Whether an update can be the outer step along this delta and others like it.

    An honest update may fail this for some of its deltas, but not for most of them. `step_share`
    is the share of the delta that the log says it has. Trainers send the rest again, so a reducer
    that understates it would have the same training applied many times.
    """
    update = magnitude_of(update_N, fragment)
    delta = magnitude_of(delta_N, fragment)
    if not delta.rms:
        return True
    outer = manifest.outer_of(fragment.id)
    gain = ORTHOGONAL_GAIN if outer.rule == "orthogonal" else max(1.0, outer.lr)
    if update.over(delta) > LENGTH_SLACK * gain * step_share:
        return False
    product = float(update_N @ delta_N) / fragment.num_elements
    return product > MIN_COSINE * update.rms * delta.rms


def _codec(fragment: Fragment, manifest: Manifest, sent: list[str]) -> str:
    """The codec of an update: the manifest's, or else the smallest among the deltas'. Once half of
    the deltas are last ones, it is dense.
    """
    if fragment.module == STATISTICS:
        return EXACT
    # one trainer must not make the updates of all coarser than the run's deltas are
    smallest = max(min(sent, key=_size_of), manifest.codec_name, key=_size_of)
    codec: str = manifest.codec.merged or smallest
    is_last = manifest.codec_name in COARSE and 2 * sum(name not in COARSE for name in sent) >= len(
        sent
    )
    return DENSE_CODEC if codec in COARSE and is_last else codec


def _size_of(codec: str) -> int:
    return CODECS[codec].max_size(((0, 1 << 20),))


def codec_of_deltas(fragment: Fragment, manifest: Manifest, *, is_last: bool = False) -> str:
    """For a peer's deltas. ``is_last``: none follows, so it leaves nothing out."""
    if fragment.module == STATISTICS:
        return EXACT
    name = manifest.codec_name
    # int2 has no zero: in blocks that begin inside a row it would move embeddings of tokens that no
    # text had
    is_odd = (
        name == "int2"
        and fragment.module == DENSE
        and any(len(s.shape) > 1 and s.shape[-1] % BLOCK_ELEMENTS for s in fragment.slots)
    )
    return DENSE_CODEC if is_odd or (is_last and name in COARSE) else name
