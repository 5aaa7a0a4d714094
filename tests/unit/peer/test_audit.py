"""Each attempt to upload a delta is recorded first, whoever its reducer is."""

import asyncio
import json
from collections.abc import AsyncIterable
from pathlib import Path
from typing import Any

import pytest

from decentra.config.resolve import resolve
from decentra.errors import Unreachable
from decentra.gossip.exchange import Exchange
from decentra.ids import Buffer, PeerId, compute_digest
from decentra.peer.network.audit import Auditor
from decentra.peer.network.links import Links, Traffic
from decentra.peer.view import RunView
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.messages import Counters, DeltaId, Heartbeat, PeerView, Role
from decentra.protocol.requests import DeltaHeader, PutDeltas
from decentra.storage.audit_log import AuditLog
from tests.support.coordinating import ANNA, BEN, DENSE, HOST, manifest
from tests.support.recorder import Recorder

PACKET = b"a delta"
REQUEST = PutDeltas((DeltaHeader(DENSE, DeltaId("process", 1), (12,), len(PACKET)),))


class AuditedPeer:
    """A peer whose host accepts all uploads, and which cannot reach other peers."""

    def __init__(self, root: Path) -> None:
        run = manifest()
        trust = TrustChain(run.run_id(), Keypair.generate().public)
        view = RunView(ANNA, SignedLog(resolve(run), trust), False)
        view.state.host = HOST
        view.peers[BEN] = PeerView(BEN, "Ben", Role.TRAINER, is_live=True)
        self.uploaded: list[bytes] = []
        self.log = AuditLog(root)
        self.events = Recorder()
        self.auditor = Auditor(view, run.run_id(), self.log, self.events)
        exchange = Exchange(None, bytes, lambda _peer: ())
        self._links = Links(view, self, exchange, Traffic(), self.auditor)

    async def upload(self, _request: PutDeltas, chunks: AsyncIterable[Buffer]) -> None:
        self.uploaded += [bytes(chunk) async for chunk in chunks]

    def send_delta(self, to: PeerId) -> None:
        asyncio.run(self._links.upload(to, REQUEST, [PACKET]))

    def records(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.log.path.read_text().splitlines()]


def test_a_failed_upload_to_a_reducer_and_its_retransmission_are_both_recorded(
    tmp_path: Path,
) -> None:
    peer = AuditedPeer(tmp_path)
    with pytest.raises(Unreachable):
        peer.send_delta(BEN)
    peer.send_delta(HOST)

    assert [record["to"] for record in peer.records()] == ["Ben", "host"]
    for record in peer.records():
        assert record["packets"] == [{"num_bytes": len(PACKET), "digest": compute_digest(PACKET)}]
        assert record["message"]["deltas"][0]["fragment"] == DENSE


def test_a_delta_is_not_sent_while_it_cannot_be_recorded(tmp_path: Path) -> None:
    peer = AuditedPeer(tmp_path)
    peer.log.path.mkdir()
    with pytest.raises(OSError):
        peer.send_delta(HOST)
    peer.auditor.record(HOST, Heartbeat(1, Counters(loss=2.5)))
    assert not peer.uploaded
    assert peer.events.named("operation-failed")

    peer.log.path.rmdir()
    peer.send_delta(HOST)

    assert peer.uploaded == [PACKET]
    heartbeat, upload = peer.records()
    assert heartbeat["message"]["counters"]["loss"] == 2.5
    assert upload["type"] == "put-deltas"
