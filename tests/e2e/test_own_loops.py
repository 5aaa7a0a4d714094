"""``decentra.Swarm`` in training loops of users' own, as processes: they end with one model, one is
killed and comes back, what does not fit is refused.
"""

from __future__ import annotations

import hashlib
import re
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest
import safetensors.torch
import torch
import transformers
from plain_loop import Mixture, make_model
from processes import Command, Lab, ctrl_c, lab
from torch import Tensor
from torch.utils.data import Dataset

import decentra
from decentra.runs.run_dir import RunDir
from tests.bench.round import Place
from tests.bench.unequal import make_model as digits_model
from tests.bench.unequal import pictures, together

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

LOOP, EXAMPLES = Path(__file__).parent / "plain_loop.py", Path(__file__).parents[2] / "peers"
NUM_ROUNDS = 12
# loops wait for rounds, so that a test's time is the protocol's
SETTINGS = (
    "rounds.every_s=0",
    "rounds.overlap=false",
    "rounds.heartbeat_s=1",
    "rounds.lease_s=4",
    "rounds.cut_off_s=8",
)


def make_run(world: Lab) -> RunDir:
    decentra.Swarm.create(world.root / "run", make_model(), inner_steps=20, settings=SETTINGS)
    return RunDir(world.root / "run")


def joined(loop: Command) -> bool:
    return "joined" in loop.out[loop.num_old_chars :]


