"""A run of two peers, of which one has far fewer steps than the other.

Two real peers classify handwritten digits. Peer a has the original images and makes 100 steps.
Peer b has the transposed images and makes 600. There is a round every 10 steps.

They train with one of two loops:
    plain    With `Swarm.batches`, peer a trains on until b has finished.
    trainer  With the `max_steps` of a `Trainer`, peer a stops. Until b has finished, it offers
             deltas that lead back to its last weights.

Shapes: B images, D pixels, C classes.
"""

from __future__ import annotations

import json
import sys
import tempfile
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import decentra
from decentra.runs.run_dir import RunDir
from tests.bench.launcher import Launcher, final_result

NUM_STEPS = {"a": 100, "b": 600}
INNER_STEPS = 10
BATCH_SIZE = 32
LEARNING_RATE = 1e-3
NUM_TRAINING_IMAGES = 1400
# The peers wait for each round, so the result does not depend on the machine's speed.
SETTINGS = ("rounds.overlap=false", "rounds.min_interval_s=0", "rounds.straggler_timeout_s=60")


class DigitClassifier(nn.Module):
    """A small MLP with the interface that the `Trainer` of transformers expects."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits_BC = self.layers(x)
        return {"loss": cross_entropy(logits_BC, labels), "logits": logits_BC}


def make_model(seed: int) -> DigitClassifier:
    torch.manual_seed(seed)
    return DigitClassifier()


def shuffled_digits(peer: str) -> tuple[Tensor, Tensor]:
    """Returns a peer's images, [B, D], and their labels, [B]."""
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    images = torch.tensor(pixels, dtype=torch.float32).view(-1, 8, 8) / 16
    if peer != "a":
        images = images.transpose(1, 2)
    order_B = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return images.flatten(1)[order_B], torch.tensor(labels)[order_B]


def training_rows(peer: str) -> list[dict[str, Tensor]]:
    x_BD, labels_B = shuffled_digits(peer)
    return [{"x": x_BD[index], "labels": labels_B[index]} for index in range(NUM_TRAINING_IMAGES)]


@torch.no_grad()
def held_out_accuracy(model: DigitClassifier, peer: str) -> float:
    x_BD, labels_B = shuffled_digits(peer)
    predictions_B = model.layers(x_BD[NUM_TRAINING_IMAGES:]).argmax(dim=1)
    is_correct_B = predictions_B == labels_B[NUM_TRAINING_IMAGES:]
    return round(is_correct_B.float().mean().item(), 3)


def train_with_plain_loop(model: nn.Module, rows: Any, invite: str, name: str, seed: int) -> None:
    torch.manual_seed(seed)
    loader = DataLoader(rows, BATCH_SIZE, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    with decentra.Swarm(invite, model, optimizer, name=name, min_peers=2) as swarm:
        for batch in swarm.batches(loader, NUM_STEPS[name]):
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def train_with_trainer(model: nn.Module, rows: Any, invite: str, name: str, seed: int) -> None:
    from transformers import Trainer, TrainingArguments

    with tempfile.TemporaryDirectory() as folder:
        args = TrainingArguments(
            output_dir=folder,
            max_steps=NUM_STEPS[name],
            per_device_train_batch_size=BATCH_SIZE,
            learning_rate=LEARNING_RATE,
            lr_scheduler_type="constant",
            seed=seed,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            use_cpu=True,
            logging_steps=100,
        )
        callback = decentra.SwarmCallback(invite, name=name, min_peers=2)
        Trainer(model, args, train_dataset=rows, callbacks=[callback]).train()


def run_peer(loop: str, invite: str, name: str, seed: int) -> None:
    """Trains in this process, and prints the accuracies and a fingerprint of the weights."""
    torch.set_num_threads(1)
    model = make_model(seed)
    train = train_with_plain_loop if loop == "plain" else train_with_trainer
    train(model, training_rows(name), invite, name, seed=seed + ord(name))
    result = {
        "accuracies": {peer: held_out_accuracy(model, peer) for peer in NUM_STEPS},
        "weights": [parameter.double().sum().item() for parameter in model.parameters()],
    }
    print(json.dumps(result))


def train_together(launcher: Launcher, loop: str, seed: int) -> dict[str, Any]:
    """Runs a host and both peers to their end, and returns the accuracy on the images of each."""
    run = RunDir(launcher.folder / f"{loop}-{seed}")
    decentra.Swarm.create(run.root, make_model(seed), inner_steps=INNER_STEPS, settings=SETTINGS)
    host, invite = launcher.start_host(run)
    peers = [
        launcher.start_module(name, __name__, loop, invite, name, str(seed)) for name in NUM_STEPS
    ]
    result_a, result_b = map(final_result, peers)
    host.terminate()
    host.wait()
    return {
        "on_a": result_a["accuracies"]["a"],
        "on_b": result_a["accuracies"]["b"],
        "is_one_model": result_a == result_b,
    }


if __name__ == "__main__":
    run_peer(loop=sys.argv[1], invite=sys.argv[2], name=sys.argv[3], seed=int(sys.argv[4]))
