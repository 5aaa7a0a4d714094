"""A training loop of your own in a swarm: read letters in all fonts, while each peer has pictures
of one kind of font only.

    python peers/own_loop.py create my-run      # the organiser, once; then 'decentra host my-run' prints the invite
    python peers/own_loop.py INVITE serif       # a peer
    python peers/own_loop.py INVITE sans        # another one

Only the lines with ``swarm`` in them are about it. The fonts are those that matplotlib brings
along.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import matplotlib
import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont
from torch import nn
from torch.nn.functional import cross_entropy

import decentra

LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
FONTS = {
    "serif": ("DejaVuSerif", "STIXGeneral", "cmr10"),
    "sans": ("DejaVuSans", "DejaVuSansMono", "cmss10"),
}
NUM_STEPS = 600


def pictures(kind: str) -> torch.Tensor:
    """Every letter in every font of a kind, [fonts, letters, 1, 24, 24]."""
    folder = Path(matplotlib.get_data_path()) / "fonts" / "ttf"
    rows = []
    for font in FONTS[kind]:
        face = ImageFont.truetype(folder / f"{font}.ttf", 18)
        for letter in LETTERS:
            picture = Image.new("L", (24, 24))
            ImageDraw.Draw(picture).text((12, 12), letter, fill=255, font=face, anchor="mm")
            rows.append(np.asarray(picture, dtype=np.float32) / 255)
    return torch.tensor(np.stack(rows)).view(len(FONTS[kind]), len(LETTERS), 1, 24, 24)


def batch(known: torch.Tensor, size: int = 64) -> tuple[torch.Tensor, torch.Tensor]:
    """Letters somewhere near the middle, under noise."""
    letters = torch.randint(len(LETTERS), (size,))
    chosen = known[torch.randint(len(known), (size,)), letters]
    moved = torch.stack(
        [one.roll(tuple(torch.randint(-3, 4, (2,)).tolist()), (1, 2)) for one in chosen]
    )
    return moved + 0.3 * torch.randn_like(moved), letters


def batches(known: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    while True:
        yield batch(known)


def make_model() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, stride=2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(800, len(LETTERS)),
    )


def share_read(model: nn.Module, kind: str) -> float:
    """Of letters in these fonts."""
    model.eval()
    with torch.no_grad():
        x, letters = batch(pictures(kind), 2000)
        return float((model(x).argmax(1) == letters).float().mean())


def main(invite: str, kind: str) -> None:
    model = make_model()
    if invite == "create":
        decentra.Swarm.create(kind, model, inner_steps=20)
        return
    known, optimizer = pictures(kind), torch.optim.AdamW(model.parameters(), 3e-3)
    with decentra.Swarm(invite, model, optimizer, name=kind) as swarm:
        for x, letters in swarm.batches(batches(known), NUM_STEPS):
            loss = cross_entropy(model(x), letters)
            loss.backward()
            swarm.loss = loss.item()  # for 'decentra status' and 'history'
            optimizer.step()
            optimizer.zero_grad()
    print(
        f"{kind}: reads "
        + ", ".join(f"{share_read(model, other):.0%} of {other}" for other in FONTS)
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
