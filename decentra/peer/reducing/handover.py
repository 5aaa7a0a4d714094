"""Passes a fragment's carry from one round to the next, and from one reducer to another.

The *carry* is the blob with the outer momentum and the residual that a merge leaves for the next
one (`deltas.outer.carry`). The log records its digest as `Update.residual`. The blob stays with its
reducer, and travels only when the fragment gets a new reducer. A rollback clears the digest, so
nothing from a reverted round is ever applied.

A *pinned* blob is exempt from garbage collection.
"""

from collections.abc import Iterable, Sequence

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.carry import max_carry_bytes
from decentra.deltas.outer.optimizers import num_transferred_vectors
from decentra.errors import DecentraError
from decentra.ids import Digest
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.links import Links
from decentra.peer.tasks import report_failure
from decentra.peer.view import RunView
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import UpdateReport
from decentra.protocol.requests import GetBlob
from decentra.storage.files import BlobStore


class Handover:
    """Fetches the carries that this peer needs, and keeps those that others may need."""

    def __init__(self, view: RunView, links: Links, deps: Dependencies) -> None:
        self._view = view
        self._links = links
        self._deps = deps
        self._pinned: set[Digest] = set()
        self._reported_at = 0  # the newest log entry when a loss was last reported

    async def fetch(self, state: FragmentState, fragment: Fragment) -> bytes:
        """Returns the blob of a fragment's last update, from this peer or the previous reducer.

        Returns empty bytes if there is no such blob, or if the download fails.
        """
        if not state.residual:
            return b""
        blob = await self._deps.compute(self._deps.blobs.read, state.residual)
        if blob is not None:
            return blob

        view = self._view
        rules = view.state.rules
        # With error decay, losing the blob costs little, so it is not worth a further timeout.
        is_avoided = bool(rules.codecs.error_decay) and state.reducer in view.avoided_peers()
        is_source = (
            state.reducer != view.local_peer and view.peer(state.reducer).is_live and not is_avoided
        )
        try:
            return await self._links.downloader.download(
                GetBlob(state.residual),
                max_carry_bytes(fragment, num_transferred_vectors(rules.aggregation)),
                [state.reducer] if is_source else [],
            )
        except DecentraError as error:
            self._report_loss(state, error)
            return b""

    def _report_loss(self, state: FragmentState, error: DecentraError) -> None:
        """Emits one event for all fragments that have lost their state at the same time."""
        if state.entry <= self._reported_at:
            return
        self._reported_at = self._view.state.number
        if num_transferred_vectors(self._view.state.rules.aggregation):
            reason = (
                "some outer momentum was lost with the process that computed it; it builds up "
                "again within a few rounds"
            )
            self._deps.events.emit("optimizer-state-lost", reason=reason, detail=str(error))
        else:
            reason = "could not download another reducer's error feedback; continuing without it"
            self._deps.events.emit("residual-lost", reason=reason, detail=str(error))

    async def pin(self, proposals: Iterable[UpdateReport]) -> None:
        """Pins the blobs of committed and proposed updates, and releases older ones."""
        states = self._view.state.fragment_states
        requested = {state.residual for state in states.values()}
        for report in proposals:
            state = states[report.fragment]
            is_superseded = state.entry > report.start and state.reducer != report.reducer
            if not is_superseded:
                requested.add(report.residual)
        requested = set(filter(None, requested))
        if requested != self._pinned:
            to_pin = tuple(sorted(requested - self._pinned))
            to_unpin = tuple(sorted(self._pinned - requested))
            self._pinned = requested
            await self._deps.compute(_repin, self._deps.blobs, to_pin, to_unpin)

    async def save(self) -> None:
        """Writes the blobs that are only in memory to disk, for this peer's next process."""
        try:
            await self._deps.compute(self._deps.blobs.save_held)
        except OSError as error:
            report_failure(self._deps.events, "saving the outer momentum", error)


def _repin(blobs: BlobStore, to_pin: Sequence[Digest], to_unpin: Sequence[Digest]) -> None:
    blobs.pin(*to_pin, replaces=to_unpin)
