"""Tests that the benchmarks run. No test here judges a speed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.measure import EXIT_LEFT_OUT
from tests.bench.report import BENCHMARKS, record
from tests.documents.generate import describe_difference, describe_speedup, read_measurements
from tests.support import run_defaults
from tests.support.command_line import REPOSITORY

# The quick modes of the others take many minutes.
QUICK_BENCHMARKS = (
    "ages",
    "aggregation",
    "capacity",
    "experts",
    "federated",
    "floods",
    "flower",
    "invite",
    "leakage",
    "links",
    "own_files",
    "pace",
    "results",
    "round",
    "step",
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


def test_recording_a_part_replaces_its_figures_and_keeps_other_parts(tmp_path: Path) -> None:
    record("size.cpu", {"commit": "a", "figures": {"cpu": {"time": 1, "dropped": 1}}}, tmp_path)
    record("size.run", {"commit": "b", "figures": {"run": {"time": 2}}}, tmp_path)
    record("size.cpu", {"commit": "c", "figures": {"cpu": {"time": 3}}}, tmp_path)
    assert json.loads((tmp_path / "size.json").read_text()) == {
        "parts": {"cpu": {"commit": "c"}, "run": {"commit": "b"}},
        "figures": {"cpu": {"time": 3}, "run": {"time": 2}},
    }


def test_the_stored_results_are_those_that_the_report_measures() -> None:
    assert read_measurements().keys() == BENCHMARKS.keys()


@pytest.mark.parametrize(
    ("value", "text"),
    [(2.1, "5.0 % higher than"), (1.9, "5.0 % lower than"), (2.0001, "the same as")],
)
def test_a_comparison_is_worded_by_its_sign(value: float, text: str) -> None:
    assert describe_difference(value, baseline=2.0) == text


def test_a_speedup_at_the_cap_is_worded_as_a_lower_bound() -> None:
    links = {"num_steps": 1000, "one_machine_loss_by_steps": {"8000": 1.5, "16000": 1.4}}
    assert describe_speedup(12.34, links) == "12.3"
    assert describe_speedup(16.0, links) == "16 or more"


def test_changed_new_and_removed_defaults_are_named() -> None:
    present = run_defaults.defaults_of("adapter")
    assert run_defaults.changes_since({"adapter": present}) == []
    recorded = present | {"lora.rank": 3, "outer.gone": 1}
    del recorded["inner.replay"]
    assert run_defaults.changes_since({"adapter": recorded}) == [
        "`inner.replay` from unset to True",
        f"`lora.rank` from 3 to {present['lora.rank']}",
        "`outer.gone` from 1 to unset",
    ]
