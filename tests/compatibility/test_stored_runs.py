"""The examples that each release stored give the same results today, and their runs continue."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from decentra import Router
from decentra.config import manifest_from_bytes
from decentra.config.formats import CURRENT_FORMAT, SUPPORTED_FORMATS
from decentra.config.stages import decode_stage
from decentra.errors import ExitCode
from decentra.protocol import log, serialization
from decentra.protocol.auth.credentials import get_token, sign_token
from decentra.protocol.auth.invite import parse_invite
from decentra.runs.run_dir import RunDir
from tests.compatibility.releases import (
    HERE,
    LOOP_SCRIPT,
    RELEASES,
    ask_host,
    digest_of_model,
    open_example,
)
from tests.support.in_process import decentra
from tests.support.owners import contents_of, run_command
from tests.support.processes import Command, LocalCluster, final_weights, read_log

RUNS = ("loop", "adapter", "pretraining")
MAY_DIFFER = {
    *("needs", "who_learns_what"),  # tables of sentences
    *("bootstrap", "services", "addresses", "term", "position", "clock_offset_s"),  # of the process
    *("memory_bytes", "disk_bytes", "optimizer_disk_bytes"),  # estimates for this release's trainer
    "host_cpu_s_per_round",  # an estimate for this release's host
}

each_format = pytest.mark.parametrize("run_format", RELEASES)


@pytest.fixture(autouse=True)
def _in_the_example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def differences(old: Any, new: Any, path: str) -> Iterator[str]:
    """Yields each value of `old` that `new` lacks or has changed. Sentences may be reworded."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old.keys() - MAY_DIFFER:
            yield from differences(old[key], new.get(key, "<missing>"), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, (old_item, new_item) in enumerate(zip(old, new, strict=True)):
            yield from differences(old_item, new_item, f"{path}[{index}]")
    elif old != new and not (isinstance(old, str) and " " in old and isinstance(new, str)):
        yield f"{path}: {old!r:.200} became {new!r:.200}"


def pull_all(reported: dict[str, Any], folder: Path) -> dict[str, str]:
    pulled = {}
    for index, arguments in enumerate(reported["pulled"]):
        source, *options = arguments.split()
        run_command("pull", source, folder / str(index), *options)
        pulled[arguments] = digest_of_model(folder / str(index))
    return pulled


def test_every_earlier_format_has_examples() -> None:
    assert {*RELEASES, CURRENT_FORMAT} == set(SUPPORTED_FORMATS)


@pytest.mark.parametrize("name", RUNS)
@each_format
def test_a_stored_run_gives_the_same_models(run_format: int, name: str, tmp_path: Path) -> None:
    reported = open_example(run_format, name, tmp_path)
    stored = [contents_of(tmp_path / folder) for folder in ("run", "anna")]
    assert pull_all(reported, tmp_path / "pulled") == reported["pulled"]
    assert [contents_of(tmp_path / folder) for folder in ("run", "anna")] == stored


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
@each_format
def test_a_stored_run_is_described_as_before(run_format: int, name: str, tmp_path: Path) -> None:
    reported = open_example(run_format, name, tmp_path)
    with LocalCluster(tmp_path) as cluster:
        printed = ask_host(cluster)
    expected = {command: reported[command] for command in printed}
    if run_format == 13 and printed["show"]["stage"] > 1:  # its release described the first stage
        of_stage = ("planned_", "stop", "sft")
        shown = expected["show"].items()
        expected["show"] = {key: value for key, value in shown if not key.startswith(of_stage)}
    assert sorted(differences(expected, printed, "")) == []


@each_format
def test_a_stored_invite_is_parsed_and_signed_as_before(run_format: int, tmp_path: Path) -> None:
    text = open_example(run_format, "loop", tmp_path)["invite"]
    invite = parse_invite(text)
    assert invite.encode() == text
    run_key = RunDir(tmp_path / "run").run_key()
    assert sign_token(run_key, invite.run_id, get_token(invite)) == invite.token


def test_a_stored_stage_and_its_dataset_keep_their_bytes_and_id(tmp_path: Path) -> None:
    open_example(13, "pretraining", tmp_path)
    run = RunDir(tmp_path / "run")
    (staged,) = [each.entry for each in read_log(run) if isinstance(each.entry, log.Staged)]
    assert decode_stage(staged.plan).encode() == staged.plan
    assert run.manifest().dataset.id == "1212743d252bb07b"  # as 0c571db1 computes it


@each_format
def test_a_stored_library_routes_as_before(run_format: int, tmp_path: Path) -> None:
    reported = open_example(run_format, "library", tmp_path)
    (index,) = (tmp_path / "library").glob("*.json")
    index.write_text(index.read_text().replace(reported["root"], str(tmp_path)))
    router = Router(tmp_path / "library")
    for question, route in reported["routes"].items():
        assert router.choose(question) == route["adapter"]
    assert {route["adapter"] for route in reported["routes"].values()} == {"anna", "ben", None}


@each_format
def test_a_stored_run_is_a_template_for_a_new_one(run_format: int, tmp_path: Path) -> None:
    open_example(run_format, "adapter", tmp_path)
    run_command("pull", "run", "model")
    run_command("init", "new", "--from", "run/run.toml", "--model", "model")
    manifest = manifest_from_bytes(Path("new/manifest.json").read_bytes())
    assert (manifest.format, manifest.stop.rounds) == (CURRENT_FORMAT, 6)


def test_a_stage_is_refused_for_a_format_without_stages(tmp_path: Path) -> None:
    open_example(11, "pretraining", tmp_path)
    stored = contents_of(tmp_path / "run")
    result = decentra("stage", "run", "--lr", "0.001")
    result.refused(ExitCode.USAGE, "format 11", "no stages", "decentra resume")
    assert contents_of(tmp_path / "run") == stored


# ---------------------------------------------------------------- continuing


def continue_run(cluster: LocalCluster, name: str, host: Command, invite: str) -> list[Command]:
    """Trains with the peers' stored directories for some more rounds, and returns the peers."""
    if name == "loop":
        # Without recorded positions, as in format 11, a loop must declare its batches per step.
        declared = "1" if Path("anna/positions").exists() else "2"
        peers = [cluster.script(LOOP_SCRIPT, "anna", "train", invite, "anna", "anna", declared)]
    elif name == "adapter":
        cluster.run("resume", "run")
        peers = [cluster.peer("join", invite, n, "--data", f"{n}.jsonl") for n in ("anna", "ben")]
    else:
        peers = [cluster.peer("join", invite, n, "--dataset", "data") for n in ("anna", "ben")]
    for peer in peers:
        peer.start()
    if name == "pretraining":
        cluster.wait_for_rounds(host, 4)
        cluster.wait_for_deltas(invite, "anna", "ben")
        cluster.run("stop", "run")
    for peer in peers:
        peer.wait_for_success(100)
    return peers


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("name", RUNS)
@each_format
def test_a_stored_run_continues(run_format: int, name: str, tmp_path: Path) -> None:
    reported = open_example(run_format, name, tmp_path)
    run = RunDir(tmp_path / "run")
    num_stored_entries = read_log(run)[-1].number
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(run).start()
        # The stored invite, at the port of this host.
        invite = with_addresses_of(cluster.invite_of(host), reported["invite"])
        peers = continue_run(cluster, name, host, invite)
        status = cluster.status(invite)
        host.interrupt()

    assert status["num_rounds"] > reported["status"]["num_rounds"]
    assert status["is_over"]
    assert len(status["peers"]) == len(peers) + 1, "a peer was taken for a new one"
    for command in (host, *peers):
        assert not command.events("damaged-file") + command.events("log-lost"), command.tail()
    entries = read_log(run)
    for peer in peers if name != "loop" else ():
        assert peer.last_json()["weights"] == final_weights(entries)
    if name == "loop":
        assert run_command("pull", "run", "final")["coverage"] == {"anna": 1.0}

    earlier = {
        "pulled": {key: value for key, value in reported["pulled"].items() if key[-1].isdigit()}
    }
    assert pull_all(earlier, tmp_path / "pulled") == earlier["pulled"]
    schema = HERE / f"format-{max(run_format, 13)}/schemas/log.json"  # format 11 has no schemas
    frozen = jsonschema.Draft202012Validator(json.loads(schema.read_text()))
    for numbered in entries:
        if numbered.number > num_stored_entries:
            body = json.loads(serialization.to_bytes(numbered.entry))
            frozen.validate({numbered.entry.TAG: body})


def with_addresses_of(present: str, stored: str) -> str:
    addresses = parse_invite(present)
    invite = parse_invite(stored)
    return replace(invite, bootstrap=addresses.bootstrap, services=addresses.services).encode()
