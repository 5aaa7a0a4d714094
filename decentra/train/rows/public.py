"""Streams training data from a run's public dataset.

The dataset is divided into shards, which are ranges of rows (examples). The host assigns shards to
each peer, and the peer downloads only those. The organiser can switch the run to another dataset
during training. Throughout this module, "held-out rows" are the run's validation set.

In a distributed job, the first rank downloads and tokenizes the rows. All ranks then iterate over
the same rows in lockstep, and each rank trains on its own part of every batch.
"""

import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from decentra.config import ColumnMap
from decentra.config.columns import ALL_KEYS, skips_bad_rows
from decentra.config.dataset import MAX_HELD_OUT_ROWS, DatasetSpec
from decentra.config.formats import Feature
from decentra.config.prompt_format import PromptFormat, most_common_format
from decentra.config.stages import list_datasets
from decentra.data.held_out import HeldOutFilter, decode_held_out
from decentra.data.normalize import DataRow
from decentra.data.public import DOWNLOADING, DatasetReader, locate, locate_current, sample_ranges
from decentra.data.report import RowReport
from decentra.devices.plan import DevicePlan
from decentra.errors import ConfigError, DataError, DecentraError
from decentra.hub.sanitiser import HELD_OUT_FILE
from decentra.protocol.shards import ShardCursor
from decentra.runs.chats import check_allows_chats
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.rows.batches import encode_rows
from decentra.train.rows.encoding import EncodedRow, RowEncoder, TokenSequence
from decentra.train.rows.packing import pack
from decentra.train.rows.prefetching import (
    EncodedPiece,
    EncoderProcess,
    ShardPrefetcher,
    iter_pieces,
)
from decentra.train.rows.preparation import (
    BOOKKEEPING_COLUMNS,
    check_rows_fit,
    filter_usable,
    store_sequences,
)
from decentra.train.rows.prompts import count_formats, has_chats
from decentra.train.run import Run

PAUSED = "paused until this peer joins again with the current dataset"
# Unless `max_length` is set, memory is planned for this multiple of the longest held-out row.
LENGTH_MARGIN = 2
# Unless `max_length` is set, a row that cannot be trained on in full is skipped. One outlier should
# not stop a run, but the peer stops if it skips more than both of these limits.
MAX_LONG_ROWS = 5
MAX_LONG_FRACTION = 0.01
READY_POLL_S = 0.05  # Poll timeout for rows. The trainer handles sidecar requests between polls.


