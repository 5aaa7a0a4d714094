"""A short training of a decoder, outside any run: for tests that need a model that has learnt
something.
"""

from __future__ import annotations

from decentra.config import TrainSpec
from decentra.data.windows import WindowSource
from decentra.model.decoder import Decoder
from decentra.model.optimizer import AdamW
from decentra.training.pretrain import step


def train(
    model: Decoder, source: WindowSource, steps: int, *, lr: float = 1.4e-3, batch_size: int = 8
) -> None:
    """In place."""
    model.train()
    rules = TrainSpec()
    optimizer = AdamW(model.parameters(), rules)
    for number in range(steps):
        assert (
            step(
                model,
                optimizer,
                source.next_batch(batch_size),
                lr * min(1.0, (number + 1) / 10),
                rules.grad_clip,
            )
            is not None
        )
    model.eval()
