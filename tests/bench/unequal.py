"""Two peers with different data, of which one has far fewer steps to do: what the model knows in
the end of the data of each.

    python -m tests.bench.unequal --json [--seeds 3]

Handwritten digits, with real processes on loopback: peer a has the pictures as they are and does
100 steps, b has them transposed and does 600. A round every 10 steps. For each kind of loop and
seed the accuracy on held-out pictures of a and of b, and whether both ended with the same model:

plain loop      ``Swarm.batches``: a trains on until b is done
Trainer         ``max_steps``: a stops, and offers the way back to its last weights until b is done
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentra
from tests.bench.measure import arguments, machine, show

NUM_STEPS = {"a": 100, "b": 600}
INNER_STEPS, BATCH, RATE, NUM_TRAINED = 10, 32, 1e-3, 1400
LOOPS = ("plain", "trainer")
# peers wait for rounds, so that the result does not depend on how fast the machine is
SETTINGS = ("rounds.overlap=false", "rounds.every_s=0", "rounds.cut_off_s=60")
CLI = (sys.executable, "-m", "decentra.cli.main")


def pictures(of: str) -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """To train with, and held out: [pictures, 64] and what they show."""
    from sklearn.datasets import load_digits

    data, labels = load_digits(return_X_y=True)
    images, digits = (
        torch.tensor(data, dtype=torch.float32).view(-1, 8, 8) / 16,
        torch.tensor(labels),
    )
    order = torch.randperm(len(digits), generator=torch.Generator().manual_seed(0))
    x = (images if of == "a" else images.transpose(1, 2)).flatten(1)
    return (x[order[:NUM_TRAINED]], digits[order[:NUM_TRAINED]]), (
        x[order[NUM_TRAINED:]],
        digits[order[NUM_TRAINED:]],
    )


class Reader(nn.Module):
    """Returns what the ``Trainer`` of transformers expects."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.layers(x)
        return {"loss": cross_entropy(logits, labels), "logits": logits}


def make_model(seed: int) -> Reader:
    torch.manual_seed(seed)
    return Reader()


def accuracies(model: Reader) -> list[float]:
    with torch.no_grad():
        return [
            round(float((model.layers(x).argmax(1) == y).float().mean()), 3)
            for of in NUM_STEPS
            for x, y in [pictures(of)[1]]
        ]


# ---------------------------------------------------------------- a peer's script


def train(loop: str, invite: str, name: str, seed: int) -> None:
    torch.set_num_threads(1)
    model, rows = (
        make_model(seed),
        [{"x": x, "labels": y} for x, y in zip(*pictures(name)[0], strict=True)],
    )
    train_with = train_plainly if loop == "plain" else train_with_trainer
    train_with(model, rows, invite, name, seed)
    print(
        json.dumps(
            {
                "accuracies": accuracies(model),
                "weights": [float(p.double().sum()) for p in model.parameters()],
            }
        )
    )


def train_plainly(
    model: Reader, rows: Sequence[dict[str, Tensor]], invite: str, name: str, seed: int
) -> None:
    torch.manual_seed(seed + ord(name))
    loader = torch.utils.data.DataLoader(rows, BATCH, shuffle=True)  # type: ignore[arg-type]
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    with decentra.Swarm(invite, model, optimizer, name=name, min_peers=2) as swarm:
        for batch in swarm.batches(loader, NUM_STEPS[name]):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def train_with_trainer(
    model: Reader, rows: Sequence[dict[str, Tensor]], invite: str, name: str, seed: int
) -> None:
    from transformers import Trainer, TrainingArguments

    with tempfile.TemporaryDirectory() as folder:
        args = TrainingArguments(
            folder,
            max_steps=NUM_STEPS[name],
            per_device_train_batch_size=BATCH,
            learning_rate=RATE,
            lr_scheduler_type="constant",
            seed=seed + ord(name),
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            use_cpu=True,
            logging_steps=100,
        )
        Trainer(
            model,
            args,
            train_dataset=rows,
            callbacks=[decentra.SwarmCallback(invite, name=name, min_peers=2)],
        ).train()  # type: ignore[arg-type]


# ---------------------------------------------------------------- a swarm


def together(here: Any, loop: str, seed: int) -> dict[str, Any]:
    run = here.folder / f"{loop}-{seed}"
    decentra.Swarm.create(run, make_model(seed), inner_steps=INNER_STEPS, settings=SETTINGS)
    where = [
        "--address",
        "127.0.0.1",
        "--listen",
        "127.0.0.1",
        "--bootstrap-port",
        "0",
        "--service-port",
        "0",
    ]
    host = here.start("", [*CLI, "host", str(run), *where, "--json", "--log-json"], run.name)
    invite = json.loads(host.stdout.readline())["invite"]
    script = [sys.executable, "-m", "tests.bench.unequal", "peer", loop, invite]
    peers = [here.start("", [*script, name, str(seed)], f"{run.name}-{name}") for name in NUM_STEPS]
    a, b = (ended(peer) for peer in peers)
    host.terminate()
    host.wait()
    return {
        "loop": loop,
        "seed": seed,
        "on_a": a["accuracies"][0],
        "on_b": a["accuracies"][1],
        "is_one_model": a == b,
    }


def ended(process: subprocess.Popen[str]) -> dict[str, Any]:
    out, _ = process.communicate()
    if process.returncode:
        raise SystemExit(f"a peer ended with {process.returncode}")
    found: dict[str, Any] = json.loads(out.splitlines()[-1])
    return found


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--loop", choices=LOOPS, help="default: both")


def rows(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    from tests.bench.round import Place

    with tempfile.TemporaryDirectory(prefix="decentra-unequal-") as folder:
        here = Place(None, Path(folder))
        for loop in LOOPS if options.loop is None else [options.loop]:
            for seed in range(1 if options.quick else options.seeds):
                yield together(here, loop, seed)
        here.close()


def main(options: argparse.Namespace) -> dict[str, Any]:
    return {"rows": list(rows(options)), "steps": NUM_STEPS, "machine": machine()}


if __name__ == "__main__":
    if sys.argv[1:2] == ["peer"]:
        _, _, loop, invite, name, seed = sys.argv
        train(loop, invite, name, int(seed))
    else:
        given = arguments(str(__doc__), None, add_options)
        show(main(given), given.json)
