"""One of four peers that fine-tune all weights of a pretrained model, each in its own loop.

    python -m tests.bench.federated_peer TASK INVITE INDEX

    ResNet-18   4,000 images of Fashion-MNIST; SGD with momentum, and an epoch in each of 5 rounds
    MiniLM      3,000 rows of Banking77; a `Trainer` with its default arguments, and 6 rounds

Both are split by Dirichlet 0.5.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset

import decentra
from tests.bench import banking, fashion

NUM_PEERS = 4
RESNET = "microsoft/resnet-18"
NUM_IMAGES = 4000
IMAGE_EPOCHS = 5
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
INTENTS = sorted({row["completion"] for row in banking.read_rows("test-all")})
SIDECAR = decentra.SidecarOptions(through_host=True)


@dataclass(frozen=True)
class Task:
    """A model, a peer's loop for it, and its accuracy on test rows."""

    num_rounds: int
    make_model: Callable[[], nn.Module]
    train: Callable[[nn.Module, str, int], None]
    score: Callable[[nn.Module], float]


def own_rows(labels: Tensor, index: int) -> list[int]:
    return fashion.split_rows(labels, "Dirichlet", NUM_PEERS, seed=0)[index].tolist()


def classify(model: nn.Module, grey_images: Tensor) -> Tensor:
    return model(grey_images.expand(-1, 3, -1, -1)).logits


def train_resnet(model: nn.Module, invite: str, index: int) -> None:
    dataset = fashion.read_images("train")
    _, all_labels = dataset[:NUM_IMAGES]
    mine = Subset(dataset, own_rows(all_labels, index))
    loader = DataLoader(mine, batch_size=32, shuffle=True, drop_last=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)
    model.train()
    with decentra.Swarm(invite, model, optimizer, name=f"peer-{index}", sidecar=SIDECAR) as swarm:
        for images, labels in swarm.batches(loader, num_steps=IMAGE_EPOCHS * len(loader)):
            nn.functional.cross_entropy(classify(model, images), labels).backward()
            optimizer.step()
            optimizer.zero_grad()


@torch.no_grad()
def score_resnet(model: nn.Module) -> float:
    images, labels = fashion.read_images("test")[:NUM_IMAGES]
    logits = torch.cat([classify(model, batch) for batch in images.split(200)])
    return float((logits.argmax(dim=1) == labels).float().mean())


def encode(rows: list[banking.Row], tokenizer: Any) -> list[dict[str, Any]]:
    encoded = []
    for row in rows:
        message = row["prompt"].removesuffix("\nIntent:")
        encoded.append({**tokenizer(message), "labels": INTENTS.index(row["completion"])})
    return encoded


def train_encoder(model: nn.Module, invite: str, index: int) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(ENCODER)
    desks = banking.desks_by_topic(has_more_rows=True)
    rows = encode(list(chain.from_iterable(desks.values())), tokenizer)
    labels = torch.tensor([row["labels"] for row in rows])
    callback = decentra.SwarmCallback(invite, name=f"peer-{index}", sidecar=SIDECAR)
    with TemporaryDirectory() as folder:
        trainer = transformers.Trainer(
            model,
            transformers.TrainingArguments(folder),
            train_dataset=Subset(rows, own_rows(labels, index)),
            processing_class=tokenizer,
            callbacks=[callback],
        )
        callback.train(trainer)


@torch.no_grad()
def score_encoder(model: nn.Module) -> float:
    tokenizer = transformers.AutoTokenizer.from_pretrained(ENCODER)
    rows = encode(banking.read_rows("test-all"), tokenizer)
    pad = transformers.DataCollatorWithPadding(tokenizer)
    loader = DataLoader(rows, batch_size=16, collate_fn=pad)
    hits = [model(**batch).logits.argmax(dim=1) == batch["labels"] for batch in loader]
    return float(torch.cat(hits).float().mean())


def make_resnet() -> nn.Module:
    return transformers.AutoModelForImageClassification.from_pretrained(
        RESNET, num_labels=fashion.NUM_CLASSES, ignore_mismatched_sizes=True
    )


def make_encoder() -> nn.Module:
    return transformers.AutoModelForSequenceClassification.from_pretrained(
        ENCODER, num_labels=len(INTENTS)
    )


TASKS = {
    "ResNet-18": Task(IMAGE_EPOCHS, make_resnet, train_resnet, score_resnet),
    "MiniLM": Task(6, make_encoder, train_encoder, score_encoder),
}


def main() -> None:
    task_name, invite, index = sys.argv[1:]
    task = TASKS[task_name]
    task.train(task.make_model(), invite, int(index))


if __name__ == "__main__":
    main()
