"""A custom training loop with gradient accumulation, which every release can run.

python loop.py create FOLDER
python loop.py train INVITE NAME FOLDER DECLARED_BATCHES_PER_STEP [LAST_STEP]
"""

import sys
import time
from pathlib import Path

import torch

from decentra import SidecarOptions, Swarm

NUM_STEPS = 24
BATCHES_PER_STEP = 2


def train(
    model: torch.nn.Module, invite: str, name: str, folder: str, declared: str, last_step: str = ""
) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    torch.manual_seed(len(name))
    batches = list(torch.randn(NUM_STEPS * BATCHES_PER_STEP, 4, 16))
    sidecar = SidecarOptions(dir=folder, through_host=True)
    with Swarm(
        invite, model, optimizer, name=name, total_steps=NUM_STEPS, sidecar=sidecar
    ) as swarm:
        remaining = swarm.batches(batches, batches_per_step=int(declared))
        for index, x_BD in enumerate(remaining, start=1):
            loss = (model(x_BD) - x_BD[:, :8]).square().mean()
            loss.backward()
            if index % BATCHES_PER_STEP == 0:
                optimizer.step()
                optimizer.zero_grad()
                swarm.log({"loss": loss.item()})
            if last_step and index == BATCHES_PER_STEP * int(last_step):
                while len(list(Path(folder).glob("files/*"))) < 2:  # `pull` needs them
                    time.sleep(0.1)
                raise SystemExit(0)


if __name__ == "__main__":
    torch.manual_seed(0)
    linear = torch.nn.Linear(16, 8)
    if sys.argv[1] == "create":
        settings = {"outer": {"optimizer": "nesterov"}}
        Swarm.create(sys.argv[2], linear, mode="sync", rounds=6, peers=1, settings=settings)
    else:
        train(linear, *sys.argv[2:])
