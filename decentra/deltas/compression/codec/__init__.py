"""The codecs that compress deltas and updates.

A codec encodes one section of a packet. It is stateless: the caller carries what a codec loses into
its next packet (error feedback). Every codec has:

- `name`, which the manifest uses.
- `code`, a number below 65536 that packets use. A code is never reused.
- `max_size(spans)`: the bytes of a section. Only a sparse codec may write fewer.
- `encode(values_N, spans)`: encodes the finite fp32 values that lie in the spans of a fragment.
- `decode(data, spans)`: returns finite values, with the same bits on every machine, or raises
  `RejectedPayload`. The caller has checked the length of `data`. A dense codec returns the values
  of all spans in a row. A sparse codec returns `SparseValues`.

.github/CONTRIBUTING.md lists the steps that add a codec.

Shapes: N elements of a fragment, n of a section.
"""

from __future__ import annotations

from torch import Tensor

from decentra.deltas.compression.codec.block import BlockCodec
from decentra.deltas.compression.codec.topk import TopK
from decentra.deltas.fragments.vectors import (
    FLOAT_BYTES,
    Spans,
    as_bytes,
    concatenate_spans,
    is_finite,
    read_floats,
    total_length,
)
from decentra.errors import RejectedPayload
from decentra.ids import Buffer


class Fp32:
    """The lossless codec: little-endian fp32."""

    name = "fp32"
    code = 1

    def max_size(self, spans: Spans) -> int:
        """Returns the bytes of a section."""
        return FLOAT_BYTES * total_length(spans)

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Returns the section. It may share its memory with `values_N`."""
        return as_bytes(concatenate_spans(values_N, spans))

    def decode(self, data: Buffer, spans: Spans) -> Tensor:
        """Returns the values, fp32 [n]."""
        values_n = read_floats(data, 0, total_length(spans))
        if not is_finite(values_n):
            raise RejectedPayload("not-finite", "the packet holds infinite or NaN values")
        return values_n


Codec = Fp32 | BlockCodec | TopK

_ALL_CODECS: tuple[Codec, ...] = (
    Fp32(),
    BlockCodec("int8", code=3, bits=8, levels=127),
    BlockCodec("int4", code=4, bits=4, levels=7),
    BlockCodec("int2", code=22, bits=2, levels=3),
    TopK(kept_per_chunk=16, code=16),
    TopK(kept_per_chunk=32, code=17),
    TopK(kept_per_chunk=64, code=18),
    TopK(kept_per_chunk=128, code=19),
    TopK(kept_per_chunk=256, code=20),
    TopK(kept_per_chunk=512, code=21),
)
_CODECS_BY_CODE = {codec.code: codec for codec in _ALL_CODECS}

CODECS = {codec.name: codec for codec in _ALL_CODECS}
SPARSE_CODECS = frozenset(codec.name for codec in _ALL_CODECS if isinstance(codec, TopK))
# These lose so much that a delta is complete only with the packets that follow it.
COARSE_CODECS = SPARSE_CODECS | {"int2"}


def codec_by_code(code: int) -> Codec:
    """Returns the codec that a packet names.

    Raises:
        RejectedPayload: No codec has this code.
    """
    if code not in _CODECS_BY_CODE:
        known_codes = ", ".join(map(str, _CODECS_BY_CODE))
        raise RejectedPayload("codec", f"expected a codec code of {known_codes}, got {code}")
    return _CODECS_BY_CODE[code]
