"""Tests that the benchmarks run. No test here judges a speed."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench import settings
from tests.bench.measure import EXIT_LEFT_OUT
from tests.bench.report import record
from tests.support.command_line import REPOSITORY

# The quick modes of the others take many minutes, and `make report` runs them in full.
QUICK_BENCHMARKS = (
    "ages",
    "capacity",
    "experts",
    "federated",
    "floods",
    "flower",
    "host_round",
    "invite",
    "leakage",
    "own_loops",
    "real_size",
    "results",
    "round",
    "shares",
)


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


def test_recording_a_part_keeps_the_other_parts(tmp_path: Path) -> None:
    record("size.cpu", {"note": "about an earlier measurement", "figures": {}}, tmp_path)
    for part, commit, value in (("cpu", "a", 1), ("run", "b", 2), ("cpu", "c", 3)):
        record(f"size.{part}", {"commit": commit, "figures": {"both": {part: value}}}, tmp_path)
    assert json.loads((tmp_path / "size.json").read_text()) == {
        "parts": {"cpu": {"commit": "c"}, "run": {"commit": "b"}},
        "figures": {"both": {"cpu": 3, "run": 2}},
    }


def test_changed_new_and_removed_defaults_are_named() -> None:
    present = settings.defaults_of("adapter")
    assert settings.changes_since({"adapter": present}) == []
    recorded = present | {"lora.rank": 3, "outer.gone": 1}
    del recorded["inner.replay"]
    assert settings.changes_since({"adapter": recorded}) == [
        "`inner.replay` from unset to True",
        f"`lora.rank` from 3 to {present['lora.rank']}",
        "`outer.gone` from 1 to unset",
    ]
