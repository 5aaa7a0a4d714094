"""All short histories of a run with fixed shares, on the real coordinator.

Peers join with and without requests, leave, are forgotten and are revoked; the service writes a
checkpoint, and restarts from its whole log or from the newest checkpoint.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import suppress
from typing import Any

import pytest

from decentra.errors import Revoked
from decentra.ids import PeerId
from decentra.protocol import log, membership
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.membership import Effect, Row, Write
from decentra.protocol.messages import Goodbye
from tests.unit.protocol.coordinating import greet, with_shares

NUM_EXPERTS, NUM_SHARES = 5, 2
RULES = with_shares(NUM_EXPERTS, NUM_SHARES)
PEERS = tuple(map(PeerId, "abc"))
REQUESTS: dict[str, dict[str, Any]] = {
    "join": {},
    "join with fewer": {"num_experts": 1},
    "join with more": {"num_experts": 4},
    "join with the last": {"experts": (4,)},
}
DEPTH = 4  # each step more takes ten times as long

Step = tuple[str, PeerId]


class History:
    """A coordinator, its disk, and what its peers were promised."""

    def __init__(self, steps: tuple[Step, ...]) -> None:
        self.now = 0.0
        self.entries: list[log.Entry] = []
        self.rows: dict[PeerId, Row] = {}
        self.promised: dict[PeerId, frozenset[int]] = {}  # oldest owner first
        self.has_requests = False
        self.coordinator, effects = Coordinator.start(RULES, self.now)
        self.coordinator.recall = self.rows.get
        self._store(effects)
        for step in steps:
            self._take(*step)
            self._check(steps)

    def next_steps(self) -> Iterator[Step]:
        # peers are alike, so they come for the first time in the order of their names
        for peer in PEERS[: len(self.promised) + 1]:
            yield from ((kind, peer) for kind in REQUESTS)
        for peer in self.promised:
            yield from (("leave", peer), ("revoke", peer))
        for kind in ("forget", "checkpoint", "restart", "restart from the checkpoint"):
            yield kind, PeerId("")

    def state(self) -> Hashable:
        """Returns what later steps depend on, so that equal states are expanded once."""
        known = self.coordinator.peers.values()
        return (
            tuple(self.promised.items()),
            self.has_requests,
            frozenset((peer.peer, peer.is_live, peer.experts) for peer in known),
            frozenset(self.coordinator.revoked),
            frozenset(self.rows.values()),
            tuple(self.entries[self._newest_beginning() :]),
        )

    def _take(self, kind: str, peer: PeerId) -> None:
        coordinator = self.coordinator
        if kind in REQUESTS:
            with suppress(Revoked):
                self._store(greet(coordinator, peer, self.now, **REQUESTS[kind]))
                self.has_requests |= kind != "join"
                self._promise(peer, REQUESTS[kind])
        elif kind == "leave":
            self._store(coordinator.handle(peer, Goodbye("bye"), self.now))
        elif kind == "revoke":
            self._store(coordinator.command(log.Revocation(peer, "out"), self.now))
        elif kind == "forget":
            self.now += 1e4
            self._store(coordinator.tick(0.0, self.now))
        elif kind == "checkpoint":
            coordinator._checkpoint_at = 0  # it follows the next entry
            self._store(coordinator.command(log.Revocation(f"{len(self.entries)}", ""), self.now))
        else:
            first = 0 if kind == "restart" else self._newest_beginning()
            entries = enumerate(self.entries[first:], first + 1)
            self.coordinator = Coordinator.restore(RULES, entries, self.now, self.rows.get)
        self._store(self.coordinator.commit(self.now))

    def _promise(self, peer: PeerId, request: dict[str, Any]) -> None:
        experts = frozenset(self.coordinator.peers[peer].experts)
        before = self.promised.get(peer, frozenset())
        assert before <= experts, "a share shrank or moved"
        if "experts" in request:
            assert experts == before.union(request["experts"])
        elif "num_experts" in request:
            assert len(experts) == max(len(before), request["num_experts"])
        elif before:
            assert experts == before, "a share grew unasked"
        self.promised[peer] = experts

    def _check(self, steps: tuple[Step, ...]) -> None:
        shown = [(share.peer, set(share.experts)) for share in self.coordinator.swarm().shares]
        assert shown == list(self.promised.items()), steps
        for peer in self.coordinator.peers.values():
            assert set(peer.experts) == self.promised[peer.peer], steps
        first_shares = list(self.promised.values())[:NUM_SHARES]
        if not self.has_requests and len(first_shares) == NUM_SHARES:
            experts = sorted(expert for share in first_shares for expert in share)
            assert experts == list(range(NUM_EXPERTS)), steps

    def _store(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Write):
                self.entries.append(effect.entry)
                self.rows.update({row.peer: row for row in effect.rows})

    def _newest_beginning(self) -> int:
        kinds = (log.Started, log.Checkpoint)
        return max(index for index, entry in enumerate(self.entries) if isinstance(entry, kinds))


def test_shares_never_shrink_or_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "NUM_ABSENT", 0)
    seen: set[Hashable] = set()
    frontier: list[tuple[tuple[Step, ...], History]] = [((), History(()))]
    for _ in range(DEPTH):
        reached = []
        for steps, history in frontier:
            for step in history.next_steps():
                after = History((*steps, step))
                state = after.state()
                if state not in seen:
                    seen.add(state)
                    reached.append(((*steps, step), after))
        frontier = reached
    assert len(seen) > 500
