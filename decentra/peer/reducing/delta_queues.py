"""The interface for buffering incoming deltas and selecting them for a merge.

A reducer keeps the trainers' deltas in a queue until their round is complete. New entries in the
run log can make buffered deltas obsolete.

`SyncDeltaQueues` and `AsyncDeltaQueues` implement it. Times are event loop times in seconds.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import SliceRound
from decentra.ids import FragmentId, PeerId
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.session import ServiceSession
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta
from decentra.peer.tasks import Signal
from decentra.protocol import validation
from decentra.protocol.requests import DeltaHeader


@dataclass(frozen=True)
class RoundDeltas:
    """The deltas selected for one fragment's merge.

    Attributes:
        deltas: The deltas, by sender.
        slices: The step counts of a synchronous round.
        active_fraction: The fraction of trainers scheduled for this round, which is below 1 with
            partial participation.
    """

    deltas: Mapping[PeerId, ReceivedDelta]
    slices: SliceRound | None = None
    active_fraction: float = 1.0


class DeltaQueues(ABC):
    """Holds the deltas received from trainers for as long as they can be merged.

    Attributes:
        changed: A signal that is set when a fragment may have become ready to merge.
    """

    def __init__(self, session: ServiceSession, deps: Dependencies) -> None:
        self.changed = Signal()
        self._session = session
        self._view = session.view
        self._deps = deps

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
            IntegrityError: A stored delta is corrupt.
        """

    @abstractmethod
    def end_merge(self, job: MergeJob, damaged: Sequence[PeerId]) -> None:
        """Drops the deltas of the `damaged` senders of a merge."""

    @abstractmethod
    def on_log_change(self, now: float) -> None:
        """Drops from memory the deltas that new log entries have merged or invalidated."""

    @abstractmethod
    def forget_peer(self, peer: PeerId) -> None:
        """Drops the in-memory deltas and state of a peer that has left or was revoked."""

    def delivered(self) -> tuple[PeerId, ...]:
        """Returns the trainers that have uploaded all deltas for the current synchronous round."""
        return ()

    def trained(self) -> tuple[PeerId, ...]:
        """Returns the trainers in `delivered` whose deltas are not empty."""
        return ()

    def _is_mergeable(self, sender: PeerId, header: DeltaHeader) -> bool:
        view = self._view
        return validation.is_delta_valid(
            view.state, view.peers, header.fragment, sender, header.delta_id
        )
