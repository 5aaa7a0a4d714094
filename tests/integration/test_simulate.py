"""`decentra simulate` and `decentra.simulate` compare alone, together and pooled."""

import json
import random
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from decentra import Swarm, simulate
from decentra.deltas.outer.optimizers import AdaptiveSum, Mean
from decentra.errors import ConfigError
from decentra.runs.creating.defaults import MEMORISING_EPOCHS
from decentra.runs.run_dir import RunDir
from decentra.simulation.partition import Partition
from decentra.simulation.report import ALL_PEERS, SimulationReport
from tests.support.command_line import REPOSITORY
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained

COLUMNS = ("--columns", "prompt=Question,answer=Topic")
SHORT = ("--epochs", "0.2", "--rounds", "2")


def write_table(name: str, num_rows: int = 60) -> str:
    rows = [f"{name} {number}?,topic {number % 6}" for number in range(num_rows)]
    Path(name).write_text("\n".join(["Question,Topic", *rows]))
    return name


@pytest.fixture(autouse=True)
def tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("anna.csv", "ben.csv", "test.csv"):
        write_table(name)


@pytest.mark.slow
def test_a_second_call_trains_only_what_is_new(tmp_path: Path) -> None:
    decentra("init", "run", "--model", pretrained(tmp_path / "base"), *SHORT)
    command = ("simulate", "run", "--data", "anna.csv", "--data", "ben.csv", *COLUMNS)
    write_table("anna.csv", 40)
    write_table("ben.csv", 40)
    decentra(*command).refused(2, "--test")
    command += ("--test", "test.csv")
    first = decentra(*command, "--arms", "together", "--json").json
    second = decentra(*command, "--upload", "20mbit", "--json").json
    assert second["results"][:2] == first["results"], "with its measured times"
    assert second["transfer_s"] == pytest.approx(first["transfer_s"] / 2)
    assert second["peers"]["ben"].keys() == {"base", "alone", "together", "pooled"}

    write_table("ben.csv", 30)
    assert decentra(*command, "--arms", "together", "--json").json["peers"] != first["peers"]


@pytest.mark.slow
def test_a_budget_of_tokens_is_simulated_as_the_rounds_that_use_it_up() -> None:
    Path("anna.txt").write_text("a fox " * 1000)
    Path("ben.txt").write_text("an owl " * 1000)
    Path("test.txt").write_text("a dog " * 100)
    steps = ("--peers", "2", "--sft", "max_length=16", "--sft", "per_device_train_batch_size=2")
    steps += ("--sft", "learning_rate=1e-3", "--set", "rounds.inner_steps=2")
    steps += ("--set", "model.config.num_hidden_layers=1")
    data = ("--data", "anna.txt", "--data", "ben.txt", "--test", "test.txt", "--arms", "together")
    reports = []
    for name, budget in (("tokens", "stop.tokens=380"), ("rounds", "stop.rounds=3")):
        decentra("init", name, *steps, "--set", budget)
        reports.append(decentra("simulate", name, *data, "--json").json)
    assert reports[0]["peers"] == reports[1]["peers"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["adapter", "full", "scratch"])
def test_an_arm_of_a_mixture_does_not_depend_on_those_before_it(tmp_path: Path, kind: str) -> None:
    model = ["--model", save_mixture(tmp_path / "base"), *SHORT]
    scratch = ["--rounds", "2", "--set", "rounds.inner_steps=1"]
    options = {"adapter": model, "full": [*model, "--full"], "scratch": scratch}[kind]
    data = ("--data", "anna.csv", "--test", "test.csv", "--split", "2", "--by", "topic")
    data += ("--columns", "text=Question")
    pooled = []
    for arms in ("together,pooled", "pooled"):
        decentra("init", arms, "--peers", "2", *options)
        report = decentra("simulate", arms, *data, "--arms", arms, "--json").json
        assert report["ok"], report
        pooled.append(report["peers"]["peer-1"]["pooled"])
    assert pooled[0] == pooled[1]
    assert pooled[0]["own_rows"]["loss"] != pooled[0]["all_rows"]["loss"]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("", "--split"),
        ("--by Topic", "--split"),
        ("--split 2 --dirichlet 0.1", "--by"),
        ("--split 2 --by Colour", "question, topic"),
        ("--split 7 --by Topic", "only 6 of 7"),
        ("--split 2 --arms best", "together"),
        ("--split 2 --upload fast", "5mbit"),
    ],
)
def test_a_wrong_option_is_refused_before_the_run_is_read(options: str, words: str) -> None:
    decentra("simulate", "no-run", "--data", "anna.csv", *options.split()).refused(2, words)


