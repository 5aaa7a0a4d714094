"""Compresses the outer optimizer's step into the update that is sent to all peers.

`encode_update` runs at the end of each round on the peer that aggregates the deltas. It clips the
step's norm and applies a lossy codec (quantization or top-k sparsification) with error feedback:
the compression error, called the residual, is added to the next round's step. This module also
selects the codec that peers use for their deltas. It performs no I/O.

There are two special cases:
- If the step is identical to the round's only delta, that delta is forwarded without re-encoding.
- Without `CodecRules.has_residuals`, the senders of the deltas perform all error feedback (see
  `delta_tracker`).

A *coarse* codec is int2 or top-k, whose compression error is too large to discard.

Shapes: N elements per fragment.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from decentra.config.rules import CodecRules
from decentra.config.sections import MAX_PEERS
from decentra.deltas.compression.codec import COARSE_CODECS, CODECS, SPARSE_CODECS
from decentra.deltas.compression.codec.block import BLOCK_ELEMENTS
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import TOLERANCE, Magnitude
from decentra.deltas.fragments.tensor_kinds import is_token_table
from decentra.deltas.outer.inputs import WeightedDelta
from decentra.deltas.outer.norms import compute_magnitude, magnitude_from_norms, tensor_norms
from decentra.ids import BUFFER_MODULES, PeerId

# Used for `nn.Module` buffers, where quantization could make a BatchNorm variance negative.
EXACT_CODEC = "fp32"
# Replaces a coarse codec when the error must be small, for example in the final packets of a run.
DENSE_CODEC: Final = "int4"
# Used for residuals and for single deltas that were scaled down. The error per block is below 1%.
FINE_CODEC = "int8"
# With sparser deltas from only a few trainers, the shared weights fall far behind their own.
DENSEST_SPARSE_CODEC: Final = "topk512"


@dataclass(frozen=True)
class EncodedUpdate:
    """An encoded outer step with its metadata.

    Attributes:
        packet: The encoded update, which every peer adds to its weights.
        magnitude: The overall RMS and the largest per-tensor RMS of the decoded update.
        step_fraction: The factor by which the limit scaled the step, or 1 if it did not bind.
        residual: The compression error, encoded as a packet, for error feedback.
    """

    packet: bytes
    magnitude: Magnitude
    step_fraction: float = 1.0
    residual: bytes = b""


def encode_update(
    fragment: Fragment,
    codecs: CodecRules,
    update_N: Tensor,
    deltas: Mapping[PeerId, WeightedDelta],
    *,
    residual: bytes = b"",
    limit: Magnitude | None = None,
    is_last: bool = False,
) -> EncodedUpdate:
    """Encodes an outer step, scaling it down if it exceeds the limit.

    Args:
        fragment: The fragment that the deltas belong to.
        codecs: The run's codecs.
        update_N: The outer step, fp32. This tensor is overwritten.
        deltas: The deltas from which the step was computed.
        residual: The previous update's residual, which is added to the step.
        limit: The maximum magnitude of the decoded update.
        is_last: Whether this is the run's final update. No later update can correct its
            compression error, so a more precise codec is used.

    Raises:
        TrainingError: If the step contains infinite or NaN values.
    """
    first, *others = deltas.values()
    is_single = not others and bool(first.packet) and torch.equal(update_N, first.delta.dense())
    is_single = is_single and not (is_last and residual)
    if is_single:
        magnitude = compute_magnitude(update_N, fragment)
        if magnitude.ratio_to(limit) <= 1 - TOLERANCE:
            return EncodedUpdate(first.packet, magnitude, residual=residual)

    decoded_residual = decode_packet(residual, fragment) if residual and not is_single else None
    if decoded_residual is not None:
        decoded_residual.add_to(update_N, 1.0)
    delta_codecs = [deltas[peer].delta.codec for peer in sorted(deltas)]
    codec = _choose_update_codec(fragment, codecs, delta_codecs)
    # A run with `error_decay` accepts lost changes, so it needs no finer codec for a clipped delta.
    must_keep_all = is_last or (is_single and not codecs.error_decay)
    if must_keep_all and codec != EXACT_CODEC:
        codec = FINE_CODEC

    # Compression changes the norm, so the limit is checked on the decoded update.
    kept_fraction = 1.0
    while True:
        packet = encode_packet(fragment, update_N, codec)
        decoded = decode_packet(packet, fragment)
        magnitude = magnitude_from_norms(tensor_norms(decoded, fragment), fragment)
        excess = magnitude.ratio_to(limit)
        if excess <= 1 - TOLERANCE:
            break
        shrink_factor = (1 - 5 * TOLERANCE) / excess
        update_N.mul_(shrink_factor)
        kept_fraction *= shrink_factor

    if codec not in (EXACT_CODEC, FINE_CODEC) and codecs.has_residuals:
        left_out_N = update_N
        decoded.add_to(left_out_N, -1.0)
        # Clipping removed a fraction of both the deltas and the previous residual. Trainers add
        # their lost fraction to their next deltas, but the residual's must be carried over here.
        if decoded_residual is not None and kept_fraction < 1:
            decoded_residual.add_to(left_out_N, 1 - kept_fraction)
        residual = encode_packet(fragment, left_out_N, FINE_CODEC)
    elif not is_single:
        residual = b""
    return EncodedUpdate(packet, magnitude, kept_fraction, residual=residual)


def get_delta_codec(
    fragment: Fragment, codecs: CodecRules, *, is_last: bool = False, num_trainers: int = MAX_PEERS
) -> str:
    """Returns the name of the codec that a trainer uses to encode a delta.

    Args:
        fragment: The fragment that the delta belongs to.
        codecs: The run's codecs.
        is_last: Whether this is the trainer's final delta. No later delta can correct its
            compression error, so a more precise codec may be selected.
        num_trainers: The number of peers that train the fragment now, apart from guests.
    """
    if fragment.module in BUFFER_MODULES:
        return EXACT_CODEC
    codec = codecs.for_module(fragment.module)
    if codec in SPARSE_CODECS and num_trainers < codecs.min_trainers:
        codec = DENSEST_SPARSE_CODEC
    if is_last and codecs.final_deltas and codec != EXACT_CODEC:
        return codecs.final_deltas
    if is_last and needs_final_flush(codec, codecs):
        return DENSE_CODEC
    # int2 cannot represent 0 in a block with non-zero values. If a block spans two rows of an
    # embedding matrix, training one token would therefore add noise to the other token's row.
    if codec == "int2" and _has_blocks_across_tokens(fragment):
        return DENSE_CODEC
    return codec


def needs_final_flush(codec: str, codecs: CodecRules) -> bool:
    """Returns whether the codec leaves a large residual that must be flushed when training ends."""
    return codec in COARSE_CODECS and not codecs.error_decay


def _has_blocks_across_tokens(fragment: Fragment) -> bool:
    tables = [slot for slot in fragment.slots if is_token_table(slot.name)]
    widths = [table.shape[-1] for table in tables if len(table.shape) > 1]
    return any(width % BLOCK_ELEMENTS for width in widths)


def _choose_update_codec(
    fragment: Fragment, codecs: CodecRules, delta_codecs: Sequence[str]
) -> str:
    """Returns the run's update codec, defaulting to the most compact codec of the deltas."""
    if fragment.module in BUFFER_MODULES:
        return EXACT_CODEC
    default = codecs.for_module(fragment.module)
    smallest = min(delta_codecs, key=_relative_size)
    # A single trainer must not be able to force a coarser codec than the run's delta codec.
    smallest = max(smallest, default, key=_relative_size)
    codec: str = codecs.updates or smallest

    # In a run with a coarse codec, a trainer uses a finer codec only for its final delta. If at
    # least half of the deltas use one, the run is ending and the update must be precise too.
    num_fine = sum(name not in COARSE_CODECS for name in delta_codecs)
    is_run_ending = needs_final_flush(default, codecs) and 2 * num_fine >= len(delta_codecs)
    if codec in COARSE_CODECS and is_run_ending:
        return DENSE_CODEC
    return codec


def _relative_size(codec: str) -> int:
    reference_spans = ((0, 1 << 20),)
    return CODECS[codec].max_size(reference_spans)
