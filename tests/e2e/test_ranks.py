"""Tests peers of several ranks, with real processes and gloo on the CPU."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.bench import machines_sharding
from tests.e2e.processes import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DEADLINE_S = 240.0  # several processes import transformers at once


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path) as cluster:
        yield cluster


def test_a_sharded_model_gives_and_takes_the_values_of_a_whole_one(cluster: LocalCluster) -> None:
    script = Path(__file__).parent / "sharded_transfers.py"
    cluster.script(script, "ranks", str(cluster.root / "store")).start().wait_for_success(
        DEADLINE_S
    )


@pytest.mark.trial
def test_a_loop_with_fsdp2_and_a_plain_one_end_with_equal_weights(tmp_path: Path) -> None:
    results = machines_sharding.train_beside_plain_peer(tmp_path, "fsdp", num_steps=40)
    assert machines_sharding.have_equal_weights(results)
    for result in results:
        assert result["loss"] < 0.8 * result["initial_loss"]
        assert result["num_evaluations"] > 0
