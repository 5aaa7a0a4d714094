"""Stores the examples of a newly released format. The release's own code writes them.

    python -m tests.compatibility.write_examples FORMAT

Existing examples are never replaced. Each archive holds the folders of one run, and in
`reported.json` what the release printed and pulled. Its private keys protect nothing.
"""

import json
import os
import shutil
import sys
import tarfile
from collections.abc import Callable, Iterable
from fnmatch import fnmatch
from pathlib import Path
from signal import SIGTERM
from tempfile import TemporaryDirectory
from typing import Any

from decentra.runs.run_dir import RunDir
from tests.compatibility.releases import (
    HERE,
    LOOP_SCRIPT,
    RELEASES,
    ReleaseCluster,
    ask_host,
    digest_of_model,
)
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import repeat_option
from tests.support.owners import save_adapter, save_encoder
from tests.support.pretrained import pretrained
from tests.support.processes import MODES, TINY
from tests.support.public_data import numbered_text, serve_files, write_parquet

Report = dict[str, Any]

NAMES = ("anna", "ben")
SMALL_BASE = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "head_dim": 16}
SMALLER_MOE = (
    "model.config.hidden_size=16",
    "model.config.head_dim=8",
    "model.config.num_hidden_layers=1",
    "model.config.moe_intermediate_size=16",
)
DEADLINE_S = 300.0
LEFT_OUT = ("logs", "*/log", "*/trainer.log", "anna/model*", "ben/model*")  # output


def adapter(cluster: ReleaseCluster, run_format: int) -> Report:
    """A finished synchronous LoRA run of two peers, which was rolled back once."""
    pretrained(Path("base"), **SMALL_BASE)
    cluster.run("init", "run", "--model", "base", "--rounds", "6", "--epochs", "2", "--peers", "2")
    shutil.rmtree("base")
    host = cluster.host(RunDir(Path("run"))).start()
    invite = cluster.invite_of(host)
    for name in NAMES:
        rows = [chat(f"Who keeps hive {number}?", f"It is {name}.") for number in range(60)]
        write_jsonl(Path(f"{name}.jsonl"), rows)

    def train() -> None:
        peers = [cluster.peer("join", invite, name, "--data", f"{name}.jsonl") for name in NAMES]
        for peer in [peer.start() for peer in peers]:
            peer.wait_for_success(DEADLINE_S)

    train()
    cluster.run("rollback", "run", "--to", "3", "--yes")
    train()
    host.interrupt()
    return report(cluster, invite, rounds=(2, 3, 5))


def pretraining(cluster: ReleaseCluster, run_format: int) -> Report:
    """An asynchronous MoE run on a public dataset, whose host was killed in its second stage."""
    write_parquet(Path("data"), [{"text": numbered_text(n, 200)} for n in range(2000)])
    with serve_files(Path("data")) as server:
        settings = (*TINY, *SMALLER_MOE, *MODES["async"], "rounds.min_interval_s=0.5")
        cluster.run("init", "run", "--dataset", server.url, *repeat_option("--set", settings))
        host = cluster.host(RunDir(Path("run"))).start()
        invite = cluster.invite_of(host)
        peers = [cluster.peer("join", invite, name, "--dataset", server.url) for name in NAMES]
        for peer in peers:
            peer.start()
        cluster.wait_for_rounds(host, 10, DEADLINE_S)
        if run_format >= 13:
            cluster.run("stage", "run", "--lr", "0.002")
        if run_format >= 15:  # Ben is a guest for a few rounds.
            for name, admission in zip(NAMES, ("--close", "--open"), strict=True):
                cluster.run("promote", "run", name)
                cluster.run("admission", "run", admission)
                cluster.wait_for_rounds(host, 3, DEADLINE_S)
        cluster.wait_for_rounds(host, 6, DEADLINE_S)
        for peer in peers:
            peer.signal(SIGTERM)
        for peer in peers:
            peer.exit_code()
        host.kill()
    return report(cluster, invite, rounds=(4, 8))


def loop(cluster: ReleaseCluster, run_format: int) -> Report:
    """A synchronous run of a custom loop with outer momentum, interrupted in round 4 of 6."""
    cluster.script(LOOP_SCRIPT, "create", "create", "run").start().wait_for_success(DEADLINE_S)
    host = cluster.host(RunDir(Path("run"))).start()
    invite = cluster.invite_of(host)
    peer = cluster.script(LOOP_SCRIPT, "anna", "train", invite, "anna", "anna", "1", "14")
    peer.start().wait_for_success(DEADLINE_S)
    host.interrupt()
    return report(cluster, invite, rounds=(1, 2))


def library(cluster: ReleaseCluster, run_format: int) -> Report:
    """A library of two adapters. Its index has absolute paths, which start with `root`."""
    base = pretrained(Path("base").absolute(), **SMALL_BASE)
    save_encoder(Path("encoder"))
    questions = {"anna": "Who keeps hive {}?", "ben": "When does train {} leave?"}
    for name, question in questions.items():
        save_adapter(Path(name), base)
        data = write_jsonl(Path("rows.jsonl"), [chat(question.format(n), "Yes.") for n in range(6)])
        cluster.run("library", "embed", name, "--data", data, "--encoder", "encoder")
    cluster.run("library", "add", "library", *questions, "--base", "base", "--encoder", "encoder")
    asked = [question.format(9) for question in questions.values()] + ["How do I boil a potato?"]
    routes = {question: cluster.run("library", "route", "library", question) for question in asked}
    return {"root": str(Path.cwd()), "routes": routes}


def report(cluster: ReleaseCluster, invite: str, rounds: Iterable[int]) -> Report:
    """Returns what the release says about a run whose host is offline, and leaves it unchanged."""

    def pull(*arguments: str) -> str:
        source, *options = arguments
        with TemporaryDirectory() as folder:
            cluster.run("pull", source, f"{folder}/model", *options)
            return digest_of_model(Path(folder, "model"))

    pulls = ["run", "anna", "run --round last", *(f"run --round {number}" for number in rounds)]
    reported = {"invite": invite, "pulled": {each: pull(*each.split()) for each in pulls}}
    shutil.copytree("run", "stored")
    reported |= ask_host(cluster)
    shutil.rmtree("run")
    os.rename("stored", "run")
    return reported


def write_example(run_format: int, create: Callable[[ReleaseCluster, int], Report]) -> None:
    archive = HERE / f"format-{run_format}" / f"{create.__name__}.tar.xz"
    if archive.exists():
        return
    archive.parent.mkdir(exist_ok=True)
    with TemporaryDirectory() as root, TemporaryDirectory() as package:
        os.chdir(root)
        with ReleaseCluster(Path(root), RELEASES[run_format], Path(package)) as cluster:
            reported = create(cluster, run_format)
        Path("reported.json").write_text(json.dumps(reported, indent=1))

        def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
            is_left_out = any(fnmatch(member.name, pattern) for pattern in LEFT_OUT)
            return (
                None
                if is_left_out
                else member.replace(uid=0, gid=0, uname="", gname="", deep=False)
            )

        with tarfile.open(Path(package, archive.name), "w:xz") as files:
            for name in sorted(os.listdir()):
                files.add(name, filter=select)
        os.chdir(HERE)
        shutil.copyfile(Path(package, archive.name), archive)
    print(f"wrote {archive}")


if __name__ == "__main__":
    os.environ["DECENTRA_NO_UPNP"] = "1"
    for example in (loop, adapter, pretraining, library):
        write_example(int(sys.argv[1]), example)
