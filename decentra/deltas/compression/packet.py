"""Serializes a fragment's delta or update as a packet, and parses untrusted packets.

A packet is the compressed form of a fragment's flat vector, as it is sent over the network.

A packet has the following little-endian layout:

    4 bytes     "DCPK"
    u16         format version
    u16         codec code
    8 bytes     fingerprint of the fragment layout
    u64, u64    byte lengths of the two sections
    section     large tensors, encoded with the packet's codec
    section     small tensors, encoded with a higher-precision codec

Fragments that hold buffers store fp32 values in the `codec.nonzero` format.

The receiver derives each tensor's section from the tensor's shape and the codec, so packets need no
per-tensor headers. Each section is encoded in a single pass, however many tensors it contains.

Shapes: N elements per fragment.
"""

import struct
from dataclasses import dataclass
from functools import cached_property, lru_cache
from operator import itemgetter

from torch import Tensor

from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS, Codec, codec_by_code
from decentra.deltas.compression.codec.block import QuantizedValues
from decentra.deltas.compression.codec.nonzero import NonzeroBlocks
from decentra.deltas.compression.codec.sparse import SparseValues
from decentra.deltas.compression.decoded import DecodedPacket, Segment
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

# Smaller matrices are cheap to encode densely. LoRA matrices usually exceed this threshold.
MIN_SPARSE_ELEMENTS = 1024

# Up to this size, a fragment or a section is dequantized at once. That takes little memory, and
# saves the overhead of doing so for each tensor in each later pass.
_MAX_EAGER_ELEMENTS = 1 << 16

_MAGIC = b"DCPK"
_VERSION = 7
_HEADER = struct.Struct("<4sHH8sQQ")


@dataclass(frozen=True)
class _Section:
    """The codec of a packet section and the spans of its tensors in the fragment's vector."""

    codec: Codec
    spans: Spans

    @cached_property
    def max_bytes(self) -> int:
        return self.codec.max_size(self.spans)


def encode_packet(fragment: Fragment, values_N: Tensor, codec_name: str) -> bytes:
    """Encodes a delta or an update as a packet.

    Args:
        fragment: The fragment that the values belong to.
        values_N: The values to encode, fp32 [N], on the CPU.
        codec_name: A key of `CODECS`.

    Raises:
        TrainingError: If any value is infinite or NaN.
    """
    assert_fits(values_N, fragment)
    try:
        bodies = [
            section.codec.encode(values_N, section.spans) if section.spans else b""
            for section in _sections(fragment, codec_name)
        ]
    except FloatingPointError:
        name = next(
            slot.name for slot, values in slot_views(values_N, fragment) if not is_finite(values)
        )
        raise TrainingError(
            f"training diverged (non-finite weights in {name}, fragment {fragment.id}); "
            "try a lower learning rate"
        ) from None
    lengths = [len(body) for body in bodies]
    code = CODECS[codec_name].code
    header = _HEADER.pack(_MAGIC, _VERSION, code, fingerprint(fragment), *lengths)
    return b"".join([header, *bodies])


@lru_cache(maxsize=1024)
def max_packet_bytes(fragment: Fragment, codec_name: str) -> int:
    """Returns the maximum packet size in bytes for a fragment and codec."""
    return _HEADER.size + sum(section.max_bytes for section in _sections(fragment, codec_name))


def decode_packet(
    data: Buffer, fragment: Fragment, *, peer: str = "?", is_lazy: bool = False
) -> DecodedPacket:
    """Validates and decodes a packet. The result is bitwise identical on every machine.

    Section lengths are validated against the fragment before any memory is allocated.

    Args:
        data: The untrusted packet bytes. The result may share memory with this buffer.
        fragment: The fragment that the packet must belong to.
        peer: The sender, which is reported in errors.
        is_lazy: Whether even small sections stay compressed. The rounding of `add_to` then does not
            depend on their size.

    Raises:
        RejectedPayload: If the packet is invalid. The reason is "size", "malformed" (bad magic,
            version or contents), "shape" (wrong fragment), "codec" or "not-finite".
    """
    try:
        return _decode(memoryview(data).cast("B"), fragment, 0 if is_lazy else _MAX_EAGER_ELEMENTS)
    except RejectedPayload as error:
        raise RejectedPayload(error.reason, error.detail, peer=peer) from None


