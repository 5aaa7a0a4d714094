"""The codecs that compress deltas and updates.

A codec encodes one section of a packet. It is stateless: the caller carries what a codec loses into
its next packet (error feedback).

.github/CONTRIBUTING.md lists the steps that add a codec.

Shapes: N elements of a fragment, n of a section.
"""

from __future__ import annotations

from typing import Protocol

from torch import Tensor

from decentra.deltas.compression.codec.block import BlockCodec, QuantizedValues
from decentra.deltas.compression.codec.topk import SparseValues, TopK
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


class Codec(Protocol):
    """Encodes and decodes the values that lie in some spans of a fragment."""

    @property
    def name(self) -> str:
        """Its name in the manifest."""

    @property
    def code(self) -> int:
        """Its number in packets, below 65536. A code is never reused."""

    @property
    def is_sparse(self) -> bool:
        """It keeps only some values, and a section may be shorter than `max_size`."""

    @property
    def is_coarse(self) -> bool:
        """It loses so much that a delta is complete only with the packets that follow it."""

    def max_size(self, spans: Spans) -> int:
        """Returns the bytes of a section."""

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        """Returns the section for finite fp32 values."""

    def decode(self, data: Buffer, spans: Spans) -> Tensor | QuantizedValues | SparseValues:
        """Returns finite values, with the same bits on every machine; if dense, all spans in a row.

        Raises:
            RejectedPayload: `data` is malformed. The caller has checked only its length.
        """


class Fp32:
    """The lossless codec: little-endian fp32."""

    name = "fp32"
    code = 1
    is_sparse = False
    is_coarse = False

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
    """Returns the codec that a packet names.

    Raises:
        RejectedPayload: No codec has this code.
    """
    if code not in _CODECS_BY_CODE:
        known_codes = ", ".join(map(str, _CODECS_BY_CODE))
        raise RejectedPayload("codec", f"expected a codec code of {known_codes}, got {code}")
    return _CODECS_BY_CODE[code]
