"""The doctor's local checks against real faults: a taken port, a key others can read, a tampered
daemon, a folder that refuses writes.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decentra.auth.keys import Keypair, save_key
from decentra.doctor import machine
from decentra.doctor.finding import Finding, Level, as_json, exit_code
from decentra.doctor.network import MAX_CLOCK_SKEW_S, check_clock
from decentra.errors import ExitCode

torch.set_num_threads(1)

ROOT = Path(__file__).parents[3]


def only(findings: list[Finding]) -> Finding:
    assert len(findings) == 1, findings
    return findings[0]


def test_taken_port_is_named_with_its_owner_and_a_free_one_is_fine() -> None:
    with socket.socket() as taken, socket.socket() as other:
        for one in (taken, other):
            one.bind(("127.0.0.1", 0))
        taken.listen()
        port, free = taken.getsockname()[1], other.getsockname()[1]
        other.close()
        bad, good = machine.check_ports((port, free), "127.0.0.1")
    assert bad.level is Level.FAIL
    assert bad.check == f"port {port}"
    assert str(os.getpid()) in bad.found
    assert "--bootstrap-port" in bad.fix
    assert good == Finding(f"port {free}", Level.OK, "free")


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o602])
def test_key_that_others_can_read_is_found_and_the_fix_fixes_it(mode: int, tmp_path: Path) -> None:
    key = tmp_path / "identity.key"
    save_key(key, Keypair.generate())
    assert only(machine.check_keys(tmp_path)).level is Level.OK
    key.chmod(mode)
    finding = only(machine.check_keys(tmp_path))
    assert finding.level is Level.FAIL
    assert f"{mode:04o}" in finding.found
    assert finding.fix == f"chmod 600 {key}"
    subprocess.run(finding.fix.split(), check=True)
    assert only(machine.check_keys(tmp_path)).level is Level.OK


def test_a_state_directory_to_come_is_no_fault_and_is_not_made(tmp_path: Path) -> None:
    state = tmp_path / "a" / "b"
    assert only(machine.check_keys(state)).level is Level.OK
    assert [f.level for f in machine.check_disk(state)] == [Level.OK]
    assert list(tmp_path.iterdir()) == []


def test_what_runs_keep_on_this_disk_is_said_largest_first(tmp_path: Path) -> None:
    for run, num_bytes in (("0a1b", 10 << 20), ("ff00", 300 << 20)):
        (tmp_path / run / "peer").mkdir(parents=True)
        with open(tmp_path / run / "peer" / "blob", "wb") as file:
            file.truncate(num_bytes)
    [state] = [f for f in machine.check_disk(tmp_path) if f.check == "state"]
    assert state.found.startswith(f"0.3 GiB in {tmp_path}: ff00 0.3 GiB, 0a1b 0.0 GiB")


def test_disk_that_takes_no_file_fails() -> None:
    finding = only(machine.check_disk(Path("/proc/self/nothing")))
    assert finding.level is Level.FAIL
    assert "--dir" in finding.fix


def test_memory_is_judged_by_the_model() -> None:
    assert only(machine.check_memory(1_000_000, 2_000_000)).level is Level.OK
    assert only(machine.check_memory(1_000_000, 10**15)).level is Level.WARN, (
        "enough for one expert, not for the usual number"
    )
    huge = only(machine.check_memory(10**15, 10**15))
    assert huge.level is Level.FAIL
    assert "at least" in huge.found


@given(st.floats(-1e6, 1e6))
def test_clock_is_fine_exactly_within_the_tolerance_of_the_dht(offset_s: float) -> None:
    assert (check_clock(offset_s).level is Level.OK) is (abs(offset_s) <= MAX_CLOCK_SKEW_S)


findings_of = st.lists(
    st.builds(Finding, st.just("c"), st.sampled_from(Level), st.just("f"), st.just("x")), max_size=6
)


@given(findings_of)
def test_exit_code_says_the_worst(findings: list[Finding]) -> None:
    levels = {f.level for f in findings}
    expected = (
        ExitCode.UNREACHABLE
        if Level.UNREACHABLE in levels
        else ExitCode.FAILED
        if Level.FAIL in levels
        else ExitCode.OK
    )
    assert exit_code(findings) is expected
    report = as_json(findings)
    assert report["ok"] is (expected is ExitCode.OK)
    assert len(report["checks"]) == len(findings)


def test_doctor_starts_without_torch_hivemind_and_grpc() -> None:
    """It has to be able to say that they are missing."""
    code = "import sys, decentra.cli.doctor, decentra.doctor.examine; print(sorted({'torch', 'hivemind', 'grpc'} & set(sys.modules)))"
    out = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
        cwd=ROOT,
    )
    assert out.stdout.strip() == "[]"
