"""Tabular regression: two peers each have half of an elevation map, and together learn all of it.

    python peers/own_table.py create my-run   # the organiser, once
    decentra host my-run --uses 2             # prints an invite for two peers
    python peers/own_table.py INVITE west     # a peer
    python peers/own_table.py INVITE east     # the other peer

The data ships with matplotlib: 10,920 rows of longitude, latitude and elevation around Vancouver.
"""

import sys

import numpy as np
import torch
from matplotlib import cbook
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import decentra

NUM_STEPS = 1500
HALVES = ("west", "east")


def load_table(half: str) -> tuple[Tensor, Tensor]:
    """Returns the coordinates, [rows, 2] from -1 to 1, and their elevations, [rows, 1] in km."""
    heights_m = cbook.get_sample_data("topobathy.npz")["topo"]
    num_rows, num_columns = heights_m.shape
    y, x = np.meshgrid(np.linspace(-1, 1, num_rows), np.linspace(-1, 1, num_columns), indexing="ij")
    is_chosen = x < 0 if half == "west" else x >= 0
    places = torch.tensor(np.stack([x[is_chosen], y[is_chosen]], 1), dtype=torch.float32)
    heights_km = torch.tensor(heights_m[is_chosen])[:, None] / 1000
    return places, heights_km


class HeightMap(nn.Module):
    """A small MLP on random Fourier features of the coordinates."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("frequencies", 4 * torch.randn(2, 64))  # synchronised on joining
        self.layers = nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 1))

    def forward(self, places: Tensor) -> Tensor:
        angles = places @ self.frequencies
        return self.layers(torch.cat([angles.sin(), angles.cos()], 1))


@torch.no_grad()
def mean_error_m(model: HeightMap, half: str) -> float:
    places, heights_km = load_table(half)
    return 1000 * (model(places) - heights_km).abs().mean().item()


def train(invite: str, half: str) -> None:
    model = HeightMap()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    loader = DataLoader(TensorDataset(*load_table(half)), batch_size=256, shuffle=True)

    with decentra.Swarm(invite, model, optimizer, name=half) as swarm:
        for places, heights_km in swarm.batches(loader, NUM_STEPS):
            mse_loss(model(places), heights_km).backward()
            optimizer.step()
            optimizer.zero_grad()

    errors = [f"{mean_error_m(model, other):.0f} m in the {other}" for other in HALVES]
    print(f"{half}: mean absolute error {', '.join(errors)}")


if __name__ == "__main__":
    if sys.argv[1] == "create":
        decentra.Swarm.create(sys.argv[2], HeightMap(), mode="sync", peers=2, rounds=75)
    else:
        train(invite=sys.argv[1], half=sys.argv[2])
