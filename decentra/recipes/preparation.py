"""Encodes all rows of a peer, and writes them to a data set on disk.

The rows go in batches to child processes with limits of time and memory. So the trainer's process
never runs a template on them, and its memory does not grow with their number.
"""

from __future__ import annotations

import atexit
import json
import os
import shutil
import socket
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from decentra.data.report import RowProgress, RowReport, count_row
from decentra.data.rows import StoredRow
from decentra.errors import DataError, IntegrityError
from decentra.hf import tokenizer as tokenizer_limits
from decentra.hf.limits import run_with_limits
from decentra.ids import digest_of
from decentra.recipes.encoding import EncodedRow, RowEncoder

BATCH_ROWS = 500
BATCH_CHARACTERS = 500_000
# A batch gets time and memory by its size. Real templates and tokenizers need a tenth of it.
CHARACTERS_PER_CPU_S = 10_000
MEMORY_BYTES_PER_CHARACTER = 2000


@dataclass(frozen=True)
class PreparedRows:
    """The result of `Run.prepare_rows`.

    Attributes:
        rows: A `datasets.Dataset` for `trl.SFTTrainer`, with `input_ids` and `labels`. Its column
            `digest` identifies the contents of a row. Plain text keeps its column `text`.
        report: What was read, left out and cut.
    """

    rows: Any
    report: RowReport


def encode_rows(
    rows: Iterable[StoredRow],
    encoder: RowEncoder,
    folder: Path,
    *,
    num_rows: int,
    is_text: bool,
) -> PreparedRows:
    """Encodes rows, and shows the progress on stderr.

    Args:
        rows: From `iterate_rows`.
        encoder: Has the run's tokenizer and settings.
        folder: Holds the tokens until this process ends.
        num_rows: The number of `rows`.
        is_text: The rows are plain text.

    Raises:
        DataError: No row is usable.
        IntegrityError: The template or the tokenizer exceeds the limits.
    """
    from datasets import Dataset, Features, List, Value
    from datasets.arrow_writer import ArrowWriter

    types = {"input_ids": List(Value("int32")), "labels": List(Value("int32"))}
    types["digest"] = Value("string")
    if is_text:
        types["text"] = Value("string")
    path = make_private_folder(folder) / "rows.arrow"
    report = RowReport()
    progress = RowProgress()
    with ArrowWriter(features=Features(types), path=str(path)) as writer:
        for batch in _make_batches(rows):
            encoded_rows = _encode_with_limits(batch, encoder, path.with_name("batch.jsonl"))
            columns: dict[str, list[Any]] = {name: [] for name in types}
            for row, encoded in zip(batch, encoded_rows, strict=True):
                add_to_report(report, row.origin, encoded)
                _add_to_columns(columns, row, encoded)
            writer.write_batch(columns)
            progress.update(f"preparing rows: {report.num_read} of {num_rows}")
        writer.finalize()

    if report.num_left_out == report.num_read:
        raise DataError(f"no row can be trained on; {report}")
    return PreparedRows(Dataset.from_file(str(path)), report)


def encode_lazily(
    rows: Iterable[StoredRow], encoder: RowEncoder, folder: Path
) -> Iterator[EncodedRow]:
    """Yields one result for each row, within the same limits. `folder` holds one batch."""
    for batch in _make_batches(rows):
        yield from _encode_with_limits(batch, encoder, folder / "batch.jsonl")


def make_private_folder(parent: Path) -> Path:
    """Returns a folder that is removed at exit. It also removes those of killed processes.

    Nodes of a cluster may share `parent`, and each knows only its own processes.
    """
    parent.mkdir(parents=True, exist_ok=True)
    node = digest_of(socket.gethostname().encode())[:8]
    for other in parent.glob(f"process-{node}-*-*"):
        pid = other.name.split("-")[2]
        if pid.isdecimal() and not psutil.pid_exists(int(pid)):
            shutil.rmtree(other, ignore_errors=True)
    folder = tempfile.mkdtemp(prefix=f"process-{node}-{os.getpid()}-", dir=parent)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


def _make_batches(rows: Iterable[StoredRow]) -> Iterator[list[StoredRow]]:
    batch = []
    num_characters = 0
    for row in rows:
        batch.append(row)
        num_characters += len(str(row.values))
        if len(batch) >= BATCH_ROWS or num_characters >= BATCH_CHARACTERS:
            yield batch
            batch = []
            num_characters = 0
    if batch:
        yield batch


def _encode_with_limits(
    batch: list[StoredRow], encoder: RowEncoder, result_path: Path
) -> Iterator[EncodedRow]:
    def encode(row: StoredRow) -> EncodedRow:
        if row.skip_reason is not None:
            return EncodedRow(skip_reason=row.skip_reason)
        return encoder.encode(row.values)

    def write_results() -> tuple[int, str]:
        """Returns the number of an OSError, and the message of any expected error."""
        try:
            with result_path.open("w") as file:
                for row in batch:
                    print(json.dumps(vars(encode(row))), file=file)
        except IntegrityError as error:
            return 0, str(error)
        except OSError as error:
            return error.errno or 0, str(error.strerror)
        return 0, ""

    sizes = [len(str(row.values)) for row in batch]
    extra_bytes = MEMORY_BYTES_PER_CHARACTER * max(sizes)
    result = run_with_limits(
        "the chat template or the tokenizer",
        write_results,
        cpu_s=tokenizer_limits.TEMPLATE_CPU_S + sum(sizes) // CHARACTERS_PER_CPU_S,
        memory_bytes=tokenizer_limits.TEMPLATE_MEMORY_BYTES + extra_bytes,
    )
    if result is None:
        raise DataError(f"the tokenizer fails on one of {len(batch)} rows from {batch[0].origin}")
    error_number, message = result
    if error_number:
        raise OSError(error_number, message, str(result_path))
    if message:
        raise IntegrityError(message)
    with result_path.open() as file:
        for line in file:
            yield EncodedRow(**json.loads(line))


def add_to_report(report: RowReport, origin: str, encoded: EncodedRow) -> None:
    """Counts a row, and what became of it."""
    report.num_read += 1
    if encoded.skip_reason is not None:
        count_row(report.left_out, encoded.skip_reason, origin)
    if encoded.cut_reason is not None:
        count_row(report.cut, encoded.cut_reason, origin)
    for note in encoded.notes:
        count_row(report.notes, note, origin)


def _add_to_columns(columns: dict[str, list[Any]], row: StoredRow, encoded: EncodedRow) -> None:
    # The tokens cannot identify a row, because some templates write today's date.
    digest = digest_of(json.dumps(row.values, sort_keys=True).encode())
    for sequence in encoded.sequences:
        values = row.values | sequence | {"digest": digest}
        for name, column in columns.items():
            column.append(values[name])