def test_two_loops_make_one_model(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """A mixture, of whose experts each trains half. With ``--other-torch`` they have different
    versions of torch.
    """
    other_torch = request.config.getoption("--other-torch")
    with lab(tmp_path) as world:
        decentra.Swarm.create(
            world.root / "run", Mixture(), inner_steps=20, experts="experts", settings=SETTINGS
        )
        run = RunDir(world.root / "run")
        host = world.host(run).start()
        invite = world.invite_of(host)
        loops = [
            world.script(LOOP, name, invite, name, first, "mixture")
            for name, first in (("anna", "0"), ("ben", "5"))
        ]
        if other_torch:
            loops[1].env["PYTHONPATH"] = other_torch
        for loop in loops:
            loop.start()
        world.wait_for("both train", lambda: all(map(joined, loops)))
        world.more_rounds(host, NUM_ROUNDS)
        assert world.run("stop", str(run.root), "--json")[0] == 0
        assert [loop.exit_code(60) for loop in loops] == [0, 0], loops[0].tail()
        anna, ben = (loop.last_json() for loop in loops)
        assert anna["weights"] == ben["weights"]
        assert (anna["torch"] != ben["torch"]) == bool(other_torch)
        assert max(anna["loss"], ben["loss"]) < 1.0, "with half of the classes alone it is above 2"
        others = [{name.split(".")[1] for name in one["frozen"]} for one in (anna, ben)]
        assert ([len(experts) for experts in others], others[0] & others[1]) == ([2, 2], set()), (
            "together they train all"
        )

        assert world.run("pull", invite, str(tmp_path / "model"), "--json")[0] == 0
        state = safetensors.torch.load_file(tmp_path / "model" / "model.safetensors")
        state = {name: value for name, value in state.items() if "num_batches" not in name}
        assert (
            hashlib.sha256(
                b"".join(t.numpy().tobytes() for _, t in sorted(state.items()))
            ).hexdigest()
            == anna["weights"]
        )
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()


@pytest.mark.trial
def test_peers_that_are_done_wait_and_all_end_with_one_model(tmp_path: Path) -> None:
    """Sparse packets, so that there is something left out that has to come in the end. Ctrl-C ends
    the wait, and the script goes on.
    """
    with lab(tmp_path) as world:
        decentra.Swarm.create(
            world.root / "run",
            make_model(),
            inner_steps=20,
            settings=(*SETTINGS, "codec.name=topk64"),
        )
        host = world.host(RunDir(world.root / "run")).start()
        invite = world.invite_of(host)
        peers = (("anna", "0", "100"), ("ben", "5", "400"), ("cleo", "0", "40"))
        anna, ben, cleo = [
            world.script(LOOP, name, invite, name, first, steps).start()
            for name, first, steps in peers
        ]
        world.wait_for("cleo waits", lambda: "waits for" in cleo.err)
        cleo.signal(signal.SIGINT)
        assert cleo.exit_code(30) == 0, cleo.tail()
        assert cleo.last_json()["weights"]
        world.wait_for("anna waits", lambda: "waits for" in anna.err)
        assert [loop.exit_code(60) for loop in (anna, ben)] == [0, 0], anna.tail()
        assert anna.last_json()["weights"] == ben.last_json()["weights"]
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()


@pytest.mark.trial
def test_a_killed_loop_comes_back(tmp_path: Path) -> None:
    """Its workers outlive it for a while and hold what they inherited; the process beside it ends
    all the same.
    """
    with lab(tmp_path) as world:
        run = make_run(world)
        host = world.host(run).start()
        invite = world.invite_of(host)
        anna, ben = (
            world.script(LOOP, "anna", invite, "anna", "0", "workers").start(),
            world.script(LOOP, "ben", invite, "ben", "5").start(),
        )
        assert anna.popen is not None
        loop = psutil.Process(anna.popen.pid)
        world.wait_for("both train", lambda: joined(ben) and len(loop.children()) == 1 + 2)
        world.more_rounds(host, 2)
        beside = [p for p in loop.children() if "--attach" in p.cmdline()]
        workers = [p for p in loop.children() if p not in beside]
        for worker in workers:
            worker.suspend()
        anna.kill()
        assert (len(beside), len(workers)) == (1, 2)
        assert not psutil.wait_procs(beside, timeout=10)[1], "it went on without its loop"
        for worker in workers:
            worker.kill()
        world.more_rounds(host, 2)
        anna.start()
        world.wait_for("anna is back", lambda: joined(anna))
        world.more_rounds(host, 2)
        assert world.run("stop", str(run.root), "--json")[0] == 0
        assert [loop.exit_code(60) for loop in (anna, ben)] == [0, 0], anna.tail()
        assert anna.last_json()["weights"] == ben.last_json()["weights"]
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()


@pytest.mark.trial
def test_interrupted_loops(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Rounds go on while a loop evaluates for long, loops when the process beside them was killed,
    or the host; with ``--full-length`` for a minute.
    """
    with lab(tmp_path) as world:
        run = make_run(world)
        host = world.host(run).start()
        invite = world.invite_of(host)
        anna, ben = (
            world.script(LOOP, "anna", invite, "anna", "0").start(),
            world.script(LOOP, "ben", invite, "ben", "5").start(),
        )
        world.wait_for("both train", lambda: joined(anna) and joined(ben))
        world.more_rounds(host, 2)
        anna.signal(signal.SIGSTOP)
        world.more_rounds(host, 3)
        anna.signal(signal.SIGCONT)
        world.more_rounds(host, 2)
        assert anna.popen is not None
        (beside,) = psutil.Process(anna.popen.pid).children()
        beside.kill()
        anna.num_killed += 1  # the folder of its p2p daemon stays, too
        world.wait_for("another one", lambda: anna.err.count("takes part in the run") == 2)
        assert "it is started again" in anna.err
        world.more_rounds(host, 1)
        told = [(one, len(one.err)) for one in (anna, ben)]
        host.kill()
        back_at = time.monotonic() + (60 if request.config.getoption("--full-length") else 0)
        world.wait_for(
            "both miss the host",
            lambda: (
                time.monotonic() > back_at
                and all("does not answer" in one.err[length:] for one, length in told)
            ),
            90,
        )
        world.host_again(host, run, invite)
        world.more_rounds(host, 3)
        assert world.run("stop", str(run.root), "--json")[0] == 0
        assert [loop.exit_code(60) for loop in (anna, ben)] == [0, 0], anna.tail()
        assert anna.last_json()["weights"] == ben.last_json()["weights"]
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()


@pytest.mark.trial
def test_ranks_of_one_job_are_one_peer(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        run = make_run(world)
        host = world.host(run).start()
        invite = world.invite_of(host)
        ranks, ben = (
            world.script(LOOP, "ranks", invite, "ranks", "0", "ranks"),
            world.script(LOOP, "ben", invite, "ben", "5"),
        )
        ranks.prefix = (
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node",
            "2",
        )
        for loop in (ranks, ben):
            loop.start()
        world.wait_for("both train", lambda: joined(ranks) and joined(ben))
        world.more_rounds(host, 3)
        assert world.run("stop", str(run.root), "--json")[0] == 0
        assert [loop.exit_code(60) for loop in (ranks, ben)] == [0, 0], ranks.tail()
        # ranks may print into one another's lines
        weights = re.findall(r'"weights": "(\w+)"', ranks.out + ben.out)
        assert (len(weights), len(set(weights))) == (3, 1)
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()


def shortened(example: str, folder: Path, steps: int) -> Path:
    """A copy with other numbers."""
    script = folder / f"{example}.py"
    text = (EXAMPLES / f"{example}.py").read_text()
    script.write_text(
        re.sub(r"^(NUM_(?:STEPS|EPOCHS)) = \d+$", rf"\1 = {steps}", text, flags=re.MULTILINE)
    )
    return script


@pytest.mark.trial
@pytest.mark.parametrize(
    ("example", "names", "steps"),
    [
        ("own_loop", ("serif", "sans"), 100),
        pytest.param("own_table", ("west", "east"), 100, marks=pytest.mark.long),
        ("own_lightning", ("small", "large"), 3),
    ],
)
def test_examples(tmp_path: Path, example: str, names: tuple[str, str], steps: int) -> None:
    """As their first lines say, and shorter."""
    if example == "own_lightning":
        pytest.importorskip("lightning")
    script = shortened(example, tmp_path, steps)
    with lab(tmp_path) as world:
        assert (
            world.script(script, "create", "create", str(world.root / "run")).start().exit_code(60)
            == 0
        )
        host = world.host(RunDir(world.root / "run")).start()
        invite = world.invite_of(host)
        peers = [world.script(script, name, invite, name).start() for name in names]
        assert [peer.exit_code(90) for peer in peers] == [0, 0], peers[0].tail()
        assert all(f"{name}: " in peer.out for name, peer in zip(names, peers, strict=True))
        assert ctrl_c(host)[0] == 0


@pytest.mark.trial
def test_private_peers_keep_their_budget_and_report_no_loss(tmp_path: Path) -> None:
    """One peer has half of the other's steps, and must not train on while it waits for it."""
    num_steps = {"even": 100, "odd": 200}
    expected_batch_size = 62  # 750 rows in 12 batches
    scripts = {}
    for name, steps in num_steps.items():
        (tmp_path / name).mkdir()
        script = shortened("differential_privacy", tmp_path / name, steps)
        script.write_text(script.read_text().replace("name=name", "name=name, min_peers=2"))
        scripts[name] = script

    with lab(tmp_path) as world:
        creating = world.script(scripts["even"], "create", "create", str(world.root / "run"))
        assert creating.start().exit_code(90) == 0, creating.tail()
        host = world.host(RunDir(world.root / "run")).start()
        invite = world.invite_of(host)
        peers = [world.script(path, name, invite, name).start() for name, path in scripts.items()]
        for peer in peers:
            assert peer.exit_code(150) == 0, peer.tail()
            epsilon = re.findall(r"spent epsilon ([\d.]+)", peer.out)[0]
            accuracy_percent = re.findall(r"reads (\d+)%", peer.out)[0]
            assert 3.9 < float(epsilon) <= 4.0
            assert int(accuracy_percent) > 60

        status = world.status(invite)
        assert status["held_out_loss"] is None
        reported = {member["name"]: member for member in status["peers"]}
        for name, steps in num_steps.items():
            assert reported[name]["num_steps"] == steps
            assert reported[name]["num_tokens"] == steps * expected_batch_size
            assert reported[name]["loss"] is None
        assert ctrl_c(host)[0] == 0


@pytest.mark.trial
@pytest.mark.parametrize(
    ("loop", "least"), [("trainer", 0.65), pytest.param("plain", 0.85, marks=pytest.mark.long)]
)
def test_the_run_remembers_the_data_of_a_member_that_finished_first(
    tmp_path: Path, loop: str, least: float
) -> None:
    """Of the first peer's pictures it would read one in ten otherwise."""
    here = Place(None, tmp_path)
    found = together(here, loop, seed=0)
    here.close()
    assert found["is_one_model"]
    assert min(found["on_a"], found["on_b"]) >= least, found


def test_a_trainer_that_stops_early_ends_with_its_best_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a seed of its own it draws the data that it would draw outside a run."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (x, y), _ = pictures("a")
    drawn: list[int] = []

    class Pictures(Dataset[dict[str, Tensor]]):
        def __len__(self) -> int:
            return len(x)

        def __getitem__(self, index: int) -> dict[str, Tensor]:
            drawn.append(index)
            return {"x": x[index], "labels": y[index]}

    def train(*callbacks: transformers.TrainerCallback) -> transformers.Trainer:
        args = transformers.TrainingArguments(
            str(tmp_path / "checkpoints"),
            max_steps=40,
            eval_strategy="steps",
            eval_steps=5,
            save_steps=5,
            load_best_model_at_end=True,
            seed=7,
            learning_rate=0.3,
            report_to=[],
            disable_tqdm=True,
            use_cpu=True,
        )
        held_out = [{"x": one, "labels": label} for one, label in zip(x[:64], y[:64], strict=True)]
        trainer = transformers.Trainer(
            digits_model(0),
            args,
            train_dataset=Pictures(),
            eval_dataset=held_out,
            callbacks=list(callbacks),
        )
        trainer.train()
        return trainer

    early = transformers.EarlyStoppingCallback(1)
    train(early)
    alone, drawn = drawn, []
    with lab(tmp_path) as world:
        decentra.Swarm.create(world.root / "run", digits_model(0), inner_steps=5, settings=SETTINGS)
        host = world.host(RunDir(world.root / "run")).start()
        callback = decentra.SwarmCallback(world.invite_of(host))
        trainer = train(callback, early)
        assert drawn[:64] == alone[:64]
        assert callback.swarm is not None
        assert callback.swarm.reason
        assert trainer.state.global_step < 40
        best = safetensors.torch.load_file(
            Path(str(trainer.state.best_model_checkpoint)) / "model.safetensors"
        )
        assert all(
            torch.equal(best[name], values) for name, values in trainer.model.state_dict().items()
        )
        assert ctrl_c(host)[0] == 0


def test_what_does_not_fit_is_refused(tmp_path: Path) -> None:
    with lab(tmp_path) as world:
        host = world.host(make_run(world)).start()
        invite = world.invite_of(host)
        other = world.script(LOOP, "other", invite, "other", "0", "wide").start()
        assert other.exit_code(60) == 1
        assert "0.weight [48, 32] / [32, 32]" in other.err
        # A process of its own: `join` forks, which hangs where earlier tests left threads of gRPC.
        without_model = world.peer("join", invite, "none").start()
        assert without_model.exit_code(60) == 2
        assert "decentra.Swarm(INVITE, model, optimizer)" in without_model.err
        assert ctrl_c(host)[0] == 0
        world.assert_nothing_left()
