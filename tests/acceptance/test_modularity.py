"""Runs the experiments of `make acceptance` for a few steps, so that their code does not rot."""

from __future__ import annotations

import pytest

from tests.acceptance import adaptive, modularity
from tests.acceptance.harness import run_experiments

# The claims about exactness hold however little the models were trained.
EXACTNESS_CLAIMS = ("copy:", "twice as many copies:")


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_all_experiments_run_and_upcycling_is_exact() -> None:
    experiments = {**modularity.EXPERIMENTS, **adaptive.EXPERIMENTS}
    results = run_experiments(experiments, seeds=[1], num_steps=4, num_windows=2)
    exactness = [result for result in results if result.relation.startswith(EXACTNESS_CLAIMS)]
    assert len(exactness) == 2
    assert [result for result in exactness if not result.holds] == []
