"""Runs the commands of docs/public-run.md with a tiny model, while two guests attack the run."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from urllib.request import urlopen

import pytest

from decentra.data.domains import read_embedded_domain
from tests.support.altered import altered
from tests.support.command_line import REPOSITORY, loopback_options, repeat_option
from tests.support.hub_uploads import UploadHub, accept_uploads
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained
from tests.support.processes import TINY, Command, LocalCluster
from tests.support.public_data import serve_files, write_parquet

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DEADLINE_S = 300.0
ATTACKERS = ("mallory", "trudy")
SMALL = [setting for setting in TINY if not setting.startswith(("placement", "rounds"))]
SMALL += ["model.config.max_position_embeddings=2048", "rounds.min_interval_s=0"]
TASK = {
    "task": "local",
    "dataset_path": "json",
    "dataset_kwargs": {"data_files": {"test": "task.jsonl"}},
    "test_split": "test",
    "output_type": "loglikelihood_rolling",
    "doc_to_text": "",
    "doc_to_target": "text",
}


class Reader:
    """Follows the guide. Its changes keep the run small, and all connections on loopback."""

    def __init__(self, cluster: LocalCluster, hub: UploadHub, dataset_url: str) -> None:
        guide = (REPOSITORY / "docs/public-run.md").read_text()
        guide = guide.replace("HuggingFaceFW/fineweb-edu --dataset-config sample-10BT", dataset_url)
        guide = guide.replace("peers/", f"{REPOSITORY}/peers/").replace("0.0.0.0", "127.0.0.1")
        lines = "".join(re.findall(r"```bash\n(.*?)```", guide, re.DOTALL)).splitlines()
        self.commands = [shlex.split(line) for line in lines]
        self._cluster = cluster
        self._hub = hub
        self._dataset_url = dataset_url

    def next(self, expected: str) -> list[str]:
        command = self.commands.pop(0)
        assert shlex.join(command).startswith(expected)
        return command[1:]

    def run(self, verb: str, *options: str) -> str:
        result = decentra(*self.next(f"decentra {verb}"), *options)
        assert result.code == 0, result.err
        return result.out + result.err

    def host(self) -> Command:
        arguments = [*self.next("decentra host"), *loopback_options(), "--page-port=0"]
        host = self._cluster.command("host", *arguments, "--export-every=5")
        self._hub.log_in(host)
        return host.start()

    def join(self, arguments: list[str], **changes: object) -> Command:
        options = ["--through-host", "--dataset", self._dataset_url]
        peer = self._cluster.command(arguments[-1], *arguments, *options)
        peer.module = altered(**changes)
        peer.env["PYTHONPATH"] = str(REPOSITORY)
        return peer.start()


def write_dataset(folder: Path) -> None:
    text = bytes(read_embedded_domain("prose").train).decode(errors="ignore")
    rows = [{"text": text[start : start + 400]} for start in range(0, len(text), 400)]
    write_parquet(folder, rows)


def benchmark(arguments: list[str]) -> None:
    """Runs lm-evaluation-harness, if it is installed, on a task in a local file."""
    if find_spec("lm_eval") is None:  # `make trials` installs it
        return
    Path("tasks").mkdir()
    Path("tasks/local.yaml").write_text(json.dumps(TASK))
    Path("task.jsonl").write_text(json.dumps({"text": "It was the best of times."}))
    options = ["--tasks", "local", "--include_path", "tasks", "--device", "cpu"]
    command = [sys.executable, "-m", "lm_eval", *arguments[:-2], *options]
    assert "bits_per_byte" in subprocess.check_output(command, text=True)


def test_the_guide_works_while_guests_attack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    write_dataset(tmp_path / "files")
    with (
        serve_files(tmp_path / "files") as server,
        accept_uploads() as hub,
        LocalCluster(tmp_path) as cluster,
    ):
        reader = Reader(cluster, hub, server.url)
        reader.next("hf download")
        shutil.copy(pretrained(tmp_path / "base") / "tokenizer.json", tmp_path)
        small = [*repeat_option("--set", SMALL), "--peers=5", "--rounds=100000"]
        assert "needs 2 members" in " ".join(reader.run("init", *small).split())
        assert not Path("town").exists()
        reader.run("init", *small)

        hub.status = 403
        host = reader.host()
        page = cluster.wait_for("the page", lambda: re.search(r"browser: (\S+)", host.out))[1]
        members = [reader.join(reader.next("decentra join town")) for _ in range(2)]
        assert "unsafe" not in reader.run("invite")

        def on_page(path: str = "run") -> dict:
            with urlopen(page + path) as response:
                return json.load(response)

        invite = cluster.wait_for("the invite on the page", lambda: on_page()["join"]["invite"])
        join = [invite if word == "INVITE" else word for word in reader.next("decentra join INV")]
        cleo = reader.join(join)
        attackers = [reader.join([*join[:-1], name], climbs=1) for name in ATTACKERS]
        cluster.wait_for("cleo's work", lambda: "this peer's work counts" in cleo.err, DEADLINE_S)
        for attacker in attackers:
            cluster.wait_for("a verdict", lambda peer=attacker: "not agree" in peer.err, DEADLINE_S)
        for verb in ("admission", "promote", "admission"):
            reader.run(verb)

        cluster.wait_for("a failure", lambda: "uploading the model failed" in host.err, DEADLINE_S)
        hub.status = 0
        cluster.run("stage", "town", "--cooldown", "--rounds=20")
        for peer in (*members, cleo):
            peer.wait_for_success(DEADLINE_S)
        reader.run("status")
        reader.run("pull")
        cluster.wait_for("the last upload", lambda: "-final to YOUR-NAME" in host.err, DEADLINE_S)
        summary = on_page()
        host.interrupt()

    assert "no member is training" not in cleo.err.partition("work counts")[0]
    assert summary["held_out_loss"] < 0.6 * summary["initial_held_out_loss"]
    credit = {leader["name"]: leader["num_tokens"] for leader in summary["leaders"]}
    assert sum(credit.get(name, 0) for name in ATTACKERS) < 0.1 * credit["cleo"]
    *earlier, final = sorted(Path("town/exports").glob("checkpoint-*"))
    assert earlier
    uploaded = hub.commits[hub.tags[final.name]]
    assert hub.created["visibility"] == "private"
    assert not any(name.startswith(".decentra") for name in uploaded)
    assert uploaded["model.safetensors"] == Path("town-model/model.safetensors").read_bytes()
    assert f"{credit['cleo']:,}" in uploaded["README.md"].decode()

    benchmark(reader.next("lm_eval"))
    reader.run("train", "--epochs=1", "--set=inner.min_epoch_steps=1")
    reader.run("generate", "--num-tokens=8")
    assert not reader.commands
