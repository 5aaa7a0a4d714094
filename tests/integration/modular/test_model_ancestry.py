"""`decentra show MODEL`: the ancestry survives every tool, and the printed commands work."""

import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
from huggingface_hub import constants

from decentra.hub.files import ANCESTRY_FILE, README_FILE, WEIGHTS_FILE, save_tensors
from decentra.models.ancestry.folders import read_parents, write_ancestry
from decentra.models.ancestry.record import Version
from decentra.models.hf.card import ModelCard, TrainingRecord, write_card
from decentra.runs.run_dir import RunDir
from tests.compatibility.releases import open_example
from tests.integration.cli.bad_input import INTEGRITY, USAGE
from tests.support.chats import chat, write_jsonl
from tests.support.hub import COMMIT, NAME, serve_model
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.owners import run_command, save_adapter
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def trained_by(name: str) -> Path:
    """Writes a random adapter for the folder "base", with the record of `decentra train`."""
    base = Path("base").absolute()
    folder = save_adapter(Path(name), base if base.exists() else pretrained(base))
    version = Version(origin="train", name=name, contributors=(name,), is_complete=True)
    write_ancestry(folder, read_parents([], base), version)
    return folder


def column(report: dict[str, Any], key: str) -> list[Any]:
    return [version[key] for version in report["versions"]]


def run_printed(command: str) -> None:
    program, *arguments = shlex.split(command)
    assert program == "decentra"
    run_command(*arguments)


@pytest.mark.slow
def test_a_merge_is_repeated_without_one_of_its_parents() -> None:
    run_command("model", "merge", "it's all", *map(trained_by, ["anna", "ben", "carl"]))
    shutil.rmtree("anna")
    Path("ben").rename("ben's $copy")
    report = run_command("show", "it's all", "--without", "anna")
    assert column(report, "parents") == [[], [0], [0], [0], [1, 2, 3]]
    assert (report["without"]["affected"], report["withdrawal"]["is_exact"]) == ([1, 4], True)

    (command,) = report["without"]["commands"]
    run_printed(command)
    merged = run_command("show", shlex.split(command)[3])
    assert column(merged, "contributors") == [[], ["ben"], ["carl"], []]
    decentra("show", "it's all", "--without", "ana").refused(USAGE, "Did you mean 'anna'")


@pytest.mark.slow
def test_an_adapter_records_its_contributor_and_how_its_rows_were_cut() -> None:
    data = write_jsonl(Path("rows.jsonl"), [chat("hive?", "lazy dog")])
    options = ["--epochs=1", "--set=inner.replay=false", "--sft=truncation_mode=keep_end"]
    base = pretrained(Path("base"))
    options += ["--sft=max_length=64", "--name=anna"]
    run_command("train", "v1", "--model", base, "--data", data, *options)
    report = run_command("show", "v1")
    assert (column(report, "max_length"), report["contributors"]) == ([None, 64], ["anna"])
    assert run_command("eval", "v1", "--data", data, "--examples=0")["num_rows"] == 1


def test_each_tool_passes_the_ancestry_on(tmp_path: Path) -> None:
    refusal = decentra("init", "run", "--model", trained_by("anna"), "--full").refused(USAGE)
    run_printed(refusal.rpartition("instead: ")[2])
    run_command("model", "slice", "anna-merged", "sliced", "--layers", "1")
    run_command("model", "upcycle", "sliced", "moe", "--experts", "4")
    report = run_command("show", "moe", "--without", "anna")
    assert column(report, "origin") == ["base", "train", "merge", "slice", "upcycle"]
    assert report["without"]["newest_unaffected"] == [0]
    assert str(tmp_path) not in Path("moe", ANCESTRY_FILE).read_text()


@pytest.mark.slow
def test_changed_weights_are_not_described_by_the_old_record() -> None:
    run_command("model", "merge", "both", trained_by("anna"), trained_by("ben"), "--whole")
    assert not run_command("show", "both")["is_modified"]
    tensors = safetensors.torch.load_file(Path("both", WEIGHTS_FILE))
    save_tensors(Path("both", WEIGHTS_FILE), {name: 2 * each for name, each in tensors.items()})
    assert "CHANGED" in decentra("show", "both").out
    run_command("model", "slice", "both", "sliced", "--layers", "1")
    assert column(run_command("show", "sliced"), "origin")[-3:] == ["merge", "edit", "slice"]

    shutil.copyfile(Path("both", WEIGHTS_FILE), Path("base", WEIGHTS_FILE))
    assert run_command("show", "anna")["is_modified"], "its base model is another one now"
    Path("both", ANCESTRY_FILE).write_text("{")
    decentra("init", "run", "--model", "both").refused(INTEGRITY, "unknown ancestry")