class PublicRows:
    """Provides training rows from the run's public dataset for a peer that has no local data.

    The rows are encoded and packed as in `Run.prepare_rows`. Create this object before loading the
    model, because the constructor forks the process.

    Args:
        run: A run with a public dataset.
        overrides: This peer's arguments for `trl.SFTConfig`.
        location: The dataset's URL, a mirror or a local copy, as for `decentra join --dataset`.

    Attributes:
        sample: A few tokenized rows. They serve as a placeholder dataset, which TRL inspects before
            any shards are assigned.
        held_out: The prepared held-out rows, or None if the dataset is too small to have any.
        prompt_format: The most common format among the held-out or sampled rows.
        overrides: This peer's arguments, with the `max_length` to plan memory for.

    Raises:
        ConfigError: If the run has no public dataset, or does not allow its chats.
        DataError: If more than a few sampled rows fail, or one exceeds the model's context length
            and no `max_length` is set.
        IntegrityError: If the run's held-out rows are malformed.
    """

    def __init__(self, run: Run, overrides: Mapping[str, Any], location: str | None = None) -> None:
        if run.manifest.dataset is None:
            raise ConfigError(
                f"run '{run.manifest.name}' has no public dataset; pass your own data"
            )
        self._manifest = run.manifest
        self._first_dataset = run.manifest.dataset
        self._location = location
        self._ranks = Ranks.connect()
        self._encoder = run.row_encoder(overrides)
        self._folder = run.folder
        self._formats: Counter[PromptFormat] = Counter()
        self._longest_tokens = 0  # The length of the longest sampled row that is not plain text.
        self._held_out_rows = self._read_held_out()

        report = RowReport()
        self.held_out = self._prepare_held_out(report)
        self.sample = self._find_sample(report) if self.held_out is None else self.held_out
        if not skips_bad_rows(self._columns(self._first_dataset)):
            _check_few_failed(report)
        self.prompt_format = most_common_format(self._formats)
        if has_chats(self._formats):
            check_allows_chats(run.manifest)
        self.overrides = overrides
        self._avoids_truncation = run.manifest.has_dynamic_length(overrides)
        if self._avoids_truncation:
            check_rows_fit(report, self._encoder, is_length_dynamic=True)
            self.overrides = {**overrides, "max_length": self._expected_length()}
        if self._ranks.is_first:
            self._encoder_process = EncoderProcess(self._encoder, self._folder)

    def stream(
        self, swarm: TrainerSwarm, plan: DevicePlan | None = None
    ) -> Iterator[TokenSequence]:
        """Yields token sequences from this peer's shards until training ends.

        Args:
            swarm: A swarm that has already joined the run.
            plan: The result of `Run.plan`, which limits rows to the length that fits in memory.

        Raises:
            DataError: If the rows cannot be downloaded, no row is usable, or many are too long.
        """
        max_tokens = None if plan is None else plan.max_row_tokens
        return pack(self._read_stages(swarm, max_tokens), self._encoder)

    def _read_stages(self, swarm: TrainerSwarm, max_tokens: int | None) -> Iterator[EncodedRow]:
        """Yields rows from the current dataset, switching whenever the run changes datasets."""
        with activity.step("waiting for the host to report the run's current dataset"):
            if not swarm.wait_until(lambda: swarm.stage_plans is not None):
                return
        original_dataset = self._datasets(swarm)[-1]
        while True:
            datasets = self._datasets(swarm)
            has_switched = partial(self._has_switched, swarm, datasets[-1])
            with ExitStack() as stack:
                if self._start_reading(datasets, original_dataset, stack):
                    pieces = self._read_shards(swarm, datasets[-1])
                    if self._avoids_truncation:
                        pieces = skip_long_rows(pieces, self._encoder, max_tokens)
                    yield from _report_rows(pieces, datasets[-1].num_training_rows, swarm)
            with activity.step(PAUSED):
                if not swarm.wait_until(has_switched):
                    return

    def _datasets(self, swarm: TrainerSwarm) -> list[DatasetSpec]:
        return list_datasets(self._manifest, swarm.stage_plans or ())

    def _columns(self, dataset: DatasetSpec) -> ColumnMap | None:
        """Returns a dataset's `--columns`, with the options that an older run cannot add."""
        columns = dataset.column_map or ColumnMap()
        options: dict[str, Any] = {}
        if not self._manifest.has(Feature.ROW_OPTIONS):
            options = {"ignore": (ALL_KEYS,), "nulls": "drop", "bad_rows": "skip"}
        elif not self._manifest.has(Feature.REQUIRED_TOOLS):
            options = {"ignore": (*columns.ignore, "tools")}
        return columns.model_copy(update=options)

    def _has_switched(self, swarm: TrainerSwarm, dataset: DatasetSpec) -> bool:
        return self._datasets(swarm)[-1].id != dataset.id

    def _start_reading(
        self, datasets: Sequence[DatasetSpec], original_dataset: DatasetSpec, stack: ExitStack
    ) -> bool:
        """Starts prefetching the latest dataset. Returns False if the user must rejoin first."""
        can_read = False
        if self._ranks.is_first:
            try:
                location = locate_current(
                    datasets, self._location, original_dataset=original_dataset
                )
            except ConfigError as error:
                activity.print_line(f"training is paused: {error}. Press Ctrl-C and join again")
            else:
                can_read = True
                self._prefetcher = self._make_prefetcher(datasets, location)
                stack.callback(self._prefetcher.close)
        return self._ranks.is_true_on_any(can_read)

    def _make_prefetcher(self, datasets: Sequence[DatasetSpec], location: str) -> ShardPrefetcher:
        is_first = len(datasets) == 1  # The first dataset's shards already exclude held-out rows.
        if not is_first:
            activity.print_line(f"this peer now reads {datasets[-1].describe()}")
        held_out = HeldOutFilter(() if is_first else self._held_out_rows)
        columns = self._columns(datasets[-1])
        reader = DatasetReader(datasets[-1], location, row_filter=held_out.apply, columns=columns)
        return ShardPrefetcher(reader, self._encoder_process)

    def _read_shards(self, swarm: TrainerSwarm, dataset: DatasetSpec) -> Iterator[EncodedPiece]:
        """Yields the encoded rows of the assigned shards until the run ends or changes datasets.

        Long documents are yielded in several chunks. A row is marked as read when its last chunk is
        yielded.
        """
        cursor = ShardCursor(dataset)
        pieces: Iterator[EncodedPiece] = iter(())
        position = None  # The shard number and row index of the next item in `pieces`.
        has_switched = partial(self._has_switched, swarm, dataset)
        while not has_switched() and (unread_ranges := swarm.wait_for_shard(cursor, has_switched)):
            if self._ranks.is_first:
                self._prefetcher.set_shards(unread_ranges)
            number, rows = next(iter(unread_ranges.items()))
            piece = next(pieces, None) if position == (number, rows.start) else None
            if piece is None:
                with activity.step(DOWNLOADING):
                    is_ready = partial(self._is_ready, number, rows)
                    swarm.wait_until(lambda: has_switched() or is_ready())  # noqa: B023
                    if has_switched() or not is_ready():
                        return
                # The shard may be reassigned in the meantime. The next iteration detects this.
                pieces = iter_pieces(self._from_first_rank(partial(self._pop, number)))
                position = (number, rows.start)
                continue
            if piece.ends_row:
                cursor.advance()
                position = (number, rows.start + 1)
            yield piece

    def _is_ready(self, number: int, rows: range) -> bool:
        is_ready = self._ranks.is_first and self._prefetcher.is_ready(number, rows, READY_POLL_S)
        return self._ranks.is_true_on_any(is_ready)

    def _pop(self, number: int) -> bytes:
        return self._prefetcher.take(number)

    def _from_first_rank(self, job: Callable[[], bytes]) -> bytes:
        """Runs a job on the first rank and broadcasts the result. If it fails, all ranks raise."""
        try:
            result = job() if self._ranks.is_first else b""
        except DecentraError:
            self._ranks.broadcast_bytes(b"")
            raise
        if not (result := self._ranks.broadcast_bytes(result)):
            raise DataError("the first rank cannot read the run's dataset; see its output")
        return result

    def _expected_length(self) -> int:
        """Returns the length to plan memory for, as the rows are not known in advance."""
        window_tokens, context_tokens = self._encoder.window_tokens, self._encoder.max_length
        assert window_tokens is not None
        assert context_tokens is not None
        return min(max(window_tokens, LENGTH_MARGIN * self._longest_tokens), context_tokens)

    def _read_held_out(self) -> list[DataRow]:
        if HELD_OUT_FILE in self._manifest.files:
            stored = (self._folder / HELD_OUT_FILE).read_bytes()
            return decode_held_out(stored, self._columns(self._first_dataset))
        with self._open_first_dataset() as reader:  # A run of format 11 does not store them.
            return self._read_all(reader, self._first_dataset.held_out_rows)

    def _open_first_dataset(self) -> AbstractContextManager[DatasetReader | None]:
        """Returns a reader on the first rank, and None on the others."""
        if not self._ranks.is_first:
            return nullcontext()
        dataset = self._first_dataset
        location = locate(dataset, self._location)
        return closing(DatasetReader(dataset, location, columns=self._columns(dataset)))

    def _prepare_held_out(self, report: RowReport) -> Any:
        held_out = self._prepare(self._held_out_rows, report)
        if report.num_left_out and self._ranks.is_first:
            effect = "; the run therefore has no held-out loss" if held_out is None else ""
            activity.print_line(f"the held-out rows: {report}{effect}")
        return held_out

    def _find_sample(self, report: RowReport) -> Any:
        with self._open_first_dataset() as reader:
            for numbers in sample_ranges(self._first_dataset):
                rows = self._read_all(reader, numbers)
                sample = self._prepare(rows, report)
                if sample is not None:
                    return sample
        raise DataError(f"no usable training rows; {report}")

    @activity.step(DOWNLOADING)
    def _read_all(self, reader: DatasetReader | None, numbers: range) -> list[DataRow]:
        def read() -> bytes:
            assert reader is not None
            return json.dumps([vars(row) for row in reader.read_all(numbers)]).encode()

        return [DataRow(**fields) for fields in json.loads(self._from_first_rank(read))]

    def _prepare(self, raw_rows: Sequence[DataRow], report: RowReport) -> Any:
        """Encodes and packs rows, and returns at most `MAX_HELD_OUT_ROWS` evenly spaced sequences.

        Returns None if no row is usable.
        """
        rows = encode_rows(raw_rows, self._encoder, self._folder)
        rows = count_formats(rows, self._formats)
        usable = list(filter_usable(rows, report))
        lengths = [
            len(sequence["labels"])
            for row in usable
            if not row.is_text
            for sequence in row.sequences
        ]
        self._longest_tokens = max(lengths, default=0)
        sequences = store_sequences(pack(usable, self._encoder), self._folder)
        if len(sequences) == 0:
            return None
        stride = math.ceil(len(sequences) / MAX_HELD_OUT_ROWS)
        return sequences.remove_columns(BOOKKEEPING_COLUMNS).select(
            range(0, len(sequences), stride)
        )


