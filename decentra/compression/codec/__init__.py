"""The codecs of packet sections, by name (manifest) and by code (wire, 0 .. 65535, never reused).
No framing, no provenance.

``encode`` gets a fragment's values, finite fp32, and the ``spans`` of a section's tensors in it.
``decode`` gives their values one behind the other, finite fp32 [N], perhaps decoded when they are
read; or the few that are not zero, by position in the fragment: the same bits on every machine. Its
caller checked the number of bytes, which is ``max_size``, or less of a sparse codec. It raises
RejectedPayload without a peer's name.
"""

from __future__ import annotations

from torch import Tensor

from decentra.compression.codec.block import Block as Block
from decentra.compression.codec.block import Blocks as Blocks
from decentra.compression.codec.topk import TopK
from decentra.errors import RejectedPayload
from decentra.fragments.raw import (
    FLOAT_BYTES,
    Spans,
    float_view,
    floats_at,
    is_finite,
    picked,
    total,
)
from decentra.ids import Buffer

# N elements of all tensors of a section together


class Fp32:
    """4 bytes per value, exact."""

    name = "fp32"
    code = 1

    def max_size(self, spans: Spans) -> int:
        return FLOAT_BYTES * total(spans)

    def encode(self, values_N: Tensor, spans: Spans) -> Buffer:
        return float_view(picked(values_N, spans))

    def decode(self, data: Buffer, spans: Spans) -> Tensor:
        values_N = floats_at(data, 0, total(spans))
        if not is_finite(values_N):
            raise RejectedPayload("not-finite", "the packet holds infinite or NaN values")
        return values_N


Codec = Fp32 | Block | TopK
_SPARSE = [TopK(1 << n, 12 + n) for n in range(4, 10)]
_ALL: tuple[Codec, ...] = (
    Fp32(),
    Block("int8", 3, 8, 127),
    Block("int4", 4, 4, 7),
    Block("int2", 22, 2, 3),
    *_SPARSE,
)
CODECS, _BY_CODE = {c.name: c for c in _ALL}, {c.code: c for c in _ALL}
SPARSE = frozenset(c.name for c in _SPARSE)
COARSE = SPARSE | {"int2"}  # the next packet brings what they lost


def codec_by_code(code: int) -> Codec:
    """The codec a packet names. Raises RejectedPayload (``codec``)."""
    if code not in _BY_CODE:
        raise RejectedPayload(
            "codec", f"expected a codec code of {', '.join(map(str, _BY_CODE))}, got {code}"
        )
    return _BY_CODE[code]
