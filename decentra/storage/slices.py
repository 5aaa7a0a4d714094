"""Keeps the slices of a sync run's open round on the host's disk. Blocking; no network.

Each participant has one file: a line with a checksum, a line of JSON, and the packets. Slices are
not in the blob store, because that serves its files to all peers.
"""

from __future__ import annotations

from dataclasses import dataclass
from io import BytesIO

from decentra.errors import RejectedPayload
from decentra.ids import PeerId, digest_of
from decentra.protocol import serialization
from decentra.protocol.messages import DataSize, LogPosition
from decentra.protocol.requests import DeltaHeader
from decentra.storage.files import Folder


@dataclass(frozen=True)
class SliceHeader:
    """Describes a slice that has arrived with all its fragments.

    Attributes:
        peer: Its trainer.
        data_size: The declared rows that it was cut from.
        position: The host's newest entry when it arrived.
        deltas: One for each fragment.
    """

    peer: PeerId
    data_size: DataSize | None
    position: LogPosition
    deltas: tuple[DeltaHeader, ...]


@dataclass(frozen=True)
class StoredSlice:
    """A slice, with a packet for each delta of its header."""

    header: SliceHeader
    packets: tuple[bytes, ...]


def write_slice(folder: Folder, name: str, stored: StoredSlice) -> None:
    """Replaces the slice of the participant with this name, so that it survives a power cut.

    Raises:
        OSError: The disk is full.
    """
    header_line = serialization.to_bytes(stored.header) + b"\n"
    parts = (header_line, *stored.packets)
    folder.replace_large(slice_file(name), (_checksum_line(*parts), *parts))


def read_slice(folder: Folder, name: str) -> StoredSlice | None:
    """Returns the slice of the participant with this name, or None if there is none.

    Raises:
        RejectedPayload: The file is damaged.
    """
    content = folder.read(slice_file(name))
    if content is None:
        return None
    stream = BytesIO(content)
    checksum_line = stream.readline()
    header_line = stream.readline()
    header = serialization.from_bytes(SliceHeader, header_line)
    packets = tuple(stream.read(delta.num_bytes) for delta in header.deltas)
    if checksum_line != _checksum_line(header_line, *packets):
        raise RejectedPayload("digest", "its checksum is wrong")
    return StoredSlice(header, packets)


def slice_file(name: str) -> str:
    """Returns the name of a participant's file."""
    return f"slice-{digest_of(name.encode())[:32]}"


def _checksum_line(*parts: bytes) -> bytes:
    digests = "".join(map(digest_of, parts))
    return digest_of(digests.encode()).encode() + b"\n"