@lru_cache(maxsize=1024)
def _sections(fragment: Fragment, codec_name: str) -> tuple[_Section, _Section]:
    """Returns the large-tensor section and the small-tensor section."""
    large_spans = []
    small_spans = []
    for slot in fragment.slots:
        if _is_small(slot, codec_name):
            small_spans.append((slot.offset, slot.size))
        else:
            large_spans.append((slot.offset, slot.size))
    small_codec = CODECS["int8" if codec_name in SPARSE_CODECS else "fp32"]
    # Sparse codecs do not support empty sections.
    large_codec = CODECS[codec_name] if large_spans else small_codec
    if codec_name == "fp32" and fragment.module in BUFFER_MODULES:
        large_codec = NonzeroBlocks()
    return _Section(large_codec, tuple(large_spans)), _Section(small_codec, tuple(small_spans))


def _is_small(slot: Slot, codec_name: str) -> bool:
    if codec_name == "fp32":
        return False
    # Normalization weights and biases are small and sensitive to error, so compressing them
    # saves little bandwidth and hurts quality the most.
    if len(slot.shape) < 2:
        return True
    return codec_name in SPARSE_CODECS and slot.size < MIN_SPARSE_ELEMENTS


def _decode(packet: memoryview, fragment: Fragment, max_eager: int) -> DecodedPacket:
    codec_name, lengths = _parse_header(packet, fragment)
    segments: list[Segment] = []
    sparse = None
    offset = _HEADER.size
    for section, length in zip(_sections(fragment, codec_name), lengths, strict=True):
        _check_length(section, length, fragment)
        if not section.spans:
            continue
        values = section.codec.decode(packet[offset : offset + length], section.spans)
        offset += length
        if isinstance(values, SparseValues):
            sparse = values
            continue
        if isinstance(values, QuantizedValues) and values.numel() <= max_eager:
            values = DecodedPacket(values.numel(), segments=((0, values),)).dense()
        segments += _as_segments(values, section.spans)
    segments.sort(key=itemgetter(0))
    decoded = DecodedPacket(fragment.num_elements, codec_name, tuple(segments), sparse)
    if fragment.num_elements > max_eager:
        return decoded
    return DecodedPacket(fragment.num_elements, codec_name, ((0, decoded.dense()),))


def _parse_header(packet: memoryview, fragment: Fragment) -> tuple[str, list[int]]:
    """Validates the header and returns the codec name and the section lengths."""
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
            "shape", f"expected a packet of {fragment.id}, got one with a different layout"
        )
    codec = codec_by_code(code)
    if _HEADER.size + sum(lengths) != packet.nbytes:
        raise RejectedPayload(
            "size", f"section lengths {lengths} do not match the packet size {packet.nbytes}"
        )
    return codec.name, lengths


def _check_length(section: _Section, length: int, fragment: Fragment) -> None:
    max_bytes = section.max_bytes
    min_bytes = 0 if section.codec.is_sparse else max_bytes
    if not min_bytes <= length <= max_bytes:
        num_values = total_length(section.spans)
        raise RejectedPayload(
            "size",
            f"invalid size for {num_values} {section.codec.name} values of {fragment.id}: "
            f"{length} bytes",
        )


def _as_segments(values: Tensor | QuantizedValues, spans: Spans) -> list[Segment]:
    """Splits the values of a dense section into one segment per contiguous span."""
    segments: list[Segment] = []
    first = 0
    for start, length in merge_adjacent(spans):
        is_all = length == values.numel()
        if length:
            segments.append((start, values if is_all else values.narrow(0, first, length)))
        first += length
    return segments
