"""Pulls a finished run from the folders that its host and its peer have left."""

import asyncio
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from decentra.errors import ConfigError
from decentra.ids import compute_digest
from decentra.protocol.auth.invite import parse_invite
from decentra.protocol.requests import GetBlob
from decentra.runs.exporting.final_model import save_final_model
from decentra.runs.reading.sources import open_source
from decentra.runs.run_dir import RunDir
from decentra.storage.files import Folder
from decentra.storage.replica_state import STATE_FILE, ReplicaState, read_replica_state
from tests.support.in_process import decentra
from tests.support.processes import LocalCluster

pytestmark = [pytest.mark.trial, pytest.mark.timeout(400)]

NUM_ROUNDS = 12  # enough for a mean over two rounds


@dataclass(frozen=True)
class FinishedRun:
    """The folders of a run whose host has ended, and what a pull from that host printed."""

    cluster: LocalCluster
    run_folder: Path
    state_dir: Path
    joined: dict[str, Any]
    pulled: dict[str, Any]


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FinishedRun]:
    root = tmp_path_factory.mktemp("finished")
    with LocalCluster(root) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(root / "state"))  # the peer's cache of the model's files
        constant_rate = 'sft.lr_scheduler_type="constant"'  # so that `pull` averages
        run = cluster.init(f"stop.rounds={NUM_ROUNDS}", "rounds.inner_steps=1", constant_rate)
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        joined = cluster.peer("join", invite, "anna").start().wait_for_success(200)
        pulled = cluster.run("pull", invite, root / "from-host")
        host.interrupt()
        yield FinishedRun(cluster, run.root, Path(joined["state_dir"]), joined, pulled)


def weights_in(folder: Path | str) -> bytes:
    return (Path(folder) / "model.safetensors").read_bytes()


def copy_of_run(finished: FinishedRun, root: Path) -> tuple[Path, ReplicaState]:
    run_folder = shutil.copytree(finished.run_folder, root / "run")
    state = read_replica_state(Folder(run_folder / "host"))
    assert state is not None
    return run_folder, state


def test_both_folders_give_the_model_that_the_host_gave(
    finished: FinishedRun, tmp_path: Path
) -> None:
    assert finished.pulled["num_averaged"] > 1
    for source in (finished.run_folder, finished.state_dir):
        pulled = finished.cluster.run("pull", source, tmp_path / source.name)
        assert pulled["weights"] == finished.pulled["weights"]
        assert weights_in(pulled["dir"]) == weights_in(finished.pulled["dir"])


def test_a_killed_host_gives_the_updates_that_it_had_stored(
    finished: FinishedRun, tmp_path: Path
) -> None:
    run_folder, state = copy_of_run(finished, tmp_path)
    earlier_files = tuple(
        replace(files, checkpoints=files.checkpoints[:1], steps=()) for files in state.files
    )
    earlier_state = replace(state, files=earlier_files).to_bytes()
    Folder(run_folder / "host").replace(STATE_FILE, earlier_state)

    result = decentra("pull", str(run_folder), str(tmp_path / "model"), "--json")
    assert result.json["weights"] == finished.pulled["weights"]

    dense = next(files for files in state.files if files.fragment.startswith("dense"))
    (run_folder / "host" / "blobs" / dense.steps[-1].update).unlink()
    result = decentra("pull", str(run_folder), str(tmp_path / "model"), "--json")
    assert result.json["num_rounds"] == finished.pulled["num_rounds"] - 1
    assert "is missing the newest updates" in result.err


def test_damaged_weights_are_refused(finished: FinishedRun, tmp_path: Path) -> None:
    run_folder, _ = copy_of_run(finished, tmp_path)
    for path in (run_folder / "host" / "blobs").iterdir():
        path.write_bytes(path.read_bytes()[::-1])

    result = decentra("pull", str(run_folder), str(tmp_path / "model"))
    assert "do not match the log" in result.error_line()
    assert not (tmp_path / "model").exists()


def test_join_leaves_the_model_that_pull_gives(finished: FinishedRun) -> None:
    assert weights_in(finished.joined["model"]) == weights_in(finished.pulled["dir"])


def test_a_peer_does_not_download_the_weights_that_it_has(
    finished: FinishedRun, tmp_path: Path
) -> None:
    run_folder, _ = copy_of_run(finished, tmp_path)
    host = finished.cluster.host(RunDir(run_folder), name="later-host").start()
    invite = parse_invite(finished.cluster.invite_of(host))

    async def fetch_after_the_host_has_ended() -> None:
        async with open_source(invite, local_folder=finished.state_dir) as reader:
            host.interrupt()
            for fragment, digest in finished.pulled["weights"].items():
                weights = await reader.fetch(GetBlob(digest, fragment), max_bytes=1 << 30)
                assert compute_digest(weights) == digest

    asyncio.run(fetch_after_the_host_has_ended())


def test_without_a_host_a_peer_saves_its_own_weights_but_not_over_changed_files(
    finished: FinishedRun, tmp_path: Path
) -> None:
    run = RunDir(finished.run_folder)
    without_model = shutil.ignore_patterns("model-*")
    state_dir = shutil.copytree(finished.state_dir, tmp_path / "anna", ignore=without_model)

    saved = asyncio.run(save_final_model(run.invite(), run.manifest(), state_dir))
    assert weights_in(saved["dir"]) == weights_in(finished.pulled["dir"])

    (Path(saved["dir"]) / "model.safetensors").write_bytes(b"mine")
    with pytest.raises(ConfigError, match="would be overwritten"):
        asyncio.run(save_final_model(run.invite(), run.manifest(), state_dir))
    assert weights_in(saved["dir"]) == b"mine"
