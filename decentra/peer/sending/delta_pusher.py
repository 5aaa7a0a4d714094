"""Uploads a peer's deltas with acknowledgements and retransmission.

Each fragment's deltas go to its reducer. A reducer can crash after acknowledging a delta, so the
sender keeps the delta until it has applied the resulting update.

The sender retransmits a delta if the acknowledgement times out, or if the reducer or the host
restarts or is replaced. Retransmissions have the same sequence number and the same bytes (the
"packet"), so duplicates are detected and each delta is merged exactly once.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from decentra.errors import Refused, describe_error
from decentra.ids import FragmentId, PeerId
from decentra.peer.network.links import Links
from decentra.peer.network.session import ServiceSession
from decentra.peer.reducing.delta_queues import DeltaQueues
from decentra.peer.sending.delta_tracker import Delta
from decentra.peer.tasks import TRANSIENT_ERRORS, Signal, loop_time, report_failure
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.protocol import timing, validation
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import MAX_OPEN_UPLOADS, DeltaHeader, PutDeltas
from decentra.runtime.system import EventSink

MAX_CONCURRENT_PUSHES = 8  # a slow link supports only a few concurrent uploads
# Exponential backoff: the retransmission timeout is this multiple of the time since the delta's
# first upload began. If a merge takes an hour, the delta is resent only a few times.
TIMEOUT_FACTOR = 4


class OutgoingDelta(NamedTuple):
    """A delta ready to send. An empty packet means that this peer did not train the fragment."""

    header: DeltaHeader
    packet: bytes


@dataclass(frozen=True)
class _Receipt:
    """A reducer's acknowledgement of a delta. It becomes invalid if the reducer restarts."""

    delta_id: DeltaId
    reducer: PeerId
    reducer_process: str
    first_sent_at: float
    expires_at: float  # after this time, assume that the reducer has lost the delta


