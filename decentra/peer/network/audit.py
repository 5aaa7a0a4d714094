"""Records each message in the peer's audit log before it leaves the machine.

A peer sends in three places: on its stream to the service (`session`), in uploads (`links`), and in
answers to other peers (`request_handler`). Each passes whole messages to `Auditor`, so a new field
or message is recorded without a change to this module.
"""

import asyncio
import json
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from decentra.errors import describe_error
from decentra.ids import Buffer, PeerId, RunId, compute_digest
from decentra.peer.view import RunView
from decentra.protocol import serialization
from decentra.protocol.names import HOST_NAME
from decentra.protocol.serialization import Tagged
from decentra.runtime.system import EventSink
from decentra.storage.audit_log import AuditLog


class Auditor:
    """Writes outgoing messages to an audit log, with their destination and the run's round.

    Args:
        view: Provides the names of the peers and the round.
        audit_log: The log. None for a peer that has no training data, which records nothing.
        events: Receives a message for the user if the log cannot be written.
    """

    def __init__(
        self, view: RunView, run_id: RunId, audit_log: AuditLog | None, events: EventSink
    ) -> None:
        self._view = view
        self._log = audit_log
        self._events = events
        self._run_id = run_id

    def record(self, recipient: PeerId, message: Tagged) -> None:
        """Records a message that has no payload."""
        if self._log is not None:
            self._write_or_defer(self._log, self._describe(recipient, message.TAG, message))

    def record_answer(self, recipient: PeerId, request: Tagged, content: object = None) -> None:
        """Records that a request is answered, with any `content` that describes this peer."""
        if self._log is not None:
            record = self._describe(recipient, f"answer-to-{request.TAG}", content or request)
            self._write_or_defer(self._log, record)

    async def record_upload(
        self, recipient: PeerId, request: Tagged, packets: Sequence[Buffer]
    ) -> None:
        """Records an upload, with the size and digest of each packet.

        Raises:
            OSError: The log cannot be written, so the packets must not be sent.
        """
        if self._log is not None:
            described = await asyncio.to_thread(_describe_packets, packets)
            self._log.write(
                {**self._describe(recipient, request.TAG, request), "packets": described}
            )

    def _write_or_defer(self, audit_log: AuditLog, record: dict[str, Any]) -> None:
        # These messages are sent regardless, because a heartbeat is what reports a full disk.
        try:
            audit_log.write(record, may_defer=True)
        except OSError as error:
            reason = (
                f"cannot write {audit_log.path} ({describe_error(error)}); this peer sends no "
                "deltas until it can record them"
            )
            self._events.emit("operation-failed", what="writing the audit log", reason=reason)

    def _describe(self, recipient: PeerId, kind: str, message: object) -> dict[str, Any]:
        view = self._view
        return {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "run": self._run_id,
            "after_round": view.state.num_rounds,
            "to": HOST_NAME if recipient == view.host else view.peer(recipient).name,
            "to_id": recipient,
            "type": kind,
            "message": json.loads(serialization.to_bytes(message)),
        }


def _describe_packets(packets: Sequence[Buffer]) -> list[dict[str, Any]]:
    return [{"num_bytes": len(packet), "digest": compute_digest(packet)} for packet in packets]
