"""Encodes a fragment's delta or update as a packet, and parses packets from anyone.

A packet is little-endian:

    4 bytes     "DCPK"
    u16         the version of this format
    u16         the code of the codec
    8 bytes     the fingerprint of the fragment's layout
    u64, u64    the lengths of the two sections
    section     the large tensors, in that codec
    section     the small tensors, in a more precise codec

A fragment of buffers has fp32 in the form of `codec.nonzero`.

The layout and the codec determine which tensor is in which section, so a packet has no header for
each tensor. Even a thousand matrices need only one run of the entropy coder.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import lru_cache

from torch import Tensor

from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS, Codec, codec_by_code
from decentra.deltas.compression.codec.block import QuantizedValues
from decentra.deltas.compression.codec.nonzero import NonzeroBlocks
from decentra.deltas.compression.codec.topk import SparseValues
from decentra.deltas.compression.decoded import DecodedPacket, Segment, no_sparse_values
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.deltas.fragments.vectors import (
    Spans,
    assert_fits,
    fingerprint,
    is_finite,
    merge_adjacent,
    total_length,
)
from decentra.errors import RejectedPayload, TrainingError
from decentra.ids import BUFFER_MODULES, Buffer

# A smaller matrix costs little in a dense codec. The matrices of adapters are usually larger.
MIN_SPARSE_ELEMENTS = 1024

_MAGIC = b"DCPK"
_VERSION = 7
_HEADER = struct.Struct("<4sHH8sQQ")


@dataclass(frozen=True)
class _Section:
    """A section's codec, and where its tensors lie in the fragment's vector."""

    codec: Codec
    spans: Spans

    @property
    def max_bytes(self) -> int:
        return self.codec.max_size(self.spans)


def encode_packet(fragment: Fragment, values_N: Tensor, codec_name: str) -> bytes:
    """Returns the packet for a delta or an update.

    Args:
        fragment: The fragment that the values belong to.
        values_N: fp32 [N], on the CPU.
        codec_name: A key of `CODECS`.

    Raises:
        TrainingError: A value is infinite or NaN.
    """
    assert_fits(values_N, fragment)
    if not is_finite(values_N):
        name = next(
            slot.name for slot, values in slot_views(values_N, fragment) if not is_finite(values)
        )
        raise TrainingError(
            f"weights of {fragment.id} are not finite, first in {name}, so training diverged. "
            "Try a lower learning rate"
        )
    bodies = []
    for section in _sections(fragment, codec_name):
        bodies.append(section.codec.encode(values_N, section.spans) if section.spans else b"")
    lengths = [len(body) for body in bodies]
    code = CODECS[codec_name].code
    header = _HEADER.pack(_MAGIC, _VERSION, code, fingerprint(fragment), *lengths)
    return b"".join([header, *bodies])


@lru_cache(maxsize=1024)
def max_packet_bytes(fragment: Fragment, codec_name: str) -> int:
    """Returns the size of the largest packet of this fragment in this codec."""
    return _HEADER.size + sum(section.max_bytes for section in _sections(fragment, codec_name))


def decode_packet(data: Buffer, fragment: Fragment, *, peer: str = "?") -> DecodedPacket:
    """Parses a packet. Equal bytes give equal bits on every machine.

    The length of a section is checked against the fragment before memory is allocated for it.

    Args:
        data: Bytes from anyone. The result may refer to them.
        fragment: The fragment that the packet must belong to.
        peer: The sender, for the error.

    Raises:
        RejectedPayload: With the reason "size", "malformed" (magic, version or contents), "shape"
            (a packet of another fragment), "codec" or "not-finite".
    """
    try:
        return _decode(memoryview(data).cast("B"), fragment)
    except RejectedPayload as error:
        raise RejectedPayload(error.reason, error.detail, peer=peer) from None


@lru_cache(maxsize=1024)
def _sections(fragment: Fragment, codec_name: str) -> tuple[_Section, _Section]:
    """Returns the section of the large tensors and that of the small ones."""
    large_spans = []
    small_spans = []
    for slot in fragment.slots:
        if _is_small(slot, codec_name):
            small_spans.append((slot.offset, slot.size))
        else:
            large_spans.append((slot.offset, slot.size))
    small_codec = CODECS["int8" if codec_name in SPARSE_CODECS else "fp32"]
    # A sparse codec cannot describe an empty section.
    large_codec = CODECS[codec_name] if large_spans else small_codec
    if codec_name == "fp32" and fragment.module in BUFFER_MODULES:
        large_codec = NonzeroBlocks()
    return _Section(large_codec, tuple(large_spans)), _Section(small_codec, tuple(small_spans))


def _is_small(slot: Slot, codec_name: str) -> bool:
    if codec_name == "fp32":
        return False
    # Norms and biases are few and sensitive: compressing them saves least and costs most.
    if len(slot.shape) < 2:
        return True
    return codec_name in SPARSE_CODECS and slot.size < MIN_SPARSE_ELEMENTS


def _decode(packet: memoryview, fragment: Fragment) -> DecodedPacket:
    codec_name, lengths = _parse_header(packet, fragment)
    segments: list[Segment] = []
    sparse = no_sparse_values()
    offset = _HEADER.size
    for section, length in zip(_sections(fragment, codec_name), lengths, strict=True):
        _check_length(section, length, fragment)
        if not section.spans:
            continue
        values = section.codec.decode(packet[offset : offset + length], section.spans)
        offset += length
        if isinstance(values, SparseValues):
            sparse = values
        else:
            segments += _as_segments(values, section.spans)
    return DecodedPacket(fragment.num_elements, codec_name, tuple(segments), sparse)


def _parse_header(packet: memoryview, fragment: Fragment) -> tuple[str, list[int]]:
    """Returns the name of the codec and the lengths of the sections."""
    if packet.nbytes < _HEADER.size:
        raise RejectedPayload(
            "size", f"a packet has at least {_HEADER.size} bytes, got {packet.nbytes}"
        )
    magic, version, code, packet_fingerprint, *lengths = _HEADER.unpack_from(packet)
    if magic != _MAGIC or version != _VERSION:
        raise RejectedPayload(
            "malformed",
            f"expected a packet of version {_VERSION}, got magic {magic!r}, version {version}",
        )
    if packet_fingerprint != fingerprint(fragment):
        raise RejectedPayload(
            "shape", f"expected a packet of {fragment.id}, this one is of another layout"
        )
    codec = codec_by_code(code)
    if _HEADER.size + sum(lengths) != packet.nbytes:
        raise RejectedPayload(
            "size", f"sections of {lengths} bytes do not fill a packet of {packet.nbytes}"
        )
    return codec.name, lengths


def _check_length(section: _Section, length: int, fragment: Fragment) -> None:
    max_bytes = section.max_bytes
    min_bytes = 0 if section.codec.is_sparse else max_bytes
    if not min_bytes <= length <= max_bytes:
        num_values = total_length(section.spans)
        raise RejectedPayload(
            "size",
            f"{num_values} {section.codec.name} values of {fragment.id} do not fit {length} bytes",
        )


def _as_segments(values: Tensor | QuantizedValues, spans: Spans) -> list[Segment]:
    """Distributes the values of a dense section over its spans."""
    segments: list[Segment] = []
    first = 0
    for start, length in merge_adjacent(spans):
        is_all = length == values.numel()
        segments.append((start, values if is_all else values.narrow(0, first, length)))
        first += length
    return segments