def test_the_card_of_an_earlier_release_is_read_but_its_names_are_not_published() -> None:
    old = save_adapter(Path("old"), pretrained(Path("base").absolute()))
    table = [("peer", "after"), ("mkeller", "1.0"), ("lab_b", "2.0")]
    write_card(old, ModelCard("first", training=TrainingRecord(80, table)))
    report = run_command("show", old)
    assert (report["round"], report["contributors"]) == (80, ["lab_b", "mkeller"])
    decentra("show", old, "--without", "carl").refused(USAGE, "may still contain")

    run_command("model", "merge", "new", old, trained_by("carl"))
    assert "mkeller" not in Path("new", ANCESTRY_FILE).read_text()
    assert run_command("show", "new", "--without", "mkeller")["without"]["affected"] == [1, 3]
    assert run_command("show", "new", "--without", "carl")["without"]["unknown"] == [1]


@pytest.mark.slow
def test_the_ancestry_of_a_hub_model_is_checked_without_its_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_command("model", "merge", "published", trained_by("anna"), "--whole")
    with serve_model(tmp_path / "published") as hub:
        template = hub.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "ENDPOINT", hub.endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        report = run_command("show", NAME)
        assert column(report, "origin") == ["base", "train", "merge"]
        assert hub.sent_bytes == 0
        data = write_jsonl(Path("rows.jsonl"), [chat("hive?", "lazy dog")])
        run_command("train", "ben", "--model", NAME, "--data", data, "--epochs=1", "--name=ben")
        commands = run_command("show", "ben", "--without", "anna")["without"]["commands"]
    assert "--model ./base" in commands[0]
    assert column(run_command("show", "ben"), "hub") == [None, None, f"{NAME}@{COMMIT}", None]


@pytest.mark.parametrize("run_format", [11, 13])
def test_a_run_of_an_earlier_release_has_unknown_parents(run_format: int, tmp_path: Path) -> None:
    open_example(run_format, "adapter", tmp_path)
    run = run_command("pull", "run", "model")["run"]
    report = run_command("show", "model")
    assert (report["run"], report["is_complete"], report["is_modified"]) == (run, False, False)
    assert len(report["contributors"]) == 2
    card = Path("model", README_FILE).read_text()
    assert all(f"| {name} |" in card for name in report["contributors"])


@pytest.mark.slow
def test_a_model_from_scratch_is_retrained_from_its_configuration(tmp_path: Path) -> None:
    open_example(13, "pretraining", tmp_path)
    run_command("pull", "run", "model")
    name, _ = run_command("show", "model")["contributors"]
    plan = run_command("show", "model", "--without", name)["without"]
    assert plan["newest_unaffected"] == []
    run_printed(plan["commands"][0])


def test_init_and_show_say_how_far_a_peer_can_be_removed() -> None:
    model = save_mixture(Path("moe"))
    assert "'init --no-shared' allows" in decentra("init", "shared", "--model", model).out
    owned = run_command("init", "owned", "--model", model, "--no-shared")["withdrawal"]
    assert owned == run_command("show", "owned")["withdrawal"]
    assert not owned["is_exact"]
    assert "'pull --without' resets" in owned["summary"]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_peer_gets_the_ancestors_that_only_the_organiser_had(tmp_path: Path) -> None:
    run_command("model", "merge", "v1", trained_by("anna"), "--whole")
    budget = ("--rounds", "2", "--epochs", "1", "--set", "inner.replay=false")
    run_command("init", "run", "--model", "v1", "--peers", "2", *budget)
    shutil.rmtree("v1")
    data = write_jsonl(Path("rows.jsonl"), [chat(f"hive {n}?", "lazy dog") for n in range(16)])
    with LocalCluster(tmp_path / "cluster") as cluster:
        invite = cluster.invite_of(cluster.host(RunDir(tmp_path / "run")).start())
        options = ("--data", str(data.absolute()))
        peers = [cluster.peer("join", invite, name, *options).start() for name in ("ben", "carl")]
        for peer in peers:
            peer.wait_for_success(200)
        run_command("pull", invite, "v2")
        run_command("pull", invite, "v2-merged", "--merge")
        run_command("pull", invite, "v2-initial", "--round", "0")

    (saved,) = (tmp_path / "cluster").glob("**/ben/model-*")
    for folder in (saved, "v2", "v2-merged"):
        report = run_command("show", folder)
        assert column(report, "contributors") == [[], ["anna"], [], ["ben", "carl"]]
        assert report["is_complete"]
    assert run_command("show", "v2-initial")["contributors"] == []
    assert column(run_command("show", "v2/base"), "origin") == ["base", "train", "merge"]

    init, host, _ = run_command("show", "v2", "--without", "carl")["without"]["commands"]
    assert "--model ./v2/base" in init
    assert host.endswith("--invite ben")
    run_printed(init)
