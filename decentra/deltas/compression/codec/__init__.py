"""The codecs that compress deltas and updates.

Terms:
- section: the part of a packet that one codec encodes. Large and small tensors are in separate
  sections.
- span: the (start, length) of a tensor in the fragment's vector.

Codecs are stateless. The caller is responsible for adding the compression error to its next packet
(error feedback).

See .github/CONTRIBUTING.md for how to add a codec.

Shapes: N elements per fragment, n elements per section.
"""

from typing import Protocol

from torch import Tensor

from decentra.deltas.compression.codec.block import BlockCodec, QuantizedValues
from decentra.deltas.compression.codec.sparse import SparseValues
from decentra.deltas.compression.codec.topk import TopK
from decentra.deltas.fragments.vectors import (
    FLOAT_BYTES,
    Spans,
    as_bytes,
    concatenate_spans,
    is_finite,
    read_floats,
    require_finite,
    total_length,
)
from decentra.errors import RejectedPayload
from decentra.ids import Buffer


class Codec(Protocol):
    """Encodes and decodes the values in a set of spans of a fragment's vector."""

    @property
    def name(self) -> str:
        """The codec's name in the manifest."""

    @property
    def code(self) -> int:
        """The codec's 16-bit identifier in packet headers. Codes are never reused."""

    @property
    def is_sparse(self) -> bool:
        """Whether only some values are stored, so a section may be smaller than `max_size`."""

    @property
    def is_coarse(self) -> bool:
        """Whether the compression error is large enough to require error feedback."""

    def max_size(self, spans: Spans) -> int:
        """Returns the maximum size of an encoded section in bytes."""

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Encodes the fp32 values in `spans` as a section.

        Raises:
            FloatingPointError: If any of them is infinite or NaN.
        """

    def decode(self, data: Buffer, spans: Spans) -> Tensor | QuantizedValues | SparseValues:
        """Decodes a section into finite values that are bitwise identical on every machine.

        Dense codecs return the values of all spans concatenated.

        Raises:
            RejectedPayload: If `data` is malformed. The caller validates only its length.
        """


class Fp32:
    """The lossless codec: little-endian fp32."""

    name = "fp32"
    code = 1
    is_sparse = False
    is_coarse = False

    def max_size(self, spans: Spans) -> int:
        """Returns the size of an encoded section in bytes."""
        return FLOAT_BYTES * total_length(spans)

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Returns the encoded section, which may share memory with `values_N`."""
        values_n = concatenate_spans(values_N, spans)
        require_finite(values_n)
        return as_bytes(values_n)

    def decode(self, data: Buffer, spans: Spans) -> Tensor:
        """Returns the decoded values, fp32 [n]."""
        values_n = read_floats(data, 0, total_length(spans))
        if not is_finite(values_n):
            raise RejectedPayload("not-finite", "the packet contains infinite or NaN values")
        return values_n


_ALL_CODECS: tuple[Codec, ...] = (
    Fp32(),
    BlockCodec("int8", code=3, bits=8, levels=127),
    BlockCodec("int4", code=4, bits=4, levels=7),
    BlockCodec("int2", code=22, bits=2, levels=3, is_coarse=True),
    TopK(kept_per_chunk=16, code=16),
    TopK(kept_per_chunk=32, code=17),
    TopK(kept_per_chunk=64, code=18),
    TopK(kept_per_chunk=128, code=19),
    TopK(kept_per_chunk=256, code=20),
    TopK(kept_per_chunk=512, code=21),
)
_CODECS_BY_CODE = {codec.code: codec for codec in _ALL_CODECS}

CODECS = {codec.name: codec for codec in _ALL_CODECS}
SPARSE_CODECS = frozenset(codec.name for codec in _ALL_CODECS if codec.is_sparse)
COARSE_CODECS = frozenset(codec.name for codec in _ALL_CODECS if codec.is_coarse)


def codec_by_code(code: int) -> Codec:
    """Returns the codec for the code in a packet header.

    Raises:
        RejectedPayload: If the code is unknown.
    """
    if code not in _CODECS_BY_CODE:
        known_codes = ", ".join(map(str, _CODECS_BY_CODE))
        raise RejectedPayload("codec", f"expected a codec code of {known_codes}, got {code}")
    return _CODECS_BY_CODE[code]
