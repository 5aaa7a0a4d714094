"""A table in a swarm: heights of the land around Vancouver, of which each peer has measured one
half, and both end with one map.

    python peers/own_table.py create my-run      # the organiser, once; then 'decentra host my-run' prints the invite
    python peers/own_table.py INVITE west        # a peer
    python peers/own_table.py INVITE east        # another one

The table comes with matplotlib: 10,920 rows of longitude, latitude and metres above the sea.
"""

import sys

import numpy as np
import torch
from matplotlib import cbook
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import decentra

NUM_STEPS = 1500


def table(half: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Where, [rows, 2] from -1 to 1, and how high, [rows, 1] in km."""
    data = cbook.get_sample_data("topobathy.npz")
    rows, columns = data["topo"].shape
    y, x = np.meshgrid(np.linspace(-1, 1, rows), np.linspace(-1, 1, columns), indexing="ij")
    chosen = x < 0 if half == "west" else x >= 0
    where = np.stack([x[chosen], y[chosen]], 1)
    return torch.tensor(where, dtype=torch.float32), torch.tensor(data["topo"][chosen])[
        :, None
    ] / 1000


class Map(nn.Module):
    """Waves over the land, and a network that reads them."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer(
            "waves", 4 * torch.randn(2, 64, generator=torch.Generator().manual_seed(0))
        )
        self.layers = nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 1))

    def forward(self, where: torch.Tensor) -> torch.Tensor:
        angles = where @ self.waves
        return self.layers(torch.cat([angles.sin(), angles.cos()], 1))


def main(invite: str, half: str) -> None:
    model = Map()
    if invite == "create":
        decentra.Swarm.create(half, model, inner_steps=20)
        return
    loader = DataLoader(TensorDataset(*table(half)), 256, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    with decentra.Swarm(invite, model, optimizer, name=half) as swarm:
        for x, y in swarm.batches(loader, NUM_STEPS):
            mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
    with torch.no_grad():
        errors = {
            one: 1000 * (model(x) - y).abs().mean().item()
            for one in ("west", "east")
            for x, y in [table(one)]
        }
    print(
        f"{half}: wrong by "
        + ", ".join(f"{error:.0f} m in the {one}" for one, error in errors.items())
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
