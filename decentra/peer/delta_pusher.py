"""Delivers this peer's deltas to their reducers.

A delta is offered until the log has it, always with the same bytes. So nothing is lost when a
reducer or the service restarts, and nothing counts twice.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from decentra.config import Manifest
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import DeltaHeader
from decentra.ids import FragmentId, PeerId
from decentra.peer.delta_tracker import Delta, DeltaTracker
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import (
    MAX_REASON_CHARS,
    TRANSIENT_ERRORS,
    Signal,
    loop_time,
    report_failure,
)
from decentra.peer.trainer_sync import TrainerSync
from decentra.protocol.messages import Assignment, ReducerComplaint, Stamp
from decentra.runtime.system import EventSink

MAX_CONCURRENT_PUSHES = 8  # a slow link carries only a few at a time
PATIENCE_PER_UPLOAD = 4  # a reducer gets at least this many times as long as the upload took


class OutgoingDelta(NamedTuple):
    """A delta as it is sent. An empty packet says that this peer trained nothing."""

    header: DeltaHeader
    packet: bytes


@dataclass(frozen=True)
class _Receipt:
    """One process of a reducer has received the delta with this stamp."""

    stamp: Stamp
    reducer: PeerId
    reducer_process: str
    expires_at: float  # after this, the reducer seems to have forgotten the delta


class DeltaPusher:
    """Sends each reducer the deltas that it lacks, in one request at a time.

    Attributes:
        changed: Is set when a request has ended or a receipt has expired.
    """

    def __init__(
        self,
        manifest: Manifest,
        session: ServiceSession,
        trainer_sync: TrainerSync,
        exchange: Exchange,
        events: EventSink,
    ) -> None:
        self.changed = Signal()
        self._min_patience_s = (
            manifest.rounds.straggler_timeout_s + manifest.rounds.witness_timeout_s
        )
        self._session = session
        self._trainer_sync = trainer_sync
        self._exchange = exchange
        self._events = events
        self._requests: dict[PeerId, asyncio.Task[None]] = {}
        self._receipts: dict[FragmentId, _Receipt] = {}
        self._untrained: dict[FragmentId, Stamp] = {}  # which their reducers do not know yet

    def announce_untrained(self, fragment: FragmentId, stamp: Stamp) -> None:
        """Queues a note for a fragment's reducer that no delta comes, so that it does not wait."""
        self._untrained[fragment] = stamp

    def push(
        self,
        assignments: Iterable[Assignment],
        trackers: Mapping[FragmentId, DeltaTracker],
        now: float,
    ) -> None:
        """Starts requests to the idle reducers of these fragments, with all that they lack."""
        by_reducer: dict[PeerId, list[OutgoingDelta]] = {}
        for assignment in assignments:
            if assignment.fragment not in trackers or assignment.reducer in self._requests:
                continue
            outgoing = self._next_for(assignment, trackers[assignment.fragment].delta, now)
            if outgoing is not None:
                by_reducer.setdefault(assignment.reducer, []).append(outgoing)
        for reducer, deltas in by_reducer.items():
            if len(self._requests) >= MAX_CONCURRENT_PUSHES:
                break
            self._requests[reducer] = asyncio.create_task(self._request(reducer, deltas, now))

    def outgoing(self, fragment: FragmentId, delta: Delta) -> OutgoingDelta:
        """Returns a delta as it is offered to the service's current process."""
        stamp = replace(delta.stamp, service_process=self._session.view.plan.service_process)
        header = DeltaHeader(
            fragment,
            stamp,
            delta.tokens,
            num_bytes=len(delta.packet),
            num_steps=delta.num_new_steps,
            steps_per_epoch=math.ceil(self._trainer_sync.trainer.totals.steps_per_epoch or 0),
        )
        return OutgoingDelta(header, delta.packet)

    def cancel(self) -> None:
        """Cancels all requests."""
        for request in self._requests.values():
            request.cancel()

    def _next_for(
        self, assignment: Assignment, delta: Delta | None, now: float
    ) -> OutgoingDelta | None:
        """Returns what a fragment's reducer lacks, and complains if it sits on a delta."""
        fragment = assignment.fragment
        if delta is None:
            if fragment not in self._untrained:
                return None
            return OutgoingDelta(DeltaHeader(fragment, self._untrained[fragment]), b"")

        outgoing = self.outgoing(fragment, delta)
        receipt = self._receipts.get(fragment)
        if receipt is None or not self._covers(receipt, outgoing, assignment.reducer):
            return outgoing
        if now < receipt.expires_at:
            self.changed.set_at(receipt.expires_at)
            return None
        reason = f"it has not merged a delta of {fragment} for a long time"
        self._session.send(ReducerComplaint(assignment.reducer, reason))
        return outgoing

    def _covers(self, receipt: _Receipt, outgoing: OutgoingDelta, reducer: PeerId) -> bool:
        return (
            receipt.stamp == outgoing.header.stamp
            and receipt.reducer == reducer
            and receipt.reducer_process == self._session.view.peer(reducer).process
        )

    async def _request(
        self, reducer: PeerId, deltas: Sequence[OutgoingDelta], began: float
    ) -> None:
        process = self._session.view.peer(reducer).process
        try:
            is_direct = await self._exchange.push(reducer, deltas)
            if not is_direct:
                self._session.send(ReducerComplaint(reducer, "only the host reaches it"))
            now = loop_time()
            expires_at = now + max(self._min_patience_s, PATIENCE_PER_UPLOAD * (now - began))
            for header, packet in deltas:
                if packet:
                    receipt = _Receipt(header.stamp, reducer, process, expires_at)
                    self._receipts[header.fragment] = receipt
                else:
                    self._untrained.pop(header.fragment, None)
        except TRANSIENT_ERRORS as error:
            report_failure(self._events, "offer", error)
            self._session.send(ReducerComplaint(reducer, str(error)[:MAX_REASON_CHARS]))
            await asyncio.sleep(RETRY_S)
        finally:
            del self._requests[reducer]
            self.changed.set()
