"""Compares the defaults with plain FedAvg in fp32, in the settings of other people's benchmarks.

    python -m tests.bench.federated --json [--keep DIR] [--only PART,...]

    cells        LeNet on 10,000 images of Fashion-MNIST; see `federated_trial.py`
    hostile      one of four such loops sends a reversed delta, 100 times as long
    published    NIID-Bench's own setting, with all images and 50 rounds of 10 epochs. With
                 other `--local-epochs` no published figure applies, so it also trains FedAvg
    flower       one round of our FedAvg beside Flower's aggregation of the same models
    desks        the recipe at ten help desks; see `federated_desks.py`
    whole        the same with all rows of Banking77, beside pooled training
    pretrained   ResNet-18 and a text encoder at four real peers; see `federated_peer.py`

With `--keep`, the same command goes on after an interruption, also within `published`.
"""

from __future__ import annotations

import math
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean, stdev

import numpy as np
import safetensors.torch
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import decentra
from decentra.storage.files import Folder
from tests.bench import fashion
from tests.bench.commands import hosting, run_decentra, run_process, scratch_folder
from tests.bench.federated_desks import ARMS, stored_trial
from tests.bench.federated_peer import NUM_PEERS, TASKS
from tests.bench.federated_trial import (
    CELLS,
    FEDAVG,
    Cell,
    Result,
    make_learners,
    make_swarm,
    run_trial,
)
from tests.bench.measure import (
    describe_machine,
    leave_out,
    make_parser,
    print_result,
    report_progress,
    stored,
)
from tests.support.command_line import REPOSITORY

SEEDS = (0, 1, 2)
RULES = {"default": {}, "FedAvg": FEDAVG}
PUBLISHED = Cell(
    10, "Dirichlet", "SGD", 0.01, num_epochs=500, num_rounds=50, num_images=60_000, batch_size=64
)
PUBLISHED_LOCAL_EPOCHS = PUBLISHED.num_epochs // PUBLISHED.num_rounds
FLOWER_PYTHON = REPOSITORY / ".venv-flower/bin/python"
FLOWER_AGGREGATION = Path(__file__).with_name("flower_app") / "aggregate.py"
DESK_ARMS = {"short": ARMS, "long": ARMS, "full": ("default", "FedAvg")}


def accuracies(cell: Cell, rule: str, keep: Path) -> list[float]:
    """Returns the accuracy on the test images for each seed."""
    results = []
    for seed in SEEDS:
        path = keep / f"{cell.name}, {cell.last_peer}, {rule}, seed {seed}.json"
        results.append(stored(path, partial(run_trial, cell, RULES[rule], seed, "test")))
    return [result["accuracy"] for result in results]


def measure_cell(cell: Cell, keep: Path) -> Result:
    ours = accuracies(cell, "default", keep)
    theirs = accuracies(cell, "FedAvg", keep)
    pairs = list(zip(ours, theirs, strict=True))
    return {
        "name": cell.name,
        "steps_per_round": cell.steps_per_round,
        "seeds": len(SEEDS),
        "accuracy": fmean(ours),
        "fedavg_accuracy": fmean(theirs),
        "standard_error": stdev(our - their for our, their in pairs) / math.sqrt(len(SEEDS)),
        "diverged": any(our < their / 2 for our, their in pairs),
    }


def measure_cells(keep: Path) -> list[Result]:
    return [measure_cell(cell, keep) for cell in CELLS]


def measure_hostile(keep: Path) -> Result:
    figures = {}
    for mode in ("sync", "async"):
        honest = Cell(4, "Dirichlet", "SGD", 0.01, is_async=mode == "async", last_peer="absent")
        attacked = replace(honest, last_peer="reversed, scaled, false tokens")
        figures[mode] = {
            "accuracy": fmean(accuracies(attacked, "default", keep)),
            "honest_accuracy": fmean(accuracies(honest, "default", keep)),
        }
    return figures


def measure_published(keep: Path, local_epochs: int = PUBLISHED_LOCAL_EPOCHS) -> Result:
    cell = replace(PUBLISHED, num_epochs=local_epochs * PUBLISHED.num_rounds)
    figures = train_resumably(cell, "default", keep)
    fedavg_accuracy = None
    if cell != PUBLISHED:
        fedavg_accuracy = train_resumably(cell, "FedAvg", keep)["accuracy"]
    return figures | {"local_epochs": local_epochs, "fedavg_accuracy": fedavg_accuracy}