def topics_by_peer(partition: Partition, table: str) -> dict[str, list[str]]:
    files = partition.write(table, Path(table).with_suffix(""))
    lines = {peer: file.read_text().splitlines() for peer, file in files.items()}
    return {peer: [json.loads(line)["topic"] for line in lines[peer]] for peer in lines}


def test_a_random_split_is_even() -> None:
    assert list(map(len, topics_by_peer(Partition(4), "anna.csv").values())) == [15] * 4


def test_a_topic_has_one_owner_in_both_tables() -> None:
    partition = Partition(3, "Topic")
    train = topics_by_peer(partition, "anna.csv")
    assert [len(set(topics)) for topics in train.values()] == [2, 2, 2]
    assert topics_by_peer(partition, "test.csv") == train


@pytest.mark.parametrize(("concentration", "num_pairs"), [(1e-6, 6), (100, 18)])
def test_dirichlet_goes_from_topics_to_like_data(concentration: float, num_pairs: int) -> None:
    dealt = topics_by_peer(Partition(3, "Topic", concentration), write_table("many.csv", 600))
    assert sum(map(len, dealt.values())) == 600
    assert sum(len(set(topics)) for topics in dealt.values()) == num_pairs


def simulate_digits(model: torch.nn.Module, **arguments: Any) -> SimulationReport:
    example = runpy.run_path(str(REPOSITORY / "peers" / "simulate_digits.py"))
    train, test = map(example["images_by_peer"], (slice(1400), slice(1400, None)))
    usual = {name: example[name] for name in ("loss", "evaluate")}
    return simulate("run", model, train, test, optimizer=example["OPTIMIZER"], **usual | arguments)


@pytest.mark.trial
def test_every_peer_of_an_own_model_gains_over_training_alone() -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    Swarm.create("run", model, rounds=100)
    report = simulate_digits(model, epochs=15, num_seeds=2)
    for peer in report.peers:
        alone, together = (report.mean(peer, arm, ALL_PEERS) for arm in ("alone", "together"))
        assert together["accuracy"] > alone["accuracy"] + 0.1
    assert "+-" in str(report)

    still = simulate_digits(model, arms=["together"], outer_optimizer=Mean(lr=1e-9))
    assert still.mean("anna", "together", ALL_PEERS)["accuracy"] < 0.3
    with pytest.raises(ConfigError, match="shape"):
        simulate_digits(torch.nn.Linear(64, 11))


def test_each_peer_has_its_own_personal_tensors() -> None:
    """The peers have opposite labels for the same rows, which no common head can fit."""
    torch.manual_seed(0)
    rows = torch.randn(64, 4)
    labels = (rows[:, 0] > 0).long()
    data = {"anna": TensorDataset(rows, labels), "ben": TensorDataset(rows, 1 - labels)}
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))
    Swarm.create("run", model, rounds=10, personal=model[1])

    def evaluate(model: torch.nn.Module, loader: DataLoader[Any]) -> dict[str, float]:
        hits = torch.cat([model(inputs).argmax(dim=1) == targets for inputs, targets in loader])
        return {"accuracy": hits.float().mean().item()}

    report = simulate(
        "run",
        model,
        data,
        data,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.2),
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
        evaluate=evaluate,
        epochs=30,
        arms=["together"],
    )
    for peer in data:
        assert report.mean(peer, "together", peer)["accuracy"] > 0.9


@pytest.mark.trial
def test_the_example_runs(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(REPOSITORY / "peers" / "simulate_digits.py"), run_name="__main__")
    assert "3 seeds" in capsys.readouterr().out


@pytest.mark.trial
def test_the_example_of_personal_heads_runs(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(REPOSITORY / "peers" / "personal_heads.py"), run_name="__main__")
    assert "personal heads" in capsys.readouterr().out


def test_no_arm_gets_the_statistics_or_the_stored_result_of_another() -> None:
    frozen = torch.nn.BatchNorm1d(64).requires_grad_(False)
    model = torch.nn.Sequential(frozen, torch.nn.Linear(64, 10))
    Swarm.create("run", model, rounds=2)
    first = simulate_digits(model, arms=["pooled"], num_seeds=2, results="stored")
    assert frozen.num_batches_tracked == 44, "one epoch of 1,400 rows"
    assert simulate_digits(model, arms=["pooled"], num_seeds=2, results="stored", epochs=2) != first


