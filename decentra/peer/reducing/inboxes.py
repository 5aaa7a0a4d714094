"""The interface through which a reducer buffers deltas and selects them for merging.

`SyncInboxes` and `AsyncInboxes` implement it. Times are event loop times in seconds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import Clipper
from decentra.deltas.outer.round import SliceRound
from decentra.ids import FragmentId, PeerId
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta
from decentra.peer.tasks import Signal
from decentra.peer.view import RunView
from decentra.protocol import validation
from decentra.protocol.requests import DeltaHeader


@dataclass(frozen=True)
class RoundDeltas:
    """The deltas of one fragment's round, by sender. `Round` describes the other fields."""

    deltas: Mapping[PeerId, ReceivedDelta]
    bounds: SliceRound | Clipper
    active_fraction: float = 1.0


class Inboxes(ABC):
    """Holds the deltas received from trainers for as long as they can be merged.

    Attributes:
        changed: A signal that is set when a fragment may have become ready to merge.
    """

    def __init__(self, view: RunView) -> None:
        self.changed = Signal()
        self._view = view

    @abstractmethod
    def receive(self, sender: PeerId, header: DeltaHeader, packet: bytes, now: float) -> bool:
        """Stores a delta if it can currently be merged, and returns whether it was accepted."""

    @abstractmethod
    async def due(self, fragments: Sequence[FragmentId], now: float) -> list[FragmentId]:
        """Returns which of these fragments to merge now, the most urgent first.

        Raises:
            OSError: The disk is full.
        """

    @abstractmethod
    async def select(self, fragment: Fragment, now: float) -> RoundDeltas:
        """Returns the deltas for a merge. There may be none if the run has changed since `due`.

        Raises:
            IntegrityError: A stored delta is damaged.
        """

    @abstractmethod
    def end_merge(self, job: MergeJob, damaged: Sequence[PeerId]) -> None:
        """Recovers the state that `select` passed to a job, and drops the corrupt deltas."""

    @abstractmethod
    def follow(self, now: float) -> None:
        """Drops from memory the deltas that new log entries have merged or invalidated."""

    @abstractmethod
    def forget_peer(self, peer: PeerId) -> None:
        """Drops the in-memory deltas and state of a peer that has left or was revoked."""

    def delivered(self) -> tuple[PeerId, ...]:
        """Returns the trainers whose slices of the open round are stored."""
        return ()

    def trained(self) -> tuple[PeerId, ...]:
        """Returns the trainers in `delivered` whose slices are not empty."""
        return ()

    def _counts(self, sender: PeerId, header: DeltaHeader) -> bool:
        view = self._view
        return validation.delta_counts(
            view.state, view.peers, header.fragment, sender, header.delta_id
        )
