"""How a run recovers when no present peer has its newest weights."""

from __future__ import annotations

import pytest

from decentra.ids import Digest
from decentra.protocol import log
from decentra.protocol.effects import Write
from decentra.protocol.messages import Counters, Goodbye, Heartbeat, MissingWeights, Role
from tests.digests import fake_digest
from tests.unit.protocol.coordinating import (
    ANNA,
    BEN,
    DENSE,
    HOST,
    INITIAL_WEIGHTS,
    greet,
    manifest,
    merge,
    started,
)

HOSTS_WEIGHTS = Digest("a" * 64)
ANNAS_WEIGHTS = Digest("b" * 64)
BENS_WEIGHTS = Digest("c" * 64)


def has_only(entry: int, weights: Digest) -> tuple[MissingWeights, ...]:
    return (MissingWeights(DENSE, entry, weights),)


def test_lost_weights_are_given_up_for_the_newest_that_a_peer_has() -> None:
    coordinator, _ = started(manifest(rollback_timeout_s=60, lease_s=1000), ANNA, BEN)
    merge(coordinator, 1, ANNA)
    older = coordinator.fragment_states[DENSE]
    merge(coordinator, 2, ANNA)
    coordinator.handle(ANNA, Goodbye("done"), 0.0)
    heartbeat = Heartbeat(1, Counters(), missing_weights=has_only(older.entry, older.weights))
    coordinator.handle(BEN, heartbeat, 0.0)

    assert coordinator.tick(0.0, 1.0) == []
    assert coordinator.tick(0.0, 60.0) == []
    (write,) = coordinator.tick(0.0, 61.0)
    assert isinstance(write, Write)
    assert isinstance(write.entry, log.Rollback)
    assert write.entry.weights == ((DENSE, fake_digest(f"{INITIAL_WEIGHTS}+1")),)
    assert write.entry.keeps_progress


@pytest.mark.parametrize(
    ("hosts_entry", "annas_entry", "annas_weights", "expected"),
    [
        pytest.param(90, 500, ANNAS_WEIGHTS, HOSTS_WEIGHTS, id="host"),
        pytest.param(1, 500, ANNAS_WEIGHTS, ANNAS_WEIGHTS, id="peer"),
        pytest.param(1, 1, ANNAS_WEIGHTS, None, id="all far behind"),
        pytest.param(1, 500, "no digest", None, id="malformed"),
    ],
)
def test_weights_that_the_log_does_not_name_come_from_the_host_or_else_from_a_peer(
    hosts_entry: int, annas_entry: int, annas_weights: Digest, expected: Digest | None
) -> None:
    """Weights that are far behind are not taken. Only the organiser gives up that much training."""
    coordinator, _ = started(manifest(rollback_timeout_s=60, lease_s=1000), BEN, ANNA)
    for serial in range(1, 100):
        merge(coordinator, serial, ANNA)
    newest = coordinator.fragment_states[DENSE].weights

    coordinator.membership.host = HOST
    heartbeat = Heartbeat(1, Counters(), missing_weights=has_only(annas_entry, annas_weights))
    coordinator.handle(ANNA, heartbeat, 0.0)
    bens_weights = BENS_WEIGHTS if expected else annas_weights
    greet(coordinator, BEN, missing_weights=has_only(annas_entry - 1, bens_weights))
    greet(
        coordinator, HOST, role=Role.STORAGE, missing_weights=has_only(hosts_entry, HOSTS_WEIGHTS)
    )
    coordinator.tick(0.0, 1.0)
    coordinator.tick(0.0, 61.0)

    assert coordinator.fragment_states[DENSE].weights == (expected or newest)


def test_a_host_alone_waits_for_peers_with_newer_weights_until_the_run_is_stopped() -> None:
    coordinator, _ = started(manifest(lease_s=1e6), ANNA)
    initial = coordinator.fragment_states[DENSE]
    merge(coordinator, 1, ANNA)
    coordinator.handle(ANNA, Goodbye("good night"), 0.0)
    coordinator.membership.host = HOST
    greet(
        coordinator,
        HOST,
        role=Role.STORAGE,
        missing_weights=has_only(initial.entry, initial.weights),
    )

    morning = 36_000.0
    assert coordinator.tick(0.0, 1.0) == []
    assert coordinator.tick(0.0, morning) == []
    assert "newest weights" in coordinator.waits_for(morning)

    coordinator.command(log.Stopping("enough"), morning)
    assert coordinator.tick(0.0, morning + 1) == []
    coordinator.tick(0.0, morning + 60)
    coordinator.commit(morning + 60)
    assert coordinator.fragment_states[DENSE].weights == initial.weights
    assert not coordinator.is_over

    coordinator.handle(HOST, Heartbeat(coordinator.number, Counters()), morning + 60)
    coordinator.commit(morning + 60)
    assert coordinator.is_over
