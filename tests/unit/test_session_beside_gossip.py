"""A peer gets its stream to the service although its neighbours always have newer entries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from decentra.errors import RunOver
from decentra.ids import PeerId
from decentra.peer.session import ServiceSession
from decentra.protocol.messages import Hello, PeerMessage, Role
from tests.recorder import Recorder

ANNA = PeerId("anna")


class BusyRun:
    """A service and its stream. During each attempt, gossip moves the peer's log if it may."""

    def __init__(self) -> None:
        self.position = 0
        self.num_attempts = 0
        self.session = ServiceSession(ANNA, self, Recorder(), self._hello, print, self._entries)

    async def attend(self, _hello: Hello) -> BusyRun:
        self.num_attempts += 1
        assert self.num_attempts < 10
        if not self.session.expects_entries:
            self.position += 1
        return self

    async def restore(self, _signed_entries: Sequence[bytes]) -> int:
        return 0

    async def send(self, *_messages: PeerMessage) -> None:
        pass

    def messages(self) -> AsyncIterator[Any]:
        raise RunOver("the stream was used")

    async def close(self) -> None:
        pass

    def _hello(self) -> Hello:
        return Hello(ANNA, "process", Role.TRAINER, "anna", position=self.position)

    async def _entries(self, _after: int) -> Sequence[bytes]:
        return []


def test_gossip_spoils_only_one_attempt_after_an_outage() -> None:
    run = BusyRun()
    run.session.has_failed = True
    with pytest.raises(RunOver):
        asyncio.run(run.session.run())
    assert run.num_attempts == 2
    assert not run.session.expects_entries
