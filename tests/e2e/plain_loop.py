"""A small training loop as a user would write it; ``test_own_loops.py`` starts it. Half of ten
classes of points are this peer's; it is asked for all.

plain_loop.py INVITE NAME FIRST_CLASS [wide] [mixture] [workers] [ranks] [NUM_STEPS]

With a number of steps it waits until the others did theirs; else it trains until the run is over.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import sys

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

import decentra

NUM_CLASSES, NUM_STEPS = 10, 100_000


class Points(Dataset[tuple[Tensor, int]]):
    """Of five classes from ``first`` on."""

    def __init__(self, first: int) -> None:
        self.centres = torch.randn(NUM_CLASSES, 32, generator=torch.Generator().manual_seed(0))
        self.first = first

    def __len__(self) -> int:
        return 32 * NUM_STEPS

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        kind = self.first + index % (NUM_CLASSES // 2)
        return self.centres[kind] + torch.randn(32), kind


def make_model(width: int = 32) -> nn.Module:
    return nn.Sequential(
        nn.Linear(32, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, NUM_CLASSES)
    )


class Mixture(nn.Module):
    """Four experts, all of which every point goes to, weighed by a router."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(32, 4)
        self.experts = nn.ModuleList(make_model() for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        weights = self.router(x).softmax(1)
        return sum(weights[:, i, None] * expert(x) for i, expert in enumerate(self.experts))


def loss_on_all(model: nn.Module) -> float:
    model.eval()
    classes = torch.arange(NUM_CLASSES).repeat(50)
    return cross_entropy(
        model(Points(0).centres[classes] + torch.randn(len(classes), 32)), classes
    ).item()


def main(invite: str, name: str, first: str, *options: str) -> None:
    torch.manual_seed(int(first))
    model = Mixture() if "mixture" in options else make_model(48 if "wide" in options else 32)
    if "ranks" in options:  # as torchrun starts them
        torch.distributed.init_process_group("gloo")
        torch.manual_seed(torch.distributed.get_rank())
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    loader = DataLoader(Points(int(first)), 32, num_workers=2 if "workers" in options else 0)
    num_steps = next((int(option) for option in options if option.isdecimal()), None)
    with decentra.Swarm(invite, model, optimizer, name=name) as swarm:
        print("joined", flush=True)
        for x, classes in itertools.islice(loader, num_steps):
            cross_entropy(model(x), classes).backward()
            optimizer.step()
            optimizer.zero_grad()
            if swarm.is_over:
                break
        frozen = [name for name, p in model.named_parameters() if not p.requires_grad]
    weights = hashlib.sha256(
        b"".join(
            t.numpy().tobytes()
            for _, t in sorted(model.state_dict().items())
            if t.is_floating_point()
        )
    )
    found = {
        "reason": swarm.reason,
        "weights": weights.hexdigest(),
        "loss": loss_on_all(model),
        "frozen": frozen,
        "torch": torch.__version__,
    }
    print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
