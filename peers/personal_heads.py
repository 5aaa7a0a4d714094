"""Compares personal heads (FedPer, arXiv 1912.00818) with sharing everything and training alone.

    python personal_heads.py

Each of six peers has a small set of handwritten digits, and its own permutation of the ten labels.

Shapes: B images, D pixels, C classes.
"""

from functools import partial
from statistics import fmean
from tempfile import TemporaryDirectory

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import decentra

PEERS = ("anna", "ben", "cleo", "dan", "eva", "finn")
NUM_TRAINING_IMAGES = 60  # per peer
NUM_EPOCHS = 100
NUM_SEEDS = 3


def split_images() -> tuple[dict[str, TensorDataset], dict[str, TensorDataset]]:
    """Returns each peer's training images and test images."""
    pixels, digits = load_digits(return_X_y=True)
    order_B = torch.randperm(len(digits))
    train = {}
    test = {}
    for peer, rows in zip(PEERS, order_B.chunk(len(PEERS)), strict=True):
        labels_C = torch.randperm(10)
        images_BD = torch.tensor(pixels[rows], dtype=torch.float32) / 16
        images = TensorDataset(images_BD, labels_C[digits[rows]])
        train[peer] = TensorDataset(*images[:NUM_TRAINING_IMAGES])
        test[peer] = TensorDataset(*images[NUM_TRAINING_IMAGES:])
    return train, test


def make_model() -> nn.Module:
    model = nn.Sequential()
    model.add_module("body", nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 16)))
    model.add_module("head", nn.Linear(16, 10))
    return model


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    images_BD, labels_B = batch
    return nn.functional.cross_entropy(model(images_BD), labels_B)


def evaluate(model: nn.Module, loader: DataLoader) -> dict[str, float]:
    hits = [model(images_BD).argmax(dim=1) == labels_B for images_BD, labels_B in loader]
    return {"accuracy": torch.cat(hits).float().mean().item()}


def accuracy_of(arm: str, personal: list[str]) -> float:
    """Returns each peer's accuracy on its own test images, averaged over peers and seeds."""
    torch.manual_seed(0)
    train, test = split_images()
    model = make_model()
    with TemporaryDirectory() as run:
        decentra.Swarm.create(run, model, mode="sync", rounds=50, personal=personal)
        report = decentra.simulate(
            run,
            model,
            train,
            test,
            optimizer=partial(torch.optim.AdamW, lr=0.01),
            loss=loss,
            evaluate=evaluate,
            epochs=NUM_EPOCHS,
            arms=[arm],
            num_seeds=NUM_SEEDS,
        )
    return fmean(report.mean(peer, arm, peer)["accuracy"] for peer in PEERS)


def main() -> None:
    accuracies = {
        "alone": accuracy_of("alone", personal=[]),
        "everything shared": accuracy_of("together", personal=[]),
        "personal heads": accuracy_of("together", personal=["head"]),
    }
    for name, accuracy in accuracies.items():
        print(f"{name:20}{accuracy:.1%}")


if __name__ == "__main__":
    main()
