"""Measures what an own loop gets from `Swarm`, and what it pays. It uses only the public API.

python -m tests.bench.own_loops --json [--only PART,...]

backbone   a new head on a frozen ResNet-18 in train mode, at two real peers: the accuracy of
           their models, of the pulled one, and of FedAvg of the whole state dict
traffic    the bytes of a round with a constant buffer as large as the weights, and without
step       the time of a LeNet step between two rounds, over that of a step without `Swarm`
"""

from __future__ import annotations

import copy
import math
import multiprocessing
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Optimizer

import decentra
from tests.bench import fashion
from tests.bench.commands import hosting, run_decentra, scratch_folder
from tests.bench.federated_peer import (
    NUM_IMAGES,
    SIDECAR,
    classify,
    make_resnet,
    score_resnet,
)
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress

NUM_PEERS = 2
BATCH_SIZE = 32
NUM_ROUNDS = 20
STEPS_PER_ROUND = 10
NUM_STEPS = NUM_ROUNDS * STEPS_PER_ROUND

WIDTH = 512
BUFFERS = ("none", "finite", "infinite")
METRICS_DELAY_S = 2.0  # a sidecar sends its metrics once in a second

NUM_BLOCKS = 50
STEPS_PER_BLOCK = 20

Batch = tuple[Tensor, Tensor]
Result = dict[str, Any]


@contextmanager
def sync_run(model: nn.Module, num_peers: int, num_rounds: int) -> Iterator[tuple[str, Path]]:
    """Hosts a sync run with the defaults. Yields its invite, and a temporary folder."""
    with scratch_folder("own-loops") as folder:
        run = folder / "run"
        decentra.Swarm.create(run, model, mode="sync", peers=num_peers, rounds=num_rounds)
        with hosting(run) as invite:
            yield invite, folder


def make_swarm(
    invite: str, index: int, model: nn.Module, optimizer: Optimizer, num_steps: int = NUM_STEPS
) -> decentra.Swarm:
    name = f"peer-{index}"
    return decentra.Swarm(
        invite, model, optimizer, name=name, total_steps=num_steps, sidecar=SIDECAR
    )


def run_peers(train: Callable[[int], Result]) -> Result:
    """Calls `train(index)` in a process for each peer, and merges what they return.

    The results are taken as they come, so that a peer's failure ends the one that waits for it.
    """
    fashion.read_images("train")  # exits if they are missing; in a worker, that hangs the pool
    results: Result = {}
    with multiprocessing.get_context("fork").Pool(NUM_PEERS) as pool:
        for result in pool.imap_unordered(train, range(NUM_PEERS)):
            results |= result
    return dict(sorted(results.items()))


def draw_batches(index: int, num_batches: int) -> list[Batch]:
    """Returns a peer's batches, epoch after epoch. The images are split by Dirichlet 0.5."""
    images, labels = fashion.read_images("train")[:NUM_IMAGES]
    rows = fashion.split_rows(labels, "Dirichlet", NUM_PEERS, seed=0)[index]
    generator = torch.Generator().manual_seed(index)
    num_epochs = math.ceil(num_batches * BATCH_SIZE / len(rows))
    epochs = [rows[torch.randperm(len(rows), generator=generator)] for _ in range(num_epochs)]
    batches = torch.cat(epochs).split(BATCH_SIZE)[:num_batches]
    return [(images[batch], labels[batch]) for batch in batches]


def make_optimizer(model: nn.Module) -> Optimizer:
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return SGD(trainable, lr=0.001, momentum=0.9)


def train_step(forward: Callable[[Tensor], Tensor], optimizer: Optimizer, batch: Batch) -> None:
    inputs, labels = batch
    optimizer.zero_grad()
    cross_entropy(forward(inputs), labels).backward()
    optimizer.step()


# The frozen backbone.


def make_frozen_resnet() -> nn.Module:
    """In train mode, the backbone's BatchNorms follow the new data although it is frozen."""
    torch.manual_seed(0)
    model = make_resnet()
    model.get_submodule("resnet").requires_grad_(False)
    return model.train()


def train_head(invite: str, index: int) -> Result:
    """Returns the accuracy of this peer's model after the block."""
    model = make_frozen_resnet()
    optimizer = make_optimizer(model)
    batches = draw_batches(index, NUM_STEPS)
    with make_swarm(invite, index, model, optimizer) as swarm:
        for batch in swarm.batches(batches):
            train_step(partial(classify, model), optimizer, batch)
    return {f"peer-{index}": score_resnet(model.eval())}


def train_by_fedavg() -> nn.Module:
    """Averages the whole state dict after each round. The peers have equally many examples."""
    models = [make_frozen_resnet() for _ in range(NUM_PEERS)]
    optimizers = [make_optimizer(model) for model in models]
    batches = [draw_batches(index, NUM_STEPS) for index in range(NUM_PEERS)]
    for start in range(0, NUM_STEPS, STEPS_PER_ROUND):
        for model, optimizer, own_batches in zip(models, optimizers, batches, strict=True):
            for batch in own_batches[start : start + STEPS_PER_ROUND]:
                train_step(partial(classify, model), optimizer, batch)
        states = [model.state_dict() for model in models]
        average = {name: sum(state[name] for state in states) / NUM_PEERS for name in states[0]}
        for model in models:
            model.load_state_dict(average)
    return models[0]


