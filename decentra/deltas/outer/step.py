"""The outer step of DiLoCo (arXiv 2311.08105, algorithm 1): a round's deltas become one update.

Each trainer makes some inner steps, and sends its delta: its live weights minus the run's. With
weights w_p that follow the peers' tokens and sum to 1, the fragment's reducer computes

    mean   = sum over p of w_p * delta_p
    update = min(lr, 1 / max w_p) * mean

So an outer learning rate of 1 gives the mean, a higher one approaches the sum, and no delta is
applied more than once. In pretraining, `aggregation.stretch` goes between the two lines. DiLoCo has
Nesterov momentum in its place, which did worse in our trials (tests/bench/LOG.md).

In a round of slices (`protocol.roster`), a peer with more rows has a longer delta already, and a
weighted mean would count its rows twice. Their deltas are added up, to about what one machine
would have made of all rows. But if each has gone the whole of a common way, the sum overshoots. So,
much as in Adasum (arXiv 2006.02924),

    total  = sum over p of delta_p
    update = min(1, lr * sum over p of |delta_p|^2 / |total|^2) * total

Unrelated deltas count in full, and equal ones `lr` times together. Up to 2, that is stable.

A lone delta that these rules leave as it is becomes the update, byte for byte. Any other update is
encoded, and its residual goes into the next one of that kind.

Only the reducer does this arithmetic. All other peers decode the update and add it.

Shapes: N elements of a fragment, n of a part of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.config import Manifest, RunKind
from decentra.deltas.compression.codec import COARSE_CODECS, CODECS
from decentra.deltas.compression.codec.block import BLOCK_ELEMENTS
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import TOLERANCE, Magnitude
from decentra.deltas.outer.aggregation import is_token_table, stretch
from decentra.deltas.outer.clipping import WeightedDelta, magnitude_of
from decentra.ids import STATISTICS, PeerId

# For running statistics: a variance that rounding makes negative would ruin the model.
EXACT_CODEC = "fp32"
# Replaces a coarse codec where little may be lost, as in the last packets of a run.
DENSE_CODEC = "int4"
# For residuals, and for lone deltas that had to be shortened. It loses less than 1 % of a block.
FINE_CODEC = "int8"


@dataclass(frozen=True)
class EncodedUpdate:
    """The outcome of an outer step.

    Attributes:
        packet: What all peers add to their weights.
        tokens: The tokens of all its deltas, for each of the fragment's parts.
        magnitude: The magnitude of the decoded packet.
        step_fraction: The fraction of each delta that it applies; below 1 if it was shortened.
        residual: For error feedback: what the codec has lost, as a packet.
    """

    packet: bytes
    tokens: tuple[int, ...]
    magnitude: Magnitude
    step_fraction: float = 1.0
    residual: bytes = b""


def make_update(
    fragment: Fragment,
    manifest: Manifest,
    deltas: Mapping[PeerId, WeightedDelta],
    *,
    active_fraction: float = 1.0,
    residual: bytes = b"",
    step_fraction: float = 1.0,
    limit: Magnitude | None = None,
    is_last: bool = False,
) -> EncodedUpdate:
    """Makes the outer step, and encodes it.

    Args:
        fragment: The fragment that the deltas belong to.
        manifest: The run, with its outer learning rate and codecs.
        deltas: Each peer's delta and weight, in the order in which they are added.
        active_fraction: If trainers take turns, the fraction of them whose turn it is.
        residual: The residual of the previous update, which is added to this one.
        step_fraction: The factor by which `Clipper` shortens the step.
        limit: The step is shortened further until the decoded update is within this.
        is_last: No update follows that could bring a residual.

    Raises:
        TrainingError: The step is not finite.
    """
    update_N = _outer_step(fragment, manifest, deltas, active_fraction)
    lone, *others = deltas.values()
    is_lone = not others and bool(lone.packet) and torch.equal(update_N, lone.delta.dense())
    is_lone = is_lone and not (is_last and residual)
    if is_lone and step_fraction == 1:
        magnitude = magnitude_of(update_N, fragment)
        if magnitude.ratio_to(limit) <= 1 - TOLERANCE:
            return EncodedUpdate(lone.packet, lone.tokens, magnitude, residual=residual)

    if step_fraction != 1:
        update_N.mul_(step_fraction)
    carried = decode_packet(residual, fragment) if residual and not is_lone else None
    if carried is not None:
        carried.add_to(update_N, 1.0)
    delta_codecs = [deltas[peer].delta.codec for peer in sorted(deltas)]
    codec = _codec_of_update(fragment, manifest, delta_codecs)
    if (is_lone or is_last) and codec != EXACT_CODEC:
        codec = FINE_CODEC

    # A codec changes the length, so it is the decoded update that is measured.
    kept_fraction = 1.0
    while True:
        packet = encode_packet(fragment, update_N, codec)
        decoded_N = decode_packet(packet, fragment).dense()
        magnitude = magnitude_of(decoded_N, fragment)
        excess = magnitude.ratio_to(limit)
        if excess <= 1 - TOLERANCE:
            break
        shortening = (1 - 5 * TOLERANCE) / excess
        update_N.mul_(shortening)
        kept_fraction *= shortening
    step_fraction *= kept_fraction

    if codec not in (EXACT_CODEC, FINE_CODEC):
        left_out_N = update_N.sub_(decoded_N)
        if carried is not None:  # trainers send the rest of their deltas again, but not of this
            carried.add_to(left_out_N, 1 - kept_fraction)
        residual = encode_packet(fragment, left_out_N, FINE_CODEC)
    elif not is_lone:
        residual = b""
    tokens_by_part = zip(*(delta.tokens for delta in deltas.values()), strict=True)
    tokens = tuple(sum(part_tokens) for part_tokens in tokens_by_part)
    return EncodedUpdate(packet, tokens, magnitude, step_fraction, residual=residual)


def _outer_step(
    fragment: Fragment,
    manifest: Manifest,
    deltas: Mapping[PeerId, WeightedDelta],
    active_fraction: float,
) -> Tensor:
    """Returns the step, fp32 [N]. Each expert of the fragment has weights of its own."""
    outer = manifest.outer_optimizer_of(fragment.id)
    is_stretched = outer.rule == "orthogonal" and manifest.kind is RunKind.RECIPE
    parts_by_peer = {peer: parts_of(deltas[peer].delta, fragment) for peer in deltas}

    step_N = torch.zeros(fragment.num_elements)
    for index, (start, length) in enumerate(fragment.spans):
        counted = {peer: delta for peer, delta in deltas.items() if delta.weight(index)}
        if not counted:
            continue
        total_weight = sum(delta.weight(index) for delta in counted.values())
        weights = {peer: delta.weight(index) / total_weight for peer, delta in counted.items()}
        largest = max(weights.values())
        parts = {peer: parts_by_peer[peer][index] for peer in counted}
        step_n = step_N[start : start + length]

        if not all(delta.fractions for delta in counted.values()):
            for peer, part in parts.items():
                part.add_to(step_n, weights[peer])
            # This is min(lr, 1 / max w_p), so that no delta is applied more than once.
            factor = active_fraction * outer.lr / max(1.0, outer.lr * largest)
        else:
            kept = {peer: delta.fractions[index] for peer, delta in counted.items()}
            overlap = _add_up(step_n, parts, kept)
            # `stretch` expects the length of a mean.
            factor = outer.lr * largest if is_stretched else outer.lr / max(outer.lr, overlap)

        if is_stretched:
            # Kish's effective sample size: P for equal weights, 1 if one peer has all the weight.
            num_effective_peers = 1 / sum(weight**2 for weight in weights.values())
            stretch(fragment.parts[index], step_n, num_effective_peers)
        if factor != 1:
            step_n.mul_(factor)
    return step_N


def _add_up(
    total_n: Tensor, deltas: Mapping[PeerId, DecodedPacket], fractions: Mapping[PeerId, float]
) -> float:
    """Adds a fraction of each delta to `total_n`, which is zero before.

    Returns:
        How much they overlap: 1 if they are orthogonal, and their number if they are equal.
    """
    sum_of_squares = 0.0
    for peer, delta in deltas.items():
        values_n = delta.dense()
        total_n.add_(values_n, alpha=fractions[peer])
        sum_of_squares += fractions[peer] ** 2 * float(values_n @ values_n)
    return float(total_n @ total_n) / sum_of_squares if sum_of_squares else 1.0


def parts_of(delta: DecodedPacket, fragment: Fragment) -> list[DecodedPacket]:
    """Returns a delta for each expert of a fragment, or the whole one."""
    return delta.split(fragment.spans) if len(fragment.parts) > 1 else [delta]


def codec_of_deltas(fragment: Fragment, manifest: Manifest, *, is_last: bool = False) -> str:
    """Returns the name of the codec in which a trainer sends a delta.

    Args:
        fragment: The fragment that the delta belongs to.
        manifest: The run.
        is_last: No delta follows that could bring what a coarse codec loses.
    """
    if fragment.module == STATISTICS:
        return EXACT_CODEC
    codec = manifest.codec_name
    if is_last and manifest.has_slices and codec != EXACT_CODEC:
        return FINE_CODEC
    if is_last and codec in COARSE_CODECS:
        return DENSE_CODEC
    # int2 has no zero. In a block that spans two rows, it would move embeddings of unseen tokens.
    if codec == "int2" and _has_blocks_across_tokens(fragment):
        return DENSE_CODEC
    return codec


def _has_blocks_across_tokens(fragment: Fragment) -> bool:
    tables = [slot for slot in fragment.slots if is_token_table(slot.name)]
    widths = [table.shape[-1] for table in tables if len(table.shape) > 1]
    return any(width % BLOCK_ELEMENTS for width in widths)


def _codec_of_update(fragment: Fragment, manifest: Manifest, delta_codecs: Sequence[str]) -> str:
    """Returns the manifest's codec for updates, or else the smallest codec among the deltas."""
    if fragment.module == STATISTICS:
        return EXACT_CODEC
    smallest = min(delta_codecs, key=_relative_size)
    # One trainer must not make the updates of all peers coarser than the run's deltas.
    smallest = max(smallest, manifest.codec_name, key=_relative_size)
    codec: str = manifest.codec.updates or smallest

    # In a run with a coarse codec, a finer delta is its trainer's last one.
    num_fine = sum(name not in COARSE_CODECS for name in delta_codecs)
    is_run_ending = manifest.codec_name in COARSE_CODECS and 2 * num_fine >= len(delta_codecs)
    if codec in COARSE_CODECS and is_run_ending:
        return DENSE_CODEC
    return codec


def _relative_size(codec: str) -> int:
    one_large_tensor = ((0, 1 << 20),)
    return CODECS[codec].max_size(one_large_tensor)