def test_a_sum_is_refused_in_an_async_run_also_as_an_instance() -> None:
    model = torch.nn.Linear(64, 10)
    Swarm.create("run", model, mode="async", rounds=2)
    with pytest.raises(ConfigError, match="only for sync runs"):
        simulate_digits(model, outer_optimizer=AdaptiveSum())


@pytest.mark.slow
def test_the_base_model_and_all_answers_are_shown_and_test_rows_are_not_trained_on() -> None:
    decentra("init", "run", "--model", pretrained(Path("base").absolute()), *SHORT)
    data = ("--data", "anna.csv", "--split", "2", "--by", "Topic", *COLUMNS, "--arms", "together")
    Path("test.csv").write_text("Question,Topic\nanna.csv 0?,topic 0\nnew?,topic 1")
    options = ("--test", "test.csv", "--chrf", "--answers", "answers.jsonl")
    result = decentra("simulate", "run", *data, *options)
    assert "1 not trained on since they are test or held-out rows" in result.err
    assert "peer-1 gets the topics 'topic " in result.err
    assert "chrf" in result.out
    assert "The result is the last round, 2" in result.out
    saved = map(json.loads, Path("answers.jsonl").read_text().splitlines())
    assert [record["arm"] for record in saved] == ["base", "base", "together", "together"]


@pytest.mark.slow
def test_no_peer_trains_on_the_held_out_rows_of_another(tmp_path: Path) -> None:
    decentra("init", "run", "--model", pretrained(tmp_path / "base"), *SHORT)
    Path(write_table("anna.csv", 49)).rename("ben.csv")  # too few to hold any out
    data = ("--data", write_table("anna.csv", 50), "--data", "ben.csv", *COLUMNS)
    simulated = decentra("simulate", "run", *data, "--arms", "together")
    assert "not trained on since they are test or held-out rows" in simulated.err


@pytest.mark.slow
def test_a_run_that_memorises_is_scored_on_its_own_rows(tmp_path: Path) -> None:
    decentra("init", "usual", "--model", pretrained(tmp_path / "base"), "--rounds", "2")
    options = ("--model", tmp_path / "base", "--from", "usual/run.toml", "--memorise")
    decentra("init", "run", *options)
    assert RunDir(Path("run")).manifest().stop.epochs == MEMORISING_EPOCHS

    decentra("init", "short", *options, *SHORT)
    data = ("--data", write_table("anna.csv", 3), "--data", write_table("ben.csv", 3), *COLUMNS)
    simulated = decentra("simulate", "short", *data, "--arms", "together", "--answers", "answers")
    assert "not trained on since" not in simulated.err
    assert len(Path("answers").read_text().splitlines()) == 2 * 6  # also the base model's


@pytest.mark.slow
def test_packed_held_out_rows_are_answered_one_by_one(tmp_path: Path) -> None:
    packing = ("--sft", "packing=true", "--sft", "max_length=256")
    decentra("init", "run", "--model", pretrained(tmp_path / "base"), *SHORT, *packing)
    data = ("--data", write_table("anna.csv", 400), "--data", "ben.csv", *COLUMNS)
    simulated = decentra("simulate", "run", *data, "--arms", "together", "--answers", "answers")
    assert "pass separate test rows with --test" in simulated.err
    assert len(Path("answers").read_text().splitlines()) > 2 * 20


@pytest.mark.trial
@pytest.mark.timeout(400)
def test_each_arm_is_scored_at_its_best_round() -> None:
    draw = random.Random(0)  # these answers can only be memorised
    for name in ("anna", "ben"):
        rows = [f"{name} {n}?,{''.join(draw.choices('qrstuvwxyz', k=8))}" for n in range(50)]
        Path(f"{name}.csv").write_text("\n".join(["Question,Topic", *rows]))
    base = pretrained(Path("base").absolute())
    rules = ("--full", "--epochs", "20", "--rounds", "4", "--sft", "learning_rate=3e-3")
    data = ("--data", "anna.csv", "--data", "ben.csv", *COLUMNS, "--arms", "together,pooled")
    decentra("init", "run", "--model", base, *rules)
    _, *trained = decentra("simulate", "run", *data, "--json").json["results"]
    for result in trained:
        assert "clearly lower than in the last round for anna, ben" in result["choice"]
