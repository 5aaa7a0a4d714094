"""Lets an `SFTTrainer` train on this peer's shards of the run's public data set."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from decentra.errors import ConfigError
from decentra.recipes.encoding import TokenSequence
from decentra.recipes.public_rows import PublicRows
from decentra.swarm.callback import SwarmCallback


def feed(trainer: Any, public: PublicRows) -> None:
    """Replaces the sample of a trainer that has a `decentra.SwarmCallback` by the stream."""
    args = trainer.args
    if args.dataloader_num_workers:
        raise ConfigError("dataloader_num_workers: expected 0 with a run's public data set")
    # Otherwise only the first rank would read, while waiting for a shard takes all of them.
    trainer.accelerator.dataloader_config.dispatch_batches = False
    batch_size = args.per_device_train_batch_size * args.world_size
    num_batches = max(1, public.dataset.num_training_rows // batch_size)
    trainer.train_dataset = _Epochs(_stream(trainer, public), num_batches * batch_size)


def _stream(trainer: Any, public: PublicRows) -> Iterator[TokenSequence]:
    callbacks = trainer.callback_handler.callbacks
    swarm = next(each.swarm for each in callbacks if isinstance(each, SwarmCallback))
    assert swarm is not None, "the trainer reads its first row after it has joined"
    yield from public.stream(swarm)


class _Epochs(IterableDataset[TokenSequence]):
    """Cuts one stream into epochs of whole batches, so the trainer neither drops nor pads one."""

    def __init__(self, stream: Iterator[TokenSequence], epoch_length: int) -> None:
        self._stream = stream
        self._epoch_length = epoch_length

    def __len__(self) -> int:
        return self._epoch_length

    def __iter__(self) -> Iterator[TokenSequence]:
        return islice(self._stream, self._epoch_length)