def train_resumably(cell: Cell, rule: str, keep: Path) -> Result:
    """Trains one seed with a checkpoint after each round, and returns its accuracy and traffic.

    After an interruption, the peers have new optimizers, and repeat their first row order.
    """
    checkpoint = keep / f"published-{cell.num_epochs}-{rule}.safetensors"
    torch.manual_seed(0)
    model = fashion.make_lenet()
    progress = [0, 0]
    if checkpoint.exists():
        tensors = safetensors.torch.load_file(checkpoint)
        progress = tensors.pop("progress").tolist()
        model.load_state_dict(tensors)
    swarm = make_swarm(cell, model, RULES[rule], seed=0)
    swarm.num_rounds, swarm.costs.num_bytes = progress
    while not swarm.is_over:
        swarm.run_round()
        swarm.load_pulled_weights()
        progress = [swarm.num_rounds, swarm.costs.num_bytes]
        tensors = {**model.state_dict(), "progress": torch.tensor(progress)}
        Folder(keep).replace(checkpoint.name, safetensors.torch.save(tensors))
        report_progress(f"{rule}: round {swarm.num_rounds} of {cell.num_rounds}")

    model_bytes = sum(parameter.nbytes for parameter in model.parameters())
    num_transfers = 2 * cell.num_peers * cell.num_rounds
    return {
        "accuracy": fashion.accuracy(model, fashion.read_images("test")),
        "bytes_over_fp32": swarm.costs.num_bytes / (num_transfers * model_bytes),
    }


def measure_flower(keep: Path) -> Result:
    """Returns the distance between the two updates, over the length of Flower's.

    We weigh a peer by its steps, and Flower's examples by its rows. A last batch is seldom full.
    """
    if not FLOWER_PYTHON.exists():
        leave_out("Flower is not installed: make .venv-flower/.ready")
    cell = Cell(10, "Dirichlet", "SGD", 0.01, num_epochs=1, num_rounds=1)
    torch.manual_seed(0)
    model = fashion.make_lenet()

    def read_weights() -> np.ndarray:
        return parameters_to_vector(model.parameters()).detach().numpy()

    initial = read_weights()
    make_swarm(cell, model, FEDAVG, seed=0).run()
    ours = read_weights()
    learners = make_learners(cell, model, seed=0).values()
    trained = []
    for learner in learners:
        vector_to_parameters(torch.tensor(initial), model.parameters())
        for number in range(learner.num_steps):
            learner.step(number)
        trained.append(read_weights())

    _, labels = fashion.read_images("train")[: cell.num_images]
    shares = fashion.split_rows(labels, cell.split, cell.num_peers, seed=0)
    sizes = {
        "by_steps": [learner.num_steps for learner in learners],
        "by_rows": [len(rows) for rows in shares],
    }
    distances = {}
    for name in sizes:
        np.savez(keep / "replies.npz", models=trained, sizes=sizes[name])
        subprocess.run([FLOWER_PYTHON, FLOWER_AGGREGATION], cwd=keep, check=True)
        theirs = np.load(keep / "aggregate.npy")
        distances[name] = float(np.linalg.norm(ours - theirs) / np.linalg.norm(theirs - initial))
    return distances


def measure_desks(keep: Path) -> Result:
    figures = {}
    for setting, arms in DESK_ARMS.items():
        figures[setting] = {arm: stored_trial(setting, arm, keep)["test"] for arm in arms}
    return figures


def measure_whole(keep: Path) -> Result:
    return {arm: stored_trial("whole", arm, keep)["test"] for arm in ("default", "pooled")}


def train_real_peers(task_name: str, rule: str) -> float:
    """Returns the accuracy of the model that `decentra pull` writes."""
    task = TASKS[task_name]
    torch.manual_seed(0)
    model = task.make_model()
    with scratch_folder("federated") as folder:
        run = folder / "run"
        decentra.Swarm.create(
            run, model, mode="sync", peers=NUM_PEERS, rounds=task.num_rounds, settings=RULES[rule]
        )
        with ThreadPoolExecutor(NUM_PEERS) as pool, hosting(run) as invite:
            command = [sys.executable, "-m", "tests.bench.federated_peer", task_name, invite]
            commands = [[*command, str(index)] for index in range(NUM_PEERS)]
            list(pool.map(partial(run_process, name="a peer"), commands))
            run_decentra("pull", invite, folder / "model")
        return task.score(type(model).from_pretrained(folder / "model"))


def measure_pretrained(keep: Path) -> Result:
    figures: Result = {task: {} for task in TASKS}
    for task in TASKS:
        for rule in RULES:
            train = partial(train_real_peers, task, rule)
            figures[task][rule] = stored(keep / f"{task} {rule}.json", train)
    return figures


PARTS = {
    "cells": measure_cells,
    "hostile": measure_hostile,
    "published": measure_published,
    "flower": measure_flower,
    "desks": measure_desks,
    "whole": measure_whole,
    "pretrained": measure_pretrained,
}


def main() -> None:
    parser = make_parser(__doc__, quick_help="measure only the first cell")
    parser.add_argument("--only", default=",".join(PARTS))
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument(
        "--local-epochs", type=int, default=PUBLISHED_LOCAL_EPOCHS, help="per round of `published`"
    )
    args = parser.parse_args()
    parts = PARTS | {"published": partial(measure_published, local_epochs=args.local_epochs)}
    torch.set_num_threads(1)
    with scratch_folder("federated") as folder:
        keep = args.keep or folder
        keep.mkdir(parents=True, exist_ok=True)
        if args.quick:
            figures = {"cells": [measure_cell(CELLS[0], keep)]}
        else:
            figures = {name: parts[name](keep) for name in args.only.split(",")}
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
