"""Streams the shards of a run's public dataset that the service deals to this peer.

In a distributed job the first rank downloads. All ranks then go through the same rows in step, and
each trains on its part of a batch.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from decentra.config.dataset import MAX_HELD_OUT_ROWS
from decentra.config.prompt_format import PromptFormat, usual_format
from decentra.data.normalize import DataRow
from decentra.data.public import DOWNLOADING, DatasetReader, locate
from decentra.data.report import RowReport
from decentra.errors import ConfigError, DataError
from decentra.protocol.shards import ShardCursor
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.rows.encoding import EncodedRow, TokenSequence
from decentra.train.rows.packing import pack
from decentra.train.rows.preparation import (
    BOOKKEEPING_COLUMNS,
    add_to_report,
    encode_rows,
    keep_usable,
    store_sequences,
)
from decentra.train.rows.prompts import count_formats
from decentra.train.run import Run

MAX_UNUSABLE_ROWS = 10_000  # in a row
NUM_SAMPLE_ROWS = 64

RowsEncoder = Callable[[list[DataRow]], Iterable[EncodedRow]]


class PublicRows:
    """The rows of a peer without data of its own, encoded and packed as by `Run.prepare_rows`.

    Args:
        run: A run with a public dataset.
        overrides: This peer's arguments for `trl.SFTConfig`.
        location: Where to read the dataset, as for `decentra join --dataset`.

    Attributes:
        dataset: The run's dataset.
        sample: A few prepared rows. TRL looks at rows before the peer has joined and has shards.
        held_out: The prepared rows that no peer trains on; None in a very small dataset.
        prompt_format: The format of most of these rows.

    Raises:
        ConfigError: The run has no dataset, or it is not allowed or cannot be read.
    """

    def __init__(self, run: Run, overrides: Mapping[str, Any], location: str | None = None) -> None:
        if run.manifest.dataset is None:
            raise ConfigError(f"run '{run.manifest.name}' has no public dataset: give your rows")
        self.dataset = run.manifest.dataset
        ranks = Ranks.connect()
        source = locate(self.dataset, location) if ranks.is_first else None
        self._reader = DatasetReader(self.dataset, source, ranks.broadcast_bytes)
        self._encoder = run.row_encoder(overrides)
        self._folder = run.folder
        self._formats: Counter[PromptFormat] = Counter()

        self.held_out = self._prepare(self.dataset.held_out_rows, RowReport())
        last_rows = range(self.dataset.num_training_rows)[-NUM_SAMPLE_ROWS:]
        report = RowReport()
        self.sample = self._prepare(last_rows, report)
        if self.sample is None:
            raise DataError(f"no row can be trained on; {report}")
        self.prompt_format = usual_format(self._formats)

    def stream(self, swarm: TrainerSwarm) -> Iterator[TokenSequence]:
        """Yields the sequences of this peer's shards until the training is over.

        Args:
            swarm: It has joined the run.

        Raises:
            DataError: The rows cannot be fetched, or none of them can be used.
        """
        rows = _read_shards(self._reader, swarm, self._encode)
        return pack(_report_rows(rows, self.dataset.num_training_rows), self._encoder)

    def _encode(self, rows: list[DataRow]) -> Iterator[EncodedRow]:
        return (encoded for _, encoded in encode_rows(rows, self._encoder, self._folder))

    def _prepare(self, numbers: range, report: RowReport) -> Any:
        """Returns None if no row is usable. Of long texts it keeps a few windows."""
        rows = encode_rows(self._reader.read_all(numbers), self._encoder, self._folder)
        rows = count_formats(rows, self._formats)
        sequences = store_sequences(pack(keep_usable(rows, report), self._encoder), self._folder)
        if len(sequences) == 0:
            return None
        stride = math.ceil(len(sequences) / MAX_HELD_OUT_ROWS)
        return sequences.remove_columns(BOOKKEEPING_COLUMNS).select(
            range(0, len(sequences), stride)
        )


def _report_rows(rows: Iterable[tuple[str, EncodedRow]], num_rows: int) -> Iterator[EncodedRow]:
    """Reports on stderr the rows that are left out, cut or changed, less and less often."""
    report = RowReport()
    num_affected = 0
    next_report_at = 1
    num_unusable = 0
    for origin, row in rows:
        add_to_report(report, origin, row)
        if row.skip_reason or row.cut_reason or row.notes:
            num_affected += 1
        if num_affected >= next_report_at:
            activity.print_line(str(report))
            next_report_at *= 10
        num_unusable = 0 if row.sequences else num_unusable + 1
        if num_unusable >= min(MAX_UNUSABLE_ROWS, num_rows):
            raise DataError(f"the run's dataset has nothing to learn from; {report}")
        yield row


def _read_shards(
    reader: DatasetReader, swarm: TrainerSwarm, encode: RowsEncoder
) -> Iterator[tuple[str, EncodedRow]]:
    """Yields each row with its origin. From then on the row counts as read."""
    cursor = ShardCursor(reader.dataset)
    block: Iterator[tuple[DataRow, EncodedRow]] = iter(())
    block_rows = range(0)  # those that are left in `block`
    while swarm.wait_for_shard(cursor):
        current, *later = cursor.unread()
        if not block_rows or block_rows.start != current.start:
            with activity.step(DOWNLOADING):
                if not swarm.wait_until(partial(reader.is_ready, current)):
                    return
            if cursor.unread()[:1] != [current]:  # the shard went to another peer meanwhile
                continue
            rows = reader.read(current)
            block = zip(rows, encode(rows), strict=True)
            block_rows = current[: len(rows)]
        if len(block_rows) < len(current):
            reader.prefetch(current[len(block_rows) :])
        elif later:
            reader.prefetch(later[0])

        row, encoded = next(block)
        block_rows = block_rows[1:]
        cursor.advance()
        yield row.origin, encoded
