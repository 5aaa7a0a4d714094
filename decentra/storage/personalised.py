"""Stores the personalised weights that peers upload to the host when they leave.

Personalised weights are the run's weights plus an offset for each of a peer's fragments. The host
keeps the offsets beside the log, where they do not affect training. Its disk holds those of at
most `MAX_STORED_PEERS` peers, plus the uploads in progress.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from decentra.auth.credentials import verify_statement
from decentra.config import Manifest
from decentra.errors import Refused
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.protocol.bounds import Count, Label, PerFragment
from decentra.protocol.messages import PeerView
from decentra.storage.files import BlobStore, Folder

INDEX_FILE = "personalised.json"  # the index of the stored uploads
MAX_STORED_PEERS = 64  # peers whose personalised weights a host keeps
RECEIVE_S = 120.0  # for all packets of an upload; its sender gives up earlier


@dataclass(frozen=True, slots=True)
class FragmentOffset:
    """A peer's offset for one fragment.

    Attributes:
        fragment: The fragment to whose weights the offset is added.
        packet: The digest of the encoded offset.
        num_resets: The fragment's `FragmentState.num_resets`. Another reset voids the offset.
    """

    fragment: FragmentId
    packet: Digest
    num_resets: Count


@dataclass(frozen=True, slots=True)
class PersonalisedWeights:
    """The statement with which a peer signs its offsets.

    Attributes:
        name: The name under which the peer was admitted.
        offsets: Its offsets.
    """

    TAG: ClassVar[str] = "personalised-weights"

    name: Label
    offsets: PerFragment[FragmentOffset]


def verify_personalised(manifest: Manifest, sender: PeerView, signed: bytes) -> PersonalisedWeights:
    """Verifies the statement of an upload, before any of its packets is read.

    Args:
        manifest: The run's manifest.
        sender: The peer at the other end of the stream.
        signed: The signed statement.

    Returns:
        The statement.

    Raises:
        Refused: It has another signer or name, or offsets that this run cannot have.
    """
    weights, _ = verify_statement(PersonalisedWeights, signed, manifest.run_id(), sender.peer)
    if weights.name != sender.name:
        raise Refused(
            f"expected personalised weights of {sender.name!r}, got those of {weights.name!r}"
        )
    fragments = {offset.fragment for offset in weights.offsets}
    if not fragments or len(fragments) < len(weights.offsets):
        raise Refused("expected personalised weights with at least one fragment, and each once")
    for fragment in fragments:
        if fragment not in manifest.genesis or not manifest.is_personalised(fragment):
            raise Refused(f"peers have no personalised weights for {fragment}")
    return weights


class _Upload(NamedTuple):
    """An entry of the index, which is stored as a JSON list."""

    signed_hex: str
    packet_digests: list[Digest]
    invite_id: str


class PersonalisedStore:
    """The newest personalised weights of each peer, on the host's disk.

    Args:
        disk: Holds the index.
        store: Holds the packets.
        revoked: The ids of revoked peers and invites. The caller keeps it current.
    """

    def __init__(self, disk: Folder, store: BlobStore, revoked: Container[str] = ()) -> None:
        self._disk = disk
        self._blobs = store
        self._revoked = revoked
        self._uploading: set[PeerId] = set()
        self._uploads: dict[PeerId, _Upload] = {}  # oldest first
        with suppress(ValueError, TypeError):  # a damaged index counts as empty
            index = json.loads(disk.read(INDEX_FILE) or b"{}")
            self._uploads = {PeerId(peer): _Upload(*fields) for peer, fields in index.items()}
        store.pin(*self._packet_digests())

    def statements(self) -> dict[PeerId, bytes]:
        """Returns the signed statement of each peer that is not revoked."""
        statements = {}
        for peer, upload in self._uploads.items():
            if peer not in self._revoked and upload.invite_id not in self._revoked:
                statements[peer] = bytes.fromhex(upload.signed_hex)
        return statements

    async def receive(
        self,
        peer: PeerId,
        token: str,
        signed: bytes,
        parts: Sequence[FragmentOffset],
        packets: AsyncIterator[tuple[FragmentId, bytes]],
        compute: Callable[..., Awaitable[Any]],
    ) -> None:
        """Stores an upload atomically: after an error, nothing of it is left on the disk.

        Args:
            peer: The sender.
            token: The id of the invite that the sender joined with.
            signed: The signed statement, which has passed `verify_personalised`.
            parts: The offsets that the statement names.
            packets: One packet for each offset, as they arrive.
            compute: Runs blocking functions, one after the other.

        Raises:
            Refused: The packets do not match the statement, or the peer is already uploading.
            TimeoutError: The packets took too long.
            OSError: The disk is full.
        """
        if peer in self._uploading:
            raise Refused("a peer may upload one set of personalised weights at a time")
        self._uploading.add(peer)
        missing = {offset.fragment: offset.packet for offset in parts}
        pinned: list[Digest] = []

        def store_packet(digest: Digest, packet: bytes) -> None:
            self._blobs.pin(digest)
            pinned.append(digest)
            self._blobs.put(digest, packet)

        def release_packets() -> None:
            """Deletes the packets, unless `replace` has also pinned them."""
            self._blobs.pin(instead_of=pinned)

        try:
            async with asyncio.timeout(RECEIVE_S):
                async for fragment, packet in packets:
                    digest = digest_of(packet)
                    expected_digest = missing.pop(fragment, None)
                    if digest != expected_digest:
                        raise Refused(f"the statement does not name this packet of {fragment}")
                    await compute(store_packet, digest, packet)
            if missing:
                raise Refused(f"the packet of {min(missing)} is missing")
            await compute(self.replace, peer, token, signed, pinned)
        finally:
            self._uploading.remove(peer)
            # When a sender breaks off its tunnel, the stream ends first and this task is cancelled
            # afterwards. That must not drop the job.
            await asyncio.shield(compute(release_packets))

    def replace(self, peer: PeerId, token: str, signed: bytes, digests: Sequence[Digest]) -> None:
        """Replaces a peer's earlier upload with a complete new one. It blocks.

        A full store evicts the oldest upload of the invite that has the most. So the holder of
        one invite cannot push out the uploads of others.

        Args:
            peer: The signer.
            token: The id of the invite that the peer joined with.
            signed: The signed statement.
            digests: The digests of its packets, which are in the blob store.

        Raises:
            OSError: The disk is full. Nothing has changed then.
        """
        self._blobs.sync(*digests)
        uploads = dict(self._uploads)
        uploads.pop(peer, None)  # so that the new entry comes last
        uploads[peer] = _Upload(signed.hex(), list(digests), invite_id=token)
        if len(uploads) > MAX_STORED_PEERS:
            num_by_invite = Counter(upload.invite_id for upload in uploads.values())
            evicted = max(uploads, key=lambda other: num_by_invite[uploads[other].invite_id])
            del uploads[evicted]
        self._disk.replace(INDEX_FILE, json.dumps(uploads).encode())

        old_digests = self._packet_digests()
        self._uploads = uploads
        self._blobs.pin(*self._packet_digests(), instead_of=old_digests)

    def _packet_digests(self) -> list[Digest]:
        digests = []
        for upload in self._uploads.values():
            digests += upload.packet_digests
        return digests
