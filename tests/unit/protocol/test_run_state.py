"""A restarted service has the same state, whether it reads from a checkpoint or all entries."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, roster, run_state
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.effects import Effect
from decentra.protocol.messages import Goodbye
from decentra.protocol.run_state import RunState
from tests.unit.protocol.coordinating import (
    DENSE,
    INITIAL_WEIGHTS,
    Disk,
    admit,
    greet,
    manifest,
    merge,
    started,
)

NUM_EXPERTS = 4
FRAGMENTS = [DENSE, *(FragmentId(f"expert.{number}/0") for number in range(NUM_EXPERTS))]
RULES = manifest(FRAGMENTS, NUM_EXPERTS, max_peers=4096, lease_s=1e6)
PEERS = [PeerId(f"peer-{number}") for number in range(20)]
EVENTS_PER_WRITE = 3  # the service writes the entries of several events together


def random_event(coordinator: Coordinator, rng: random.Random, serial: int) -> list[Effect]:
    """Lets a peer come or go, revokes, rolls back, evicts, or most often commits an update."""
    now = float(serial)
    present = [record.peer for record in coordinator.membership.present()]
    kind = rng.randrange(20)
    if kind < 4:
        peer = rng.choice(PEERS)
        if peer not in present and peer not in coordinator.revoked:
            effects = admit(coordinator, peer, now, token=f"token-{rng.randrange(3)}")
            return effects + greet(coordinator, peer, now, experts=(rng.randrange(NUM_EXPERTS),))
    if kind in (4, 5) and present:
        return coordinator.handle(rng.choice(present), Goodbye("done"), now)
    if kind == 6 and serial % 3 == 0:
        subject = rng.choice([rng.choice(PEERS), f"{serial:016x}"])
        return coordinator.command(log.Revocation(subject, "the organiser revoked it"), now)
    if kind == 7:
        weights = ((rng.choice(FRAGMENTS), INITIAL_WEIGHTS),)
        return coordinator.command(log.Rollback(weights, "back", rng.random() < 0.5), now)
    if kind in (8, 9):
        coordinator.state.roster.evict_absent()
        return []
    if not coordinator.plan.assignments:
        return []
    fragment = rng.choice(coordinator.plan.assignments).fragment
    senders = rng.sample(present, rng.randint(1, min(3, len(present))))
    return merge(coordinator, serial, *senders, fragment=fragment, now=now)


def decided_by_the_log(state: RunState) -> dict[str, Any]:
    rows = {}
    for peer in PEERS:
        record = state.roster.find(peer)
        if record is not None:
            row = state.roster.row_of(record)
            by_fragment = sorted(row.merged_deltas, key=lambda delta: delta.fragment)
            rows[peer] = replace(row, merged_deltas=tuple(by_fragment))
    return {"checkpoint": state.checkpoint(), "is_over": state.is_over, "rows": rows}


def without_checkpoints(disk: Disk) -> RunState:
    coordinator = Coordinator(RULES, 0.0)
    for number, entry in enumerate(disk.entries, 1):
        if not isinstance(entry, log.Checkpoint):
            coordinator.replay(number, entry)
    return coordinator.state


@pytest.mark.parametrize("seed", range(5))
def test_a_checkpoint_and_the_rows_give_the_same_state_as_all_entries(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_state, "ENTRIES_PER_CHECKPOINT", 20)
    monkeypatch.setattr(roster, "MAX_ABSENT", 3)
    rng = random.Random(seed)
    disk = Disk()
    coordinator, effects = started(RULES, load_row=disk.rows.get)
    serial = 0
    for num_entries in sorted(rng.sample(range(200), 10)):
        while True:
            for _ in range(EVENTS_PER_WRITE):
                serial += 1
                effects += random_event(coordinator, rng, serial)
                effects += coordinator.commit(float(serial))
            disk.store(effects)
            effects = []
            if len(disk.entries) >= num_entries:
                break
        expected = decided_by_the_log(coordinator.state)
        assert decided_by_the_log(disk.restart(RULES, 0.0).state) == expected
        assert decided_by_the_log(without_checkpoints(disk)) == expected

    for number in (21, 42, 63):
        assert isinstance(disk.entries[number - 1], log.Checkpoint)
