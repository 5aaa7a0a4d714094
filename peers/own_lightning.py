"""A LightningModule in a swarm: two peers learn sums, each from numbers of its own range.

    python peers/own_lightning.py create my-run      # the organiser, once; then 'decentra host my-run' prints the invite
    python peers/own_lightning.py INVITE small       # a peer
    python peers/own_lightning.py INVITE large       # another one

``InSwarm`` is all there is about it: copy it. Needs `pip install lightning`.
"""

import sys
from typing import Any

import lightning
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import decentra

NUM_EPOCHS = 30


class InSwarm(lightning.Callback):
    """Of a module with one optimizer."""

    def __init__(self, invite: str, **options: Any) -> None:
        self.invite, self.options = invite, options

    def on_train_start(
        self, trainer: lightning.Trainer, pl_module: lightning.LightningModule
    ) -> None:
        self.swarm = decentra.Swarm(
            self.invite, pl_module, trainer.optimizers[0], **self.options
        ).join()

    def on_train_batch_end(self, trainer: lightning.Trainer, *_: Any) -> None:
        trainer.should_stop |= self.swarm.is_over

    def on_train_end(self, *_: Any) -> None:
        self.swarm.finish()

    def on_exception(self, *_: Any) -> None:  # Ctrl-C, too
        self.swarm.leave()


class Adder(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x)  # type: ignore[no-any-return]

    def training_step(self, batch: list[Tensor]) -> Tensor:
        x, y = batch
        return mse_loss(self(x), y)  # through forward, where the swarm counts examples

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 3e-3)


def sums(of: str) -> TensorDataset:
    """Of two numbers between 0 and 1, or between 1 and 2."""
    x = torch.rand(1024, 2) + (of == "large")
    return TensorDataset(x, x.sum(1, keepdim=True))


def main(invite: str, name: str) -> None:
    module = Adder()
    if invite == "create":
        decentra.Swarm.create(name, module, inner_steps=20)
        return
    trainer = lightning.Trainer(
        max_epochs=NUM_EPOCHS,
        accelerator="cpu",
        callbacks=[InSwarm(invite, name=name)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, DataLoader(sums(name), 32, shuffle=True))
    with torch.no_grad():
        errors = {
            of: mse_loss(module.layers(x), y).item() ** 0.5
            for of in ("small", "large")
            for x, y in [sums(of).tensors]
        }
    print(
        f"{name}: wrong by "
        + ", ".join(f"{error:.3f} for {of} numbers" for of, error in errors.items())
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
