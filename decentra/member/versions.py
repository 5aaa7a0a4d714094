"""Members' versions of the model: the part of what each learnt that merges took away. A host keeps
them beside the log, where they change nothing.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from decentra.files import Blobs, Folder
from decentra.ids import Digest, FragmentId, PeerId

FILE = "versions"
MOST = 64  # members whose versions a host keeps: the newest ones


@dataclass(frozen=True, slots=True)
class Part:
    """A packet to add to a fragment's weights. ``num_resets``: see ``log.Standing``; after another
    one it does not count.
    """

    fragment: FragmentId
    packet: Digest
    num_resets: int


@dataclass(frozen=True, slots=True)
class Version:
    """What a member signs."""

    name: str
    parts: tuple[Part, ...]


class Versions:
    """Those of all members, on a host's disk. ``take`` blocks."""

    def __init__(self, disk: Folder, store: Blobs) -> None:
        self._disk, self._store = disk, store
        # hex of the signed paper, and the files of its packets
        self._known: dict[PeerId, tuple[str, list[Digest]]] = {}
        with suppress(ValueError):
            self._known = {
                PeerId(peer): (sealed, digests)
                for peer, (sealed, digests) in json.loads(disk.read(FILE) or b"{}").items()
            }
        store.pin(*self._files())

    def all(self) -> dict[PeerId, bytes]:
        """The signed papers."""
        return {peer: bytes.fromhex(sealed) for peer, (sealed, _) in self._known.items()}

    def take(self, peer: PeerId, sealed: bytes, digests: Sequence[Digest]) -> None:
        """A member's newest one, instead of the one before. ``digests``: of its packets, which the
        store has. Raises OSError.
        """
        self._store.sync(*digests)
        known = {one: kept for one, kept in self._known.items() if one != peer} | {
            peer: (sealed.hex(), list(digests))
        }
        known = dict(list(known.items())[-MOST:])
        self._disk.replace(FILE, json.dumps(known).encode())
        before, self._known = self._files(), known
        self._store.pin(*self._files(), instead_of=before)

    def _files(self) -> list[Digest]:
        return [digest for _, digests in self._known.values() for digest in digests]
