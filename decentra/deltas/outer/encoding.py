"""Encodes an outer step within its limit, and chooses the codecs of deltas and updates. No I/O.

A lone delta that the outer optimizer leaves as it is becomes the update, byte for byte. Any other
update is encoded, and its residual goes into the next one of that kind. With `codec.error_decay`
there is no residual: trainers keep what an update leaves out, see `delta_tracker`.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.config import Manifest
from decentra.deltas.compression.codec import COARSE_CODECS, CODECS
from decentra.deltas.compression.codec.block import BLOCK_ELEMENTS
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import TOLERANCE, Magnitude
from decentra.deltas.fragments.tensor_kinds import is_token_table
from decentra.deltas.outer.clipping import (
    WeightedDelta,
    magnitude_of,
    magnitude_of_norms,
    tensor_norms,
)
from decentra.ids import BUFFER_MODULES, PeerId

# For buffers: a variance that rounding makes negative would ruin the model.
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


def encode_update(
    fragment: Fragment,
    manifest: Manifest,
    update_N: Tensor,
    deltas: Mapping[PeerId, WeightedDelta],
    *,
    residual: bytes = b"",
    step_fraction: float = 1.0,
    limit: Magnitude | None = None,
    is_last: bool = False,
) -> EncodedUpdate:
    """Encodes an outer step.

    Args:
        fragment: The fragment that the deltas belong to.
        manifest: The run, with its codecs.
        update_N: The step, fp32. It is overwritten.
        deltas: The deltas that it was made of.
        residual: The residual of the previous update, which is added to this one.
        step_fraction: The factor by which `Clipper` shortens the step.
        limit: The step is shortened further until the decoded update is within this.
        is_last: No update follows that could bring a residual.

    Raises:
        TrainingError: The step is not finite.
    """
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
    # With `error_decay`, a trainer keeps what the update leaves out of its shortened delta.
    must_keep_all = is_last or (is_lone and not manifest.codec.error_decay)
    if must_keep_all and codec != EXACT_CODEC:
        codec = FINE_CODEC

    # A codec changes the length, so it is the decoded update that is measured.
    kept_fraction = 1.0
    while True:
        packet = encode_packet(fragment, update_N, codec)
        decoded = decode_packet(packet, fragment)
        magnitude = magnitude_of_norms(tensor_norms(decoded, fragment), fragment)
        excess = magnitude.ratio_to(limit)
        if excess <= 1 - TOLERANCE:
            break
        shortening = (1 - 5 * TOLERANCE) / excess
        update_N.mul_(shortening)
        kept_fraction *= shortening
    step_fraction *= kept_fraction

    if codec not in (EXACT_CODEC, FINE_CODEC) and not manifest.codec.error_decay:
        left_out_N = update_N.sub_(decoded.dense())
        if carried is not None:  # trainers send the rest of their deltas again, but not of this
            carried.add_to(left_out_N, 1 - kept_fraction)
        residual = encode_packet(fragment, left_out_N, FINE_CODEC)
    elif not is_lone:
        residual = b""
    tokens_by_part = zip(*(delta.tokens for delta in deltas.values()), strict=True)
    tokens = tuple(sum(part_tokens) for part_tokens in tokens_by_part)
    return EncodedUpdate(packet, tokens, magnitude, step_fraction, residual=residual)


def codec_of_deltas(fragment: Fragment, manifest: Manifest, *, is_last: bool = False) -> str:
    """Returns the name of the codec in which a trainer sends a delta.

    Args:
        fragment: The fragment that the delta belongs to.
        manifest: The run.
        is_last: No delta follows that could bring what a coarse codec loses.
    """
    if fragment.module in BUFFER_MODULES:
        return EXACT_CODEC
    codec = manifest.codec_of(fragment.module)
    if is_last and manifest.is_sync and codec != EXACT_CODEC:
        return FINE_CODEC
    if is_last and needs_final_flush(codec, manifest):
        return DENSE_CODEC
    # int2 has no zero. In a block that spans two rows, it would move embeddings of unseen tokens.
    if codec == "int2" and _has_blocks_across_tokens(fragment):
        return DENSE_CODEC
    return codec


def needs_final_flush(codec: str, manifest: Manifest) -> bool:
    """Returns whether a delta leaves out a large part that later deltas have to deliver."""
    return codec in COARSE_CODECS and not manifest.codec.error_decay


def _has_blocks_across_tokens(fragment: Fragment) -> bool:
    tables = [slot for slot in fragment.slots if is_token_table(slot.name)]
    widths = [table.shape[-1] for table in tables if len(table.shape) > 1]
    return any(width % BLOCK_ELEMENTS for width in widths)


def _codec_of_update(fragment: Fragment, manifest: Manifest, delta_codecs: Sequence[str]) -> str:
    """Returns the manifest's codec for updates, or else the smallest codec among the deltas."""
    if fragment.module in BUFFER_MODULES:
        return EXACT_CODEC
    usual = manifest.codec_of(fragment.module)
    smallest = min(delta_codecs, key=_relative_size)
    # One trainer must not make the updates of all peers coarser than the run's deltas.
    smallest = max(smallest, usual, key=_relative_size)
    codec: str = manifest.codec.updates or smallest

    # In a run with a coarse codec, a finer delta is its trainer's last one.
    num_fine = sum(name not in COARSE_CODECS for name in delta_codecs)
    is_run_ending = needs_final_flush(usual, manifest) and 2 * num_fine >= len(delta_codecs)
    if codec in COARSE_CODECS and is_run_ending:
        return DENSE_CODEC
    return codec


def _relative_size(codec: str) -> int:
    one_large_tensor = ((0, 1 << 20),)
    return CODECS[codec].max_size(one_large_tensor)
