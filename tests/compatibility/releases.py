"""Runs the `decentra` command of a released commit, and opens the examples that it stored."""

import io
import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from decentra.runs.run_dir import RunDir
from tests.support.command_line import REPOSITORY
from tests.support.plain_loop import weights_digest
from tests.support.processes import Command, LocalCluster

HERE = Path(__file__).parent
# The commit that released each format.
RELEASES = {11: "98c18f43", 13: "0c571db1", 14: "80b2d0c6", 15: "821ea0da"}
LOOP_SCRIPT = HERE / "loop.py"


def has_commit(commit: str) -> bool:
    """Returns whether this checkout has the commit. A shallow clone may not."""
    command = ["git", "-C", str(REPOSITORY), "cat-file", "-e", commit]
    return subprocess.run(command, capture_output=True).returncode == 0


def extract_package(commit: str, folder: Path) -> Path:
    """Writes a commit's `decentra` package into a folder, and returns the folder."""
    archive = subprocess.check_output(["git", "-C", REPOSITORY, "archive", commit, "decentra"])
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    return folder


class ReleaseCluster(LocalCluster):
    """A `LocalCluster` whose commands are those of a released commit."""

    def __init__(self, root: Path, commit: str, package_folder: Path) -> None:
        super().__init__(root)
        self._package_folder = extract_package(commit, package_folder)

    def command(self, name: str, *args: str) -> Command:
        command = super().command(name, *args)
        command.launcher = (sys.executable, "-P")
        command.is_current = False
        command.env["PYTHONPATH"] = str(self._package_folder)
        return command

    def run(self, *args: str | Path) -> dict[str, Any]:
        return self.command("command", *map(str, args), "--json").start().wait_for_success(180)


def ask_host(cluster: LocalCluster) -> dict[str, Any]:
    """Hosts the folder `run` for a moment, and returns what three commands print about it."""
    host = cluster.host(RunDir(Path("run")), name="asked-host").start()
    cluster.invite_of(host)
    cluster.wait_for(
        "the host's weights",
        lambda: cluster.run("status", "run")["peers"][0]["position"],
        deadline_s=180,
        poll_s=1,
    )
    printed = {command: cluster.run(command, "run") for command in ("show", "status", "history")}
    host.interrupt()
    return printed


def open_example(run_format: int, name: str, folder: Path) -> dict[str, Any]:
    """Unpacks a stored example, and returns what its release reported about it."""
    with tarfile.open(HERE / f"format-{run_format}" / f"{name}.tar.xz") as files:
        files.extractall(folder, filter="data")
    return json.loads((folder / "reported.json").read_text())


def digest_of_model(folder: Path) -> str:
    """Returns the digest of the weights in a pulled model or adapter."""
    (file,) = folder.glob("*model.safetensors")
    return weights_digest(load_file(file))
