"""The host keeps few checkpoints, and those that a spike, overfitting or a result needs."""

from collections.abc import Iterator
from itertools import pairwise

import pytest

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.protocol import results
from decentra.storage.retention import make_retention
from tests.sim.small_run import small_run


def histories(manifest: Manifest, num_rounds: int) -> Iterator[list[int]]:
    """Yields the kept rounds after each new checkpoint."""
    retention = make_retention(resolve(manifest))
    kept: list[int] = []
    for number in range(num_rounds):
        if retention.needs_checkpoint(number):
            kept = retention.rounds_to_keep([*kept, number])
            assert kept[-1] == number
            assert len(kept) <= retention.max_checkpoints()
            yield kept


def test_a_large_run_can_go_back_by_a_multiple_of_a_spikes_age() -> None:
    """The last 64 rounds need no checkpoint."""
    manifest = small_run(model={"size": {"trainable_dense": 10**9}}).manifest
    for kept in histories(manifest, 3000):
        ages = [kept[-1] - number for number in (0, *kept)]
        assert all(older <= 10 * max(64, newer) for older, newer in pairwise(ages)), kept


def test_an_adapter_keeps_a_round_near_any_early_one() -> None:
    *_, kept = histories(small_run().manifest, 1000)
    for best in range(1, 200):
        assert min(abs(best - number) for number in kept) <= 8 + best / 4, kept


@pytest.mark.parametrize("epochs", [1, 5, 30])
def test_a_sync_run_keeps_every_round_that_can_become_its_result(epochs: int) -> None:
    manifest = small_run(mode="sync", stop={"epochs": epochs, "rounds": 80}).manifest
    *_, kept = histories(manifest, 160)
    candidates = {
        number
        for number in range(81, 160)
        if results.is_validated(resolve(manifest).slices, number)
    }
    assert candidates <= set(kept)
    assert candidates <= set(make_retention(resolve(manifest)).rounds_to_keep([*kept, 159]))
