"""A custom training loop: two peers train a letter classifier, each on a different font style.

    python peers/own_loop.py create my-run   # the organiser, once
    decentra host my-run --invite serif,sans # prints an invite for each peer
    python peers/own_loop.py INVITE serif    # a peer
    python peers/own_loop.py INVITE sans     # the other peer

Only the lines that mention the swarm are specific to decentra. The fonts come with matplotlib.
"""

import sys
from pathlib import Path

import matplotlib
import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentra

NUM_STEPS = 600
LEARNING_RATE = 3e-3
LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
FONTS = {
    "serif": ("DejaVuSerif", "STIXGeneral", "cmr10"),
    "sans": ("DejaVuSans", "DejaVuSansMono", "cmss10"),
}


def draw_glyphs(style: str) -> Tensor:
    """Returns an image of every letter in every font of a style, [fonts, letters, 1, 24, 24]."""
    folder = Path(matplotlib.get_data_path()) / "fonts" / "ttf"
    glyphs = []
    for font_name in FONTS[style]:
        font = ImageFont.truetype(folder / f"{font_name}.ttf", 18)
        for letter in LETTERS:
            picture = Image.new("L", (24, 24))
            ImageDraw.Draw(picture).text((12, 12), letter, fill=255, font=font, anchor="mm")
            glyphs.append(np.asarray(picture, dtype=np.float32) / 255)
    return torch.tensor(np.stack(glyphs)).view(len(FONTS[style]), len(LETTERS), 1, 24, 24)


def sample_batch(glyphs: Tensor, batch_size: int = 64) -> tuple[Tensor, Tensor]:
    """Returns noisy images of letters, each shifted by a few pixels, and their labels."""
    labels = torch.randint(len(LETTERS), (batch_size,))
    fonts = torch.randint(len(glyphs), (batch_size,))
    shifted = []
    for glyph in glyphs[fonts, labels]:
        shifts = torch.randint(-3, 4, (2,)).tolist()
        shifted.append(glyph.roll(shifts, dims=(1, 2)))
    pictures = torch.stack(shifted)
    return pictures + 0.3 * torch.randn_like(pictures), labels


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


@torch.no_grad()
def accuracy(model: nn.Module, style: str) -> float:
    model.eval()
    pictures, labels = sample_batch(draw_glyphs(style), batch_size=2000)
    return (model(pictures).argmax(1) == labels).float().mean().item()


def train(invite: str, style: str) -> None:
    torch.set_num_threads(1)  # the model is tiny, and both peers may share a CPU
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    glyphs = draw_glyphs(style)

    with decentra.Swarm(invite, model, optimizer, name=style) as swarm:
        for _ in swarm.batches(range(NUM_STEPS)):  # or any DataLoader
            pictures, labels = sample_batch(glyphs)
            loss = cross_entropy(model(pictures), labels)
            loss.backward()
            swarm.log({"loss": loss.item()})  # for `decentra status` and `decentra history`
            optimizer.step()
            optimizer.zero_grad()

    scores = [f"{accuracy(model, other):.0%} of {other}" for other in FONTS]
    print(f"{style}: reads {', '.join(scores)}")


if __name__ == "__main__":
    if sys.argv[1] == "create":
        decentra.Swarm.create(sys.argv[2], make_model(), mode="sync", peers=2, rounds=30)
    else:
        train(invite=sys.argv[1], style=sys.argv[2])
