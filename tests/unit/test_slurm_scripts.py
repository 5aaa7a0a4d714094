"""Runs the Slurm scripts with stand-ins for Slurm, torchrun and decentra."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.cli_lines import find_problem
from tests.support.command_line import REPOSITORY

SCRIPTS = {"one-peer.sbatch": ["--data", "my rows"], "swarm.sbatch": ["my rows"]}
INVITES = ["decentra1_" + letter * 50 for letter in "ab"]
STAND_INS = {
    "scontrol": 'echo "$*" >> scontrol.log; echo "JobState=$JOB_STATE"',
    "srun": 'while [[ $1 == -* ]]; do shift; done; export TASK=$$ SLURM_PROCID=1; exec "$@"',
    # Like the real one, it fails after a signal, whatever the ranks' exit codes.
    "torchrun": 'until [ "$1" = --no-python ]; do shift; done; shift; trap "exit 1" TERM; "$@"',
    "decentra": """
        printf '%q ' decentra "$@" > command; cp "$2" used-invite
        [[ $END == signal ]] || exit "$END"
        trap 'exit 10' TERM; kill -TERM "$TASK"; sleep 0.2
    """,
}


def submit(script: str, folder: Path, end: str, state: str = "RUNNING") -> tuple[int, bool]:
    """Returns the job's exit code, and whether it has requeued itself."""
    for name, text in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (folder / name).chmod(0o755)
    (folder / "scontrol.log").touch()
    (folder / "invites").write_text("".join(f"for a lab:\n{invite}\n" for invite in INVITES))
    variables = {"SLURM_JOB_NODELIST": "a", "SLURM_JOB_NUM_NODES": "1", "SLURM_JOB_ID": "7"}
    variables |= {"PATH": f"{folder}:{os.defpath}", "HOME": str(folder)}
    command = ["bash", REPOSITORY / "deploy" / script, "invites", *SCRIPTS[script], "--up=5mbit"]
    job = subprocess.run(command, cwd=folder, env=variables | {"END": end, "JOB_STATE": state})
    return job.returncode, "requeue 7" in (folder / "scontrol.log").read_text()


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize(
    ("end", "state", "expected"),
    [
        ("0", "RUNNING", (0, False)),
        ("2", "RUNNING", (2, False)),
        ("signal", "RUNNING", (10, True)),
        ("signal", "COMPLETING", (10, False)),
    ],
    ids=["finished", "failed", "time limit", "cancelled"],
)
def test_only_a_preempted_job_is_requeued(
    script: str, end: str, state: str, expected: tuple[int, bool], tmp_path: Path
) -> None:
    assert submit(script, tmp_path, end, state) == expected
    command = (tmp_path / "command").read_text()
    assert find_problem(command) is None
    assert r"--data my\ rows --up=5mbit" in command


def test_each_task_gets_its_own_named_invite(tmp_path: Path) -> None:
    submit("swarm.sbatch", tmp_path, "0")
    assert (tmp_path / "used-invite").read_text().strip() == INVITES[1]
    assert (tmp_path / "decentra-state/peer-1.invite").stat().st_mode & 0o077 == 0


def test_a_killed_task_does_not_keep_the_others_from_returning(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setitem(STAND_INS, "srun", f"({STAND_INS['srun']}); exit 137")
    assert submit("swarm.sbatch", tmp_path, "10") == (137, True)
