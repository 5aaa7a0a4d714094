"""Peers' versions of the model: the part of what each learnt that merges took away. A host keeps
them beside the log, where they change nothing.

The disk holds at most ``MOST`` versions, and one more for each peer that is handing one in.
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
from decentra.storage.files import Blobs, Folder

FILE = "versions"
MOST = 64  # peers whose versions a host keeps
RECEIVE_S = 120.0  # for all packets of a version; its sender gives up earlier


@dataclass(frozen=True, slots=True)
class Part:
    """A packet to add to a fragment's weights. ``num_resets``: see ``log.FragmentState``; after another
    one it does not count.
    """

    fragment: FragmentId
    packet: Digest
    num_resets: Count


@dataclass(frozen=True, slots=True)
class PersonalisedWeights:
    """The statement that a peer signs. ``name``: the one that it was admitted with."""

    TAG: ClassVar[str] = "personalised-weights"

    name: Label
    parts: PerFragment[Part]


def check_version(manifest: Manifest, sender: PeerView, signed: bytes) -> PersonalisedWeights:
    """Opens what a peer hands in, before any of its packets is read.

    Args:
        manifest: The run's.
        sender: The peer at the other end of the stream.
        signed: The signed version.

    Returns:
        The version.

    Raises:
        Refused: It has another signer or name, or parts that no version can have.
    """
    version, _ = verify_statement(PersonalisedWeights, signed, manifest.run_id(), sender.peer)
    if version.name != sender.name:
        raise Refused(f"expected a version of {sender.name!r}, got one of {version.name!r}")
    fragments = {part.fragment for part in version.parts}
    if not fragments or len(fragments) < len(version.parts):
        raise Refused("expected a version with at least one part, and each fragment once")
    for fragment in fragments:
        if fragment not in manifest.genesis or not manifest.has_own_part(fragment):
            raise Refused(f"peers keep no part of {fragment}")
    return version


class _Kept(NamedTuple):
    signed_hex: str
    digests: list[Digest]  # the digests of its packets
    token: str  # id of the invite that its peer came with


class PersonalisedStore:
    """Those of all peers, on a host's disk. ``revoked``: ids of peers and invites, kept current."""

    def __init__(self, disk: Folder, store: Blobs, revoked: Container[str] = ()) -> None:
        self._revoked = revoked
        self._disk = disk
        self._store = store
        self._senders: set[PeerId] = set()  # that are handing one in now
        self._known: dict[PeerId, _Kept] = {}  # oldest first
        with suppress(ValueError, TypeError):
            stored = json.loads(disk.read(FILE) or b"{}")
            self._known = {PeerId(peer): _Kept(*fields) for peer, fields in stored.items()}
        store.pin(*self._files())

    def all(self) -> dict[PeerId, bytes]:
        """Returns the signed versions, without those of revoked peers."""
        return {
            peer: bytes.fromhex(kept.signed_hex)
            for peer, kept in self._known.items()
            if peer not in self._revoked and kept.token not in self._revoked
        }

    async def receive(
        self,
        peer: PeerId,
        token: str,
        signed: bytes,
        parts: Sequence[Part],
        packets: AsyncIterator[tuple[FragmentId, bytes]],
        compute: Callable[..., Awaitable[Any]],
    ) -> None:
        """Stores a version whole, or leaves nothing of it on the disk.

        Args:
            peer: Its sender.
            token: The id of the invite that the sender came with.
            signed: The signed version, which has passed ``check_version``.
            parts: Those that it names.
            packets: One for each part, as they arrive.
            compute: Runs blocking functions, one after the other.

        Raises:
            Refused: The packets are not those of the parts, or the peer is sending another version.
            TimeoutError: They took too long.
            OSError: The disk is full.
        """
        if peer in self._senders:
            raise Refused("a peer hands in one version at a time")
        self._senders.add(peer)
        missing = {part.fragment: part.packet for part in parts}
        pinned: list[Digest] = []

        def store(digest: Digest, packet: bytes) -> None:
            self._store.pin(digest)
            pinned.append(digest)
            self._store.put(digest, packet)

        try:
            async with asyncio.timeout(RECEIVE_S):
                async for fragment, packet in packets:
                    digest = digest_of(packet)
                    if missing.pop(fragment, None) != digest:
                        raise Refused(f"the version does not name this packet of {fragment}")
                    await compute(store, digest, packet)
            if missing:
                raise Refused(f"the packet of {min(missing)} is missing")
            await compute(self.take, peer, token, signed, pinned)
        finally:
            self._senders.remove(peer)
            # Deletes the packets, unless ``take`` has also pinned them. A tunnel that its sender
            # breaks off first ends, and then cancels this task, which must not drop the job.
            await asyncio.shield(compute(lambda: self._store.pin(instead_of=pinned)))

    def take(self, peer: PeerId, token: str, signed: bytes, digests: Sequence[Digest]) -> None:
        """Keeps a peer's newest version instead of the one before. Blocks.

        With too many, the oldest one of the invite that has the most goes. So the holder of one
        invite cannot push out the versions of the others.

        Args:
            peer: Its signer.
            token: The id of the invite that the peer came with.
            signed: The signed version.
            digests: Those of its packets, which the store has.

        Raises:
            OSError: The disk is full. Nothing has changed then.
        """
        self._store.sync(*digests)
        known = {other: kept for other, kept in self._known.items() if other != peer}
        known[peer] = _Kept(signed.hex(), list(digests), token)
        if len(known) > MOST:
            num_kept = Counter(kept.token for kept in known.values())
            del known[max(known, key=lambda other: num_kept[known[other].token])]
        self._disk.replace(FILE, json.dumps(known).encode())
        before = self._files()
        self._known = known
        self._store.pin(*self._files(), instead_of=before)

    def _files(self) -> list[Digest]:
        return [digest for kept in self._known.values() for digest in kept.digests]
