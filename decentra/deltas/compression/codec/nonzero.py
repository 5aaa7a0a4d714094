"""A lossless fp32 codec that omits all-zero blocks, used for model buffers.

It is not known in advance which buffers change during training, so constant buffers are sent too.
Their deltas are zero, and cost only one bit per block of 128 values.

A codec encodes one section of a packet (a serialised delta or update). Its input is the flat vector
of a fragment and the (start, length) spans of the tensors to encode. The section starts with a
bitmask that has one bit per block, most significant bit first. The non-zero blocks follow as
little-endian fp32 values. The last block may be shorter than 128 values.

Shape suffixes: N is the fragment size, n the section size, M the number of blocks, and K the number
of values in non-zero blocks.
"""

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from decentra.deltas.compression.codec.block import BLOCK_ELEMENTS
from decentra.deltas.fragments.vectors import (
    FLOAT_BYTES,
    Spans,
    concatenate_spans,
    is_finite,
    read_floats,
    require_finite,
    total_length,
)
from decentra.errors import RejectedPayload
from decentra.ids import Buffer


class NonzeroBlocks:
    """A lossless codec that omits all-zero blocks.

    It has the same name and wire ID as `Fp32`, and is used instead of it for model buffers.
    """

    name = "fp32"
    code = 1
    is_sparse = True
    is_coarse = False

    def max_size(self, spans: Spans) -> int:
        """Returns the section size in bytes when no block is omitted."""
        return _mask_bytes(total_length(spans)) + FLOAT_BYTES * total_length(spans)

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Encodes the values in `spans` as a section."""
        values_n = concatenate_spans(values_N, spans).numpy()
        starts_M = np.arange(0, len(values_n), BLOCK_ELEMENTS)
        is_sent_M = np.logical_or.reduceat(values_n != 0, starts_M)
        values_K = values_n[_expand_mask(is_sent_M, len(values_n))]
        require_finite(torch.from_numpy(values_K))
        return np.packbits(is_sent_M).tobytes() + values_K.astype("<f4").tobytes()

    def decode(self, data: Buffer, spans: Spans) -> Tensor:
        """Returns the decoded values as an fp32 tensor of shape [n]."""
        num_values = total_length(spans)
        mask_bytes = _mask_bytes(num_values)
        if len(data) < mask_bytes:
            raise RejectedPayload("size", f"expected at least {mask_bytes} bytes, got {len(data)}")
        is_sent_M = np.unpackbits(np.frombuffer(data, np.uint8, mask_bytes)).astype(bool)
        is_sent_n = torch.from_numpy(_expand_mask(is_sent_M, num_values))
        num_sent = int(is_sent_n.sum())
        if len(data) != mask_bytes + FLOAT_BYTES * num_sent:
            raise RejectedPayload(
                "size", f"invalid size for {num_sent} fp32 values: {len(data)} bytes"
            )
        values_K = read_floats(data, mask_bytes, num_sent)
        if not is_finite(values_K):
            raise RejectedPayload("not-finite", "the packet contains infinite or NaN values")
        return torch.zeros(num_values, dtype=torch.float32).masked_scatter_(is_sent_n, values_K)


def _mask_bytes(num_values: int) -> int:
    return -(-num_values // (8 * BLOCK_ELEMENTS))


def _expand_mask(is_sent_M: npt.NDArray[np.bool_], num_values: int) -> npt.NDArray[np.bool_]:
    return is_sent_M.repeat(BLOCK_ELEMENTS)[:num_values]
