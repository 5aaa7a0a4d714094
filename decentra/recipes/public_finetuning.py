"""Lets an `SFTTrainer` train on this peer's shards of the run's public data set."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from decentra.data.normalize import TEXT
from decentra.data.public import trained_columns
from decentra.data.rows import StoredRow
from decentra.errors import ConfigError
from decentra.recipes.finetuning_run import Run
from decentra.recipes.preparation import encode_lazily, encode_rows, make_private_folder
from decentra.recipes.public_rows import TokenSequence, open_reader, pack, stream_sequences
from decentra.runtime.ranks import Ranks
from decentra.swarm.callback import SwarmCallback

NUM_SAMPLE_ROWS = 64


class PublicRows:
    """The rows of a fine-tuning peer that has no data of its own.

    TRL looks at its rows before the peer has joined, and so before it has shards. Build the trainer
    with `sample`, and call `feed` before it trains.

    Args:
        run: A run with a public data set.
        own: This peer's arguments for `trl.SFTConfig`.
        location: Where to read the data set, as for `decentra join --dataset`.

    Attributes:
        sample: A few prepared rows.
        held_out: The prepared rows that no peer trains on; None in a very small data set.

    Raises:
        ConfigError: The run has no data set, or it is not allowed or cannot be read.
    """

    def __init__(self, run: Run, own: Mapping[str, Any], location: str | None = None) -> None:
        dataset = run.manifest.dataset
        if dataset is None:
            raise ConfigError(f"run '{run.manifest.name}' has no public data set: give your rows")
        self._reader = open_reader(dataset, location, Ranks.connect())
        self._is_text = trained_columns(dataset.columns) == TEXT
        self._encoder = run.row_encoder(own, is_text=self._is_text)
        self._folder = run.folder.with_name("rows")

        self.held_out = None
        if dataset.held_out_rows:
            self.held_out = self._prepare(self._reader.read_all(dataset.held_out_rows))
        last_rows = range(dataset.num_training_rows)[-NUM_SAMPLE_ROWS:]  # no further download
        self.sample = self._prepare(self._reader.read_all(last_rows))

    def feed(self, trainer: Any) -> None:
        """Replaces the sample of a trainer that has a `decentra.SwarmCallback` by the stream."""
        args = trainer.args
        if args.dataloader_num_workers:
            raise ConfigError("dataloader_num_workers: expected 0 with a run's public data set")
        # Otherwise only the first rank would read, while waiting for a shard takes all of them.
        trainer.accelerator.dataloader_config.dispatch_batches = False
        batch_size = args.per_device_train_batch_size * args.world_size
        num_batches = max(1, self._reader.dataset.num_training_rows // batch_size)
        trainer.train_dataset = _Epochs(self._stream(trainer), num_batches * batch_size)

    def _prepare(self, rows: list[StoredRow]) -> Any:
        encoder = self._encoder
        prepared = encode_rows(
            rows, encoder, self._folder, num_rows=len(rows), is_text=self._is_text
        )
        return prepared.rows

    def _stream(self, trainer: Any) -> Iterator[TokenSequence]:
        callbacks = trainer.callback_handler.callbacks
        swarm = next(each.swarm for each in callbacks if isinstance(each, SwarmCallback))
        assert swarm is not None, "the trainer reads its first row after it has joined"
        folder = make_private_folder(self._folder)
        encode = partial(encode_lazily, encoder=self._encoder, folder=folder)
        sequences = stream_sequences(self._reader, swarm, encode)
        if not (self._is_text and trainer.args.packing):
            yield from sequences
            return
        for tokens in pack(sequences, trainer.args.max_length):
            yield {"input_ids": tokens, "labels": tokens}


class _Epochs(IterableDataset[TokenSequence]):
    """Cuts one stream into epochs of whole batches, so the trainer neither drops nor pads one."""

    def __init__(self, stream: Iterator[TokenSequence], epoch_length: int) -> None:
        self._stream = stream
        self._epoch_length = epoch_length

    def __len__(self) -> int:
        return self._epoch_length

    def __iter__(self) -> Iterator[TokenSequence]:
        return islice(self._stream, self._epoch_length)
