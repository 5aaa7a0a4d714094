"""PyTorch Lightning: two peers train a model to add numbers, each on a different range of inputs.

    python peers/own_lightning.py create my-run   # the organiser, once
    decentra host my-run --uses 2                 # prints an invite for two peers
    python peers/own_lightning.py INVITE small    # a peer
    python peers/own_lightning.py INVITE large    # the other peer

Copy `LightningSwarmCallback` and `SwarmLoader` into your script. Requires `pip install lightning`.
"""

import math
import sys
from collections.abc import Iterator
from typing import Any

import lightning
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import decentra
from decentra.errors import ConfigError

NUM_EPOCHS = 30
SMALLEST_NUMBER = {"small": 0.0, "large": 1.0}


class LightningSwarmCallback(lightning.Callback):
    """Connects a module with a single optimizer to a run. `options` are passed to `Swarm`."""

    def __init__(self, invite: str, **options: Any) -> None:
        self.invite = invite
        self.options = options

    def on_train_start(
        self, trainer: lightning.Trainer, pl_module: lightning.LightningModule
    ) -> None:
        optimizer = trainer.optimizers[0]
        num_steps = trainer.estimated_stepping_batches  # -1 or inf for unlimited training
        total_steps = int(num_steps) if 0 < num_steps < math.inf else None
        options = {"total_steps": total_steps} | self.options
        self.swarm = decentra.Swarm(self.invite, pl_module, optimizer, **options)
        self.batches_per_step = trainer.accumulate_grad_batches
        self.swarm.join()
        if self.swarm.is_sync:  # resume at the run's position, not at the checkpoint's
            trainer.fit_loop.epoch_progress.current.reset()
            trainer.fit_loop.epoch_loop.batch_progress.current.reset()

    def on_train_batch_start(self, trainer: lightning.Trainer, *_: Any) -> None:
        was_interrupted = self.swarm.next_step != self.swarm.num_steps
        if was_interrupted and not isinstance(trainer.train_dataloader, SwarmLoader):
            raise ConfigError(
                f"the run resumes at this peer's step {self.swarm.next_step}. To skip to that "
                "step's data, use trainer.fit(module, SwarmLoader(callback, loader))"
            )
        if was_interrupted:
            self._catch_up_schedulers(trainer)

    def on_train_batch_end(self, trainer: lightning.Trainer, *_: Any) -> None:
        if trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs:
            self.swarm.finish()  # before Lightning validates and saves the model
        trainer.should_stop |= self.swarm.is_over

    def on_train_end(self, *_: Any) -> None:
        self.swarm.finish()

    def on_exception(self, *_: Any) -> None:  # also called for Ctrl-C
        self.swarm.leave()

    def _catch_up_schedulers(self, trainer: lightning.Trainer) -> None:
        """Steps the schedulers for the batches and epochs that were skipped when resuming."""
        positions = {"step": self.swarm.next_step, "epoch": trainer.current_epoch}
        for config in trainer.lr_scheduler_configs:
            num_due = positions[config.interval] // config.frequency
            num_made = getattr(config.scheduler, "last_epoch", num_due)
            for _ in range(0 if config.reduce_on_plateau else num_due - num_made):
                config.scheduler.step()


class SwarmLoader:
    """Wraps a loader so that it resumes at the right batch in a synchronous run.

    With several devices, you must add a `DistributedSampler` to the loader yourself.
    """

    def __init__(self, callback: LightningSwarmCallback, loader: DataLoader) -> None:
        self.callback = callback
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        callback = self.callback
        yield from callback.swarm.batches(
            self.loader,
            batches_per_step=callback.batches_per_step,
            steps_per_epoch=math.ceil(len(self.loader) / callback.batches_per_step),
        )


class Adder(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, pairs: Tensor) -> Tensor:
        return self.layers(pairs)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        pairs, sums = batch
        return mse_loss(self(pairs), sums)  # call `self`, so that the swarm can count the examples

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


def make_dataset(size: str) -> TensorDataset:
    """Returns pairs of numbers and their sums: "small" from 0 to 1, "large" from 1 to 2."""
    pairs = torch.rand(1024, 2) + SMALLEST_NUMBER[size]
    return TensorDataset(pairs, pairs.sum(1, keepdim=True))


@torch.no_grad()
def rms_error(module: Adder, size: str) -> float:
    pairs, sums = make_dataset(size).tensors
    return mse_loss(module(pairs), sums).sqrt().item()


def train(invite: str, size: str) -> None:
    module = Adder()
    callback = LightningSwarmCallback(invite, name=size)
    trainer = lightning.Trainer(
        max_epochs=NUM_EPOCHS,
        accelerator="cpu",
        callbacks=[callback],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    loader = DataLoader(make_dataset(size), batch_size=32, shuffle=True)
    trainer.fit(module, SwarmLoader(callback, loader))

    errors = [f"{rms_error(module, other):.3f} for {other} numbers" for other in SMALLEST_NUMBER]
    print(f"{size}: RMS error {', '.join(errors)}")


if __name__ == "__main__":
    if sys.argv[1] == "create":
        decentra.Swarm.create(sys.argv[2], Adder(), mode="async", inner_steps=20)
    else:
        train(invite=sys.argv[1], size=sys.argv[2])