def _check_few_failed(report: RowReport) -> None:
    try:
        report.check_few_failed()
    except DataError as error:
        raise DataError(
            f"in a sample of the run's dataset, {error}. Only the organiser can set --columns, "
            "with 'decentra init'"
        ) from None


def skip_long_rows(
    pieces: Iterable[EncodedPiece], encoder: RowEncoder, max_tokens: int | None
) -> Iterator[EncodedPiece]:
    """Yields the pieces, marking the rows that cannot be trained on in full as skipped.

    Args:
        pieces: The rows of one dataset.
        encoder: The encoder that encoded them, whose `max_length` is the model's context length.
        max_tokens: The longest rows that fit in memory, or None for no limit.

    Raises:
        DataError: If such rows are more than rare outliers.
    """
    assert encoder.max_length is not None
    limit = min(max_tokens or encoder.max_length, encoder.max_length)
    cause = "the model's context" if limit == encoder.max_length else "the memory plan's limit"
    reason = f"longer than {cause} of {limit} tokens"
    num_long = 0
    for num_read, piece in enumerate(pieces, start=1):
        row = piece.encoded
        is_cut = row.cut_reason or (row.skip_reason or "").endswith(encoder.describe_limit())
        is_long = not row.is_text and any(
            len(sequence["labels"]) > limit for sequence in row.sequences
        )
        if not (is_cut or is_long):
            yield piece
            continue
        num_long += 1
        if num_long > max(MAX_LONG_ROWS, MAX_LONG_FRACTION * num_read):
            raise DataError(
                f"{num_long} of {num_read} rows of the run's dataset are {reason} (such as "
                f"{piece.origin}). Join again with --sft max_length=N, which plans memory for N "
                "tokens and truncates longer rows"
            )
        yield replace(piece, encoded=EncodedRow(skip_reason=reason))


def _report_rows(
    pieces: Iterable[EncodedPiece], num_rows: int, swarm: TrainerSwarm
) -> Iterator[EncodedRow]:
    """Yields the encoded rows while recording row statistics for `decentra status`.

    A report is printed to stderr after 1, 10, 100, ... rows have been skipped or modified.
    """
    report = swarm.peer_metrics.public_rows = RowReport()
    num_affected = 0
    next_report_at = 1
    num_unusable = 0  # The number of consecutive unusable rows.
    skip_reason = None  # The first skip reason among the chunks of the current row.
    for piece in pieces:
        row = piece.encoded
        skip_reason = skip_reason or row.skip_reason
        if row.sequences:
            num_unusable = 0
        if piece.ends_row:
            report.add(
                piece.origin, skip_reason=skip_reason, cut_reason=row.cut_reason, notes=row.notes
            )
            num_affected += bool(skip_reason or row.cut_reason or row.notes)
            num_unusable += not row.sequences
            skip_reason = None
        if num_affected >= next_report_at:
            activity.print_line(str(report))
            next_report_at *= 10
        if num_unusable >= 2 * num_rows:  # This many consecutive rows always span a full epoch.
            raise DataError(f"the run's dataset has no usable rows; {report}")
        yield row