def measure_backbone() -> Result:
    model: Any = make_frozen_resnet()
    with sync_run(model, NUM_PEERS, NUM_ROUNDS) as (invite, folder):
        peer_accuracies = run_peers(partial(train_head, invite))
        run_decentra("pull", invite, folder / "model")
        pulled_accuracy = score_resnet(type(model).from_pretrained(folder / "model").eval())
    report_progress("training by FedAvg")
    return {
        "peer_accuracies": list(peer_accuracies.values()),
        "pulled_accuracy": pulled_accuracy,
        "fedavg_accuracy": score_resnet(train_by_fedavg().eval()),
    }


# The traffic.


def make_perceptron(buffer: str) -> nn.Module:
    """Returns a model with one of `BUFFERS`. Half of "infinite" is -inf, as in a causal mask."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Flatten(),
        nn.Linear(28 * 28, WIDTH),
        nn.ReLU(),
        nn.Linear(WIDTH, fashion.NUM_CLASSES),
    )
    constants = torch.randn(sum(parameter.numel() for parameter in model.parameters()))
    if buffer == "infinite":
        constants[constants < 0] = -math.inf
    if buffer != "none":
        model.register_buffer("constants", constants)
    return model


def count_bytes(buffer: str, invite: str, index: int) -> Result:
    """Returns the bytes that this peer sends and receives in a round, on average.

    It reads its counters in the middle of the first and of the last slice. Both peers pause
    before that, so that no transfer is under way and the metrics are up to date.
    """
    model = make_perceptron(buffer)
    optimizer = make_optimizer(model)
    batches = draw_batches(index, NUM_STEPS)
    readings_bytes = []
    middle = STEPS_PER_ROUND // 2
    readings = (middle, NUM_STEPS - middle)
    with make_swarm(invite, index, model, optimizer) as swarm:
        for number, batch in enumerate(swarm.batches(batches)):
            if number + 1 in readings:  # metrics arrive between two batches
                time.sleep(METRICS_DELAY_S)
            train_step(model, optimizer, batch)
            if number in readings:
                metrics = swarm.metrics()
                readings_bytes.append(metrics["swarm/sent_bytes"] + metrics["swarm/received_bytes"])
    first_bytes, last_bytes = readings_bytes
    return {f"peer-{index}": (last_bytes - first_bytes) / (NUM_ROUNDS - 1)}


def measure_traffic() -> Result:
    round_bytes = {}
    for buffer in BUFFERS:
        report_progress(f"buffer: {buffer}")
        with sync_run(make_perceptron(buffer), NUM_PEERS, NUM_ROUNDS) as (invite, _):
            round_bytes[buffer] = fmean(run_peers(partial(count_bytes, buffer, invite)).values())
    return {
        "bytes_per_peer_and_round": round_bytes,
        "finite_ratio": round_bytes["finite"] / round_bytes["none"],
        "infinite_ratio": round_bytes["infinite"] / round_bytes["none"],
    }


# The time of a step.


def time_steps(
    model: nn.Module, optimizer: Optimizer, batches: Iterable[Batch], reference: nn.Module
) -> float:
    """Returns the time of a step, in forward and backward passes of `reference`.

    Such a pass follows each step, so a drift of the machine's speed cancels out. The result is
    the median over blocks of steps, which includes work that only some steps do.
    """
    iterator = iter(batches)
    ratios = []
    for _ in range(NUM_BLOCKS):
        steps_s = passes_s = 0.0
        for _ in range(STEPS_PER_BLOCK):
            start_s = time.perf_counter()
            images, labels = batch = next(iterator)
            train_step(model, optimizer, batch)
            middle_s = time.perf_counter()
            reference.zero_grad()
            cross_entropy(reference(images), labels).backward()
            steps_s += middle_s - start_s
            passes_s += time.perf_counter() - middle_s
        ratios.append(steps_s / passes_s)
    return median(ratios)


def measure_step() -> Result:
    """The second timing without `Swarm` shows the noise: its ratio would be 1 without any."""
    torch.manual_seed(0)
    model = fashion.make_lenet()
    optimizer = make_optimizer(model)
    batches = draw_batches(0, STEPS_PER_BLOCK) * NUM_BLOCKS
    time_loop = partial(time_steps, model, optimizer, reference=copy.deepcopy(model))

    before = time_loop(batches)
    inside = {}
    for loop in ("batches", "plain_loop"):
        with sync_run(model, num_peers=1, num_rounds=1) as (invite, _):
            swarm = make_swarm(invite, 0, model, optimizer, num_steps=2 * len(batches)).join()
            try:
                inside[loop] = time_loop(swarm.batches(batches) if loop == "batches" else batches)
                assert swarm.num_rounds == 0, "a round was among the timed steps"
            finally:
                swarm.leave()
    after = time_loop(batches)

    ratios = {f"{loop}_ratio": cost / fmean([before, after]) for loop, cost in inside.items()}
    return ratios | {"control_ratio": after / before}


PARTS = {"backbone": measure_backbone, "traffic": measure_traffic, "step": measure_step}


def main() -> None:
    parser = make_parser(__doc__, quick_help="measure only the traffic")
    parser.add_argument("--only", default=",".join(PARTS))
    args = parser.parse_args()
    torch.set_num_threads(1)
    names = ["traffic"] if args.quick else args.only.split(",")
    figures = {name: PARTS[name]() for name in names}
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
