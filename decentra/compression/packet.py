"""A delta or update of one fragment as bytes, and the bounded parser for foreign ones.

Packet, little-endian: magic, version u16, codec code u16, layout fingerprint [8], lengths of the
two sections u64 each; the large tensors' section in that codec, the small tensors' section in its
companion. Which tensor is in which section follows from the layout and the codec, in layout order;
so a model of a thousand matrices has one run of the entropy coder, not a thousand.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Any

from torch import Tensor

from decentra.compression.codec import CODECS, SPARSE, Blocks, Codec, codec_by_code
from decentra.compression.decoded import Decoded
from decentra.errors import RejectedPayload, TrainingError
from decentra.fragments.layout import Fragment, Slot
from decentra.fragments.raw import Spans, assert_fits, fingerprint, is_finite, joined, total
from decentra.ids import Buffer

# N elements of a fragment

_MAGIC = b"DCPK"
_VERSION = 7
_HEADER = struct.Struct("<4sHH8sQQ")
# dense, a smaller tensor weighs little; matrices of adapters are often larger
MIN_SPARSE_ELEMENTS = 1024


def encode_packet(fragment: Fragment, values_N: Tensor, codec_name: str) -> bytes:
    """Encode fp32 ``values_N`` [N]. Raises TrainingError when they are not finite."""
    assert_fits(values_N, fragment)
    if not is_finite(values_N):
        raise TrainingError(f"weights of {fragment.id} are not finite, so training diverged")
    bodies = [
        codec.encode(values_N, spans) if spans else b""
        for codec, spans in _sections(fragment, codec_name)
    ]
    header = _HEADER.pack(
        _MAGIC, _VERSION, CODECS[codec_name].code, fingerprint(fragment), *map(len, bodies)
    )
    return b"".join([header, *bodies])


@lru_cache(maxsize=1024)
def max_packet_bytes(fragment: Fragment, codec_name: str) -> int:
    """Largest packet that this codec makes."""
    return _HEADER.size + sum(
        codec.max_size(spans) for codec, spans in _sections(fragment, codec_name)
    )


def decode_packet(data: Buffer, fragment: Fragment, *, peer: str = "?") -> Decoded:
    """Decode bytes that may come from anywhere; equal bytes give equal bits on every machine.

    A section's length is checked against the fragment before any memory is taken for it. Raises
    RejectedPayload: ``size``, ``malformed`` (magic, version, contents), ``shape`` (another
    fragment's layout), ``codec`` or ``not-finite``.
    """
    try:
        return _decoded(memoryview(data).cast("B"), fragment)
    except RejectedPayload as error:
        raise RejectedPayload(error.reason, error.detail, peer=peer) from None


@lru_cache(maxsize=1024)
def _sections(
    fragment: Fragment, codec_name: str
) -> tuple[tuple[Codec, Spans], tuple[Codec, Spans]]:
    """Large tensors, small tensors: the codec of a section, and where its tensors lie."""
    codec, companion = CODECS[codec_name], CODECS["int8" if codec_name in SPARSE else "fp32"]
    small = tuple((s.offset, s.size) for s in fragment.slots if _is_small(codec, s))
    large = tuple((s.offset, s.size) for s in fragment.slots if not _is_small(codec, s))
    # a sparse codec has no empty sections
    return (codec if large else companion, large), (companion, small)


def _is_small(codec: Codec, slot: Slot) -> bool:
    # norms and biases are few and sensitive: int8 blocks would save nothing and cost most there
    return codec.name != "fp32" and (
        len(slot.shape) < 2 or (codec.name in SPARSE and slot.size < MIN_SPARSE_ELEMENTS)
    )


def _decoded(view: memoryview, fragment: Fragment) -> Decoded:
    if view.nbytes < _HEADER.size:
        raise RejectedPayload(
            "size", f"a packet has at least {_HEADER.size} bytes, got {view.nbytes}"
        )
    magic, version, code, layout, *lengths = _HEADER.unpack_from(view)
    if magic != _MAGIC or version != _VERSION:
        raise RejectedPayload(
            "malformed",
            f"expected a packet of version {_VERSION}, got magic {magic!r}, version {version}",
        )
    if layout != fingerprint(fragment):
        raise RejectedPayload(
            "shape", f"expected a packet of {fragment.id}, this one is of another layout"
        )
    codec_name, at = codec_by_code(code).name, _HEADER.size
    if sum(lengths) != view.nbytes - at:
        raise RejectedPayload(
            "size", f"sections of {lengths} bytes do not fill a packet of {view.nbytes}"
        )
    runs: list[tuple[int, Tensor | Blocks]] = []
    sparse: tuple[Any, ...] = ()
    for (codec, spans), length in zip(_sections(fragment, codec_name), lengths, strict=True):
        most = codec.max_size(spans)
        if length > most or (length < most and codec.name not in SPARSE):
            raise RejectedPayload(
                "size",
                f"{total(spans)} {codec.name} values of {fragment.id} do not fit {length} bytes",
            )
        if not spans:
            continue
        values = codec.decode(view[at : at + length], spans)
        at += length
        if isinstance(values, tuple):
            sparse = values
            continue
        first = 0
        for start, num_elements in joined(spans):
            runs.append(
                (
                    start,
                    values
                    if num_elements == values.numel()
                    else values.narrow(0, first, num_elements),
                )
            )
            first += num_elements
    return Decoded(fragment.num_elements, codec_name, tuple(runs), *sparse)