class DeltaPusher(ABC):
    """Sends pending deltas to their reducers, in one request for all that have accumulated.

    Attributes:
        changed: A signal that is set when a request finishes or an acknowledgement times out.
        trained_fraction: The completed fraction of the round's local steps, sent with each delta.
    """

    def __init__(
        self,
        session: ServiceSession,
        trainer_sync: TrainerSync,
        links: Links,
        local_queues: DeltaQueues,
        events: EventSink,
    ) -> None:
        self.changed = Signal()
        self.trained_fraction = 1.0
        self._session = session
        self._view = session.view
        self._trainer_sync = trainer_sync
        self._links = links
        self._local_queues = local_queues
        self._events = events
        self._num_requests = Counter[PeerId]()
        self._uploading: set[tuple[PeerId, FragmentId]] = set()
        self._receipts: dict[FragmentId, _Receipt] = {}
        self._untrained: dict[FragmentId, DeltaId] = {}  # empty deltas that are queued for sending

    def report_untrained(self, fragment: FragmentId, delta_id: DeltaId) -> None:
        """Queues an empty delta, so that the fragment's reducer does not wait for this peer."""
        self._untrained[fragment] = delta_id

    def push(self, fragments: Iterable[FragmentId], tasks: asyncio.TaskGroup) -> None:
        """Starts sending the pending deltas of these fragments to reducers that are not busy."""
        by_reducer: dict[PeerId, list[OutgoingDelta]] = {}
        for fragment in fragments:
            reducer = self._view.get_reducer(fragment)
            # Other reducers share the fragments, so their requests overlap anyway.
            max_requests = MAX_OPEN_UPLOADS if reducer == self._view.host else 1
            if (
                self._num_requests[reducer] >= max_requests
                or (reducer, fragment) in self._uploading
            ):
                continue
            outgoing = self._next_delta(fragment, reducer)
            if outgoing is not None:
                by_reducer.setdefault(reducer, []).append(outgoing)
        for reducer, deltas in by_reducer.items():
            if self._num_requests.total() < MAX_CONCURRENT_PUSHES:
                self._num_requests[reducer] += 1
                self._uploading.update((reducer, header.fragment) for header, _ in deltas)
                tasks.create_task(self._request(reducer, deltas))

    def is_delivered(self, fragment: FragmentId) -> bool:
        """Returns whether a reducer has acknowledged the fragment's delta in flight."""
        delta = self._trainer_sync.trackers[fragment].delta
        receipt = self._receipts.get(fragment)
        if delta is None or receipt is None:
            return False
        return receipt.delta_id.sequence_number == delta.delta_id.sequence_number

    def outgoing(self, fragment: FragmentId, delta: Delta) -> OutgoingDelta:
        """Returns a delta's header and packet, tagged with the id of the current host process."""
        delta_id = replace(delta.delta_id, term_id=self._view.state.term.id)
        has_steps = self._view.state.rules.codecs.reports_steps
        header = DeltaHeader(
            fragment,
            delta_id,
            delta.tokens,
            num_bytes=len(delta.packet),
            trained_fraction=self.trained_fraction,
            num_steps=delta.num_covered_steps if has_steps else 0,
        )
        return OutgoingDelta(header, delta.packet)

    def _next_delta(self, fragment: FragmentId, reducer: PeerId) -> OutgoingDelta | None:
        """Returns the delta to send to a fragment's reducer, or None if there is none."""
        delta = self._trainer_sync.trackers[fragment].delta
        if delta is None:
            if fragment not in self._untrained:
                return None
            return OutgoingDelta(DeltaHeader(fragment, self._untrained[fragment]), b"")

        outgoing = self.outgoing(fragment, delta)
        state = self._view.state
        newest = state.newest_delta(self._view.local_peer, fragment)
        if not validation.is_open(state, fragment, delta.delta_id, newest):
            return None  # already merged; this peer has yet to apply the update
        receipt = self._receipts.get(fragment)
        if receipt is None or not self._matches_receipt(receipt, outgoing, reducer):
            return outgoing
        if loop_time() < receipt.expires_at:
            self.changed.set_at(receipt.expires_at)
            return None
        return outgoing if self._handle_overdue(fragment, receipt) else None

    @abstractmethod
    def _handle_overdue(self, fragment: FragmentId, receipt: _Receipt) -> bool:
        """Handles a delivered delta that was not merged in time. Returns whether to resend it."""

    def _matches_receipt(self, receipt: _Receipt, outgoing: OutgoingDelta, reducer: PeerId) -> bool:
        return (
            receipt.delta_id == outgoing.header.delta_id
            and receipt.reducer == reducer
            and receipt.reducer_process == self._view.peer(reducer).process
        )

    def _report_failed_reducer(self, reducer: PeerId) -> None:
        """Reports a failed reducer to the host, which then takes over its fragments."""
        self._view.backoff.add(reducer, loop_time())
        self._session.is_heartbeat_due.set()

    async def _request(self, reducer: PeerId, deltas: Sequence[OutgoingDelta]) -> None:
        process = self._view.peer(reducer).process
        started_at = loop_time()
        try:
            await self._deliver(reducer, deltas)
            for outgoing in deltas:
                self._record_receipt(outgoing, reducer, process, started_at)
        except Refused as error:  # the reducer's view of the run is slightly behind
            self._events.emit("offer-refused", reason=describe_error(error))
            await asyncio.sleep(timing.RETRY_S)
        except TRANSIENT_ERRORS as error:
            report_failure(self._events, "offer", error)
            self._report_failed_reducer(reducer)
            await asyncio.sleep(timing.RETRY_S)
        finally:
            self._num_requests -= Counter([reducer])
            self._uploading -= {(reducer, header.fragment) for header, _ in deltas}
            self.changed.set()

    def _record_receipt(
        self, outgoing: OutgoingDelta, reducer: PeerId, process: str, sent_at: float
    ) -> None:
        header = outgoing.header
        if not outgoing.packet:
            self._untrained.pop(header.fragment, None)
            return
        previous = self._receipts.get(header.fragment)
        if previous is not None and self._matches_receipt(previous, outgoing, reducer):
            sent_at = previous.first_sent_at
        base_timeout_s = self._view.state.rules.pacing.straggler_timeout_s + timing.IDLE_S
        expires_at = loop_time() + max(base_timeout_s, TIMEOUT_FACTOR * (loop_time() - sent_at))
        receipt = _Receipt(header.delta_id, reducer, process, sent_at, expires_at)
        self._receipts[header.fragment] = receipt

    async def _deliver(self, reducer: PeerId, deltas: Sequence[OutgoingDelta]) -> None:
        if reducer != self._view.local_peer:
            request = PutDeltas(tuple(header for header, _ in deltas))
            await self._links.upload(reducer, request, [packet for _, packet in deltas])
            return
        for header, packet in deltas:
            if not self._local_queues.receive(reducer, header, packet, loop_time()):
                raise Refused(f"the delta of {header.fragment} cannot be merged")


class SyncDeltaPusher(DeltaPusher):
    """Resends a delta only if the host is waiting for this peer, because a round can take days."""

    def _handle_overdue(self, fragment: FragmentId, receipt: _Receipt) -> bool:
        view = self._view
        if view.peer(view.local_peer).name in view.swarm.clock.awaited:
            return True
        self._receipts[fragment] = replace(receipt, first_sent_at=loop_time())
        return False


class AsyncDeltaPusher(DeltaPusher):
    """Resends an overdue delta, and reports its reducer as failed."""

    def _handle_overdue(self, fragment: FragmentId, receipt: _Receipt) -> bool:
        self._report_failed_reducer(receipt.reducer)
        return True
