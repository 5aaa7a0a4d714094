"""Simulates how much three peers gain from training together if each has only some digit classes.

    python simulate_digits.py

Shapes: B images, D pixels.
"""

from functools import partial
from tempfile import TemporaryDirectory

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import decentra

DIGITS = {"anna": (0, 1, 2, 3, 4, 5), "ben": (6, 7, 8), "cleo": (9,)}
NUM_TRAINING_IMAGES = 1400
OPTIMIZER = partial(torch.optim.AdamW, lr=0.02)


def images_by_peer(rows: slice) -> dict[str, TensorDataset]:
    pixels, labels = load_digits(return_X_y=True)
    images_BD = torch.tensor(pixels[rows], dtype=torch.float32) / 16
    labels_B = torch.tensor(labels[rows])
    images = {}
    for peer, digits in DIGITS.items():
        is_own_B = torch.isin(labels_B, torch.tensor(digits))
        images[peer] = TensorDataset(images_BD[is_own_B], labels_B[is_own_B])
    return images


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    images_BD, labels_B = batch
    return nn.functional.cross_entropy(model(images_BD), labels_B)


def evaluate(model: nn.Module, loader: DataLoader) -> dict[str, float]:
    hits = [model(images_BD).argmax(dim=1) == labels_B for images_BD, labels_B in loader]
    return {"accuracy": torch.cat(hits).float().mean().item()}


def main() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    with TemporaryDirectory() as run:
        decentra.Swarm.create(run, model, mode="sync", rounds=100)
        report = decentra.simulate(
            run,
            model,
            train=images_by_peer(slice(NUM_TRAINING_IMAGES)),
            test=images_by_peer(slice(NUM_TRAINING_IMAGES, None)),
            optimizer=OPTIMIZER,
            loss=loss,
            evaluate=evaluate,
            epochs=15,
            num_seeds=3,
        )
    print(report)


if __name__ == "__main__":
    main()
