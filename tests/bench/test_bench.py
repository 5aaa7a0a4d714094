"""Tests that the benchmarks run. No test here judges a speed."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.bench.measure import EXIT_LEFT_OUT
from tests.support.command_line import REPOSITORY

# The quick modes of the others take many minutes, and `make report` runs them in full.
QUICK_BENCHMARKS = ("ages", "experts", "flower", "leakage", "real_size", "round", "splits")


@pytest.mark.trial
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", QUICK_BENCHMARKS)
def test_a_benchmark_runs_in_quick_mode(name: str) -> None:
    command = [sys.executable, "-m", f"tests.bench.{name}", "--quick", "--json"]
    process = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    assert process.returncode in (0, EXIT_LEFT_OUT), process.stderr[-2000:]
    result = json.loads(process.stdout.splitlines()[-1])
    if "left_out" in result:
        pytest.skip(result["left_out"])
