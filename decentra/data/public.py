"""Reads rows of a run's public dataset by row number.

A public dataset is a set of Parquet files that every peer can download, from the Hugging Face Hub
or from a URL that the organiser chose. A peer downloads from such a URL only if its user consents
with `--dataset`. The files are untrusted, so a subprocess (`parquet_worker`) decodes them under
resource limits.

The rows are divided into shards, which are assigned to peers. A run can have several stages
(training phases), and each stage can use a different dataset.
"""

import os
import select
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
lazy from huggingface_hub import constants

from decentra.config import ColumnMap, DatasetSpec
from decentra.config.dataset import is_folder_url, quote_url
from decentra.data.normalize import DataRow, normalize_row
from decentra.data.parquet_worker import (
    NOTICE_PREFIX,
    Block,
    BlockRequest,
    StoredPiece,
    WorkerSetup,
)
from decentra.data.values import load_row
from decentra.errors import ConfigError, DataError, without_escapes
from decentra.runtime import activity

MAX_MEMORY_BYTES = 3 << 30  # The worker is killed if its RSS exceeds this limit.
MAX_BLOCK_CPU_S = 3600.0  # The worker's CPU time limit per block, which excludes network waits.
MAX_NOTICE_BYTES = 2000
WATCH_INTERVAL_S = 0.05
SAMPLE_ROWS_PER_SHARD = 32
MAX_SAMPLED_SHARDS = 512
DOWNLOADING = "downloading rows of the dataset"


def hub_folder_url(pinned_name: str) -> str:
    """Returns the base URL of the files of the Hub dataset `owner/name@commit`."""
    name, _, commit = pinned_name.partition("@")
    return f"{constants.ENDPOINT}/datasets/{name}/resolve/{commit}/"


def describe_url_risk(dataset: DatasetSpec) -> str:
    """Returns the privacy warning to show before a peer downloads from the organiser's URL."""
    return (
        f"the run's dataset is at {dataset.source}. That server will see your IP address. If it "
        "is on your private network, its contents are exposed to the run"
    )


def sample_ranges(dataset: DatasetSpec) -> list[range]:
    """Returns the first rows of many shards, to check that the dataset has usable rows.

    A single shard is not enough, because unusable rows can be clustered in a sorted dataset.
    """
    numbers = range(min(MAX_SAMPLED_SHARDS, dataset.num_shards))
    return [dataset.shard_range(number)[:SAMPLE_ROWS_PER_SHARD] for number in numbers]


def locate(dataset: DatasetSpec, user_choice: str | None) -> str:
    """Returns the URL or path of the folder that this peer should read the dataset from.

    Args:
        dataset: The run's dataset.
        user_choice: The user's `--dataset` option, or None. This option is the only way to select a
            local folder or to consent to a URL.

    Raises:
        ConfigError: If the user has not consented to the run's URL, or if `user_choice` is neither
            a valid URL nor an existing folder.
    """
    if user_choice is None and dataset.is_url:
        raise ConfigError(
            f"{describe_url_risk(dataset)}. To accept this, run 'join' with "
            f"--dataset {dataset.source}; or train on your own --data"
        )
    if user_choice is None:
        return hub_folder_url(dataset.source)
    url = _as_folder_url(user_choice)
    if dataset.is_url and url.startswith(dataset.source):
        return dataset.source
    if is_folder_url(url):
        return url
    folder = Path(user_choice).expanduser()
    if not folder.is_dir():
        raise ConfigError(
            f"--dataset {user_choice}: expected the folder that contains {dataset.files[0].name}, "
            "as a path or a plain http(s) URL"
        )
    return str(folder.absolute())


def is_earlier_url(datasets: Sequence[DatasetSpec], user_choice: str) -> bool:
    """Returns whether `user_choice` is the dataset URL of an earlier stage, not the current URL."""
    *earlier_datasets, current_dataset = datasets
    url = _as_folder_url(user_choice)
    is_earlier = any(
        dataset.is_url and url.startswith(dataset.source) for dataset in earlier_datasets
    )
    return is_earlier and url != current_dataset.source


def locate_current(
    datasets: Sequence[DatasetSpec], user_choice: str | None, *, original_dataset: DatasetSpec
) -> str:
    """Returns the location of the current stage's dataset, like `locate`.

    The user's consent to one URL never extends to a different URL in a later stage.

    Args:
        datasets: The datasets of all stages so far, oldest first.
        user_choice: The user's `--dataset` option, or None.
        original_dataset: The dataset that the run was using when the peer started.

    Raises:
        ConfigError: If the user has not consented to the URL, or if `user_choice` is a copy of a
            different dataset.
    """
    current_dataset = datasets[-1]
    if len(datasets) == 1:
        return locate(current_dataset, user_choice)
    if user_choice is None or is_earlier_url(datasets, user_choice):
        return locate(current_dataset, None)
    url = _as_folder_url(user_choice)
    if url == current_dataset.source:
        return url
    is_copy = current_dataset.files == original_dataset.files
    if is_copy and (
        is_folder_url(url) or _has_dataset_files(current_dataset, Path(user_choice).expanduser())
    ):
        return locate(current_dataset, user_choice)
    hint = (
        f"pass --dataset {current_dataset.source}" if current_dataset.is_url else "omit --dataset"
    )
    raise ConfigError(
        f"--dataset {user_choice} is not a copy of the run's current dataset, "
        f"{current_dataset.name}. Restart 'decentra join' with a copy of that dataset, or {hint}"
    )


def _as_folder_url(user_choice: str) -> str:
    return quote_url(user_choice.removesuffix("/") + "/")


def _has_dataset_files(dataset: DatasetSpec, folder: Path) -> bool:
    try:
        return all((folder / file.name).stat().st_size == file.num_bytes for file in dataset.files)
    except OSError:
        return False


class _WorkerProcess:
    """Runs `parquet_worker` with memory and CPU time limits, one request at a time."""

    def __init__(self, setup: WorkerSetup, max_memory_bytes: int) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "decentra.data.parquet_worker"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # Shields the worker from Ctrl-C, which the parent handles.
        )
        self._max_cpu_s = 0.0
        self.close = weakref.finalize(self, _end_worker, self._process)
        limit = (psutil.Process(self._process.pid), max_memory_bytes)
        threading.Thread(target=_limit_memory, args=limit, daemon=True).start()
        assert self._process.stderr is not None
        stderr_fd = os.dup(self._process.stderr.fileno())
        threading.Thread(target=_print_notices, args=(stderr_fd,), daemon=True).start()
        self.send(setup.model_dump_json())

    def send(self, line: str) -> None:
        assert self._process.stdin is not None
        self._max_cpu_s = self._cpu_s() + MAX_BLOCK_CPU_S
        with suppress(BrokenPipeError):  # The failure is detected when the response is read.
            self._process.stdin.write(f"{line}\n".encode())
            self._process.stdin.flush()

    def receive(self) -> bytes:
        """Returns one response line. The trailing newline is missing if the worker was killed."""
        assert self._process.stdout is not None
        poll = select.poll()
        poll.register(self._process.stdout, select.POLLIN)
        while not poll.poll(1000 * WATCH_INTERVAL_S):
            if self._cpu_s() > self._max_cpu_s:
                self._process.kill()
        return self._process.stdout.readline()

    def _cpu_s(self) -> float:
        try:
            times = psutil.Process(self._process.pid).cpu_times()
        except psutil.Error:  # The worker has exited, which `receive` detects.
            return 0.0
        return float(times.user + times.system)


def _print_notices(stderr_fd: int) -> None:
    with open(stderr_fd, "rb") as stderr:
        while line := stderr.readline(MAX_NOTICE_BYTES).decode(errors="replace"):
            if line.startswith(NOTICE_PREFIX):
                activity.print_line(without_escapes(line.strip()))


def _limit_memory(worker: psutil.Process, max_bytes: int) -> None:
    """Polls the worker's RSS and kills the worker if the RSS exceeds `max_bytes`."""
    # The parent enforces the limit because the worker cannot: a monitoring thread would be blocked
    # while pyarrow holds the GIL, and macOS does not enforce RLIMIT_AS.
    with suppress(psutil.NoSuchProcess):
        while worker.is_running() and worker.memory_info().rss <= max_bytes:
            time.sleep(WATCH_INTERVAL_S)
        worker.kill()


def _end_worker(worker: subprocess.Popen[bytes]) -> None:
    with suppress(BrokenPipeError), worker:  # Closes the pipes and waits for the process on exit.
        worker.kill()


@dataclass(frozen=True)
class ReadBlock:
    """A block of consecutive dataset rows.

    Attributes:
        rows: A non-empty list of rows. A long document is split across several entries, and
            `DataRow.ends_document` marks the last entry.
        next_offset_bytes: The offset at which the last document continues, or 0 if it is complete.
    """

    rows: list[DataRow]
    next_offset_bytes: int

    @property
    def num_finished(self) -> int:
        """The number of dataset rows that end in this block."""
        return sum(row.ends_document for row in self.rows)


class DatasetReader:
    """Reads a public dataset in blocks of rows. The methods are blocking and not thread-safe.

    Args:
        dataset: The run's dataset.
        location: The URL or path of the dataset's folder, as returned by `locate`.
        max_memory_bytes: The memory limit of the worker process.
        row_filter: A function that is applied to every row. It returns either the row or a
            replacement that is marked as skipped.
        columns: The roles and options to read rows with, instead of the dataset's own.
    """

    def __init__(
        self,
        dataset: DatasetSpec,
        location: str,
        max_memory_bytes: int = MAX_MEMORY_BYTES,
        row_filter: Callable[[DataRow], DataRow] = lambda row: row,
        columns: ColumnMap | None = None,
    ) -> None:
        self.dataset = dataset
        self._row_filter = row_filter
        self._columns = columns or dataset.column_map
        self._max_memory_bytes = max_memory_bytes
        setup = WorkerSetup(dataset=dataset, location=location, parent=os.getpid())
        self._worker = _WorkerProcess(setup, max_memory_bytes)

    def read(self, rows: range, offset_bytes: int = 0) -> ReadBlock:
        """Reads one block from the start of `rows`. The block may not cover the whole range.

        Args:
            rows: The row numbers to read.
            offset_bytes: The `next_offset_bytes` of the previous block.

        Raises:
            DataError: If the rows cannot be downloaded or decoded, or if a file does not match
                the dataset specification.
        """
        request = BlockRequest(start=rows.start, stop=rows.stop, offset_bytes=offset_bytes)
        self._worker.send(request.model_dump_json())
        answer = self._worker.receive()
        if not answer.endswith(b"\n"):
            raise DataError(
                f"row {rows.start} of the dataset takes more than {self._max_memory_bytes >> 20} "
                f"MiB or {MAX_BLOCK_CPU_S:g} s of CPU time to decode; ask the run's organiser"
            )
        block = Block.model_validate_json(answer)
        if block.error:
            raise DataError(f"cannot read the run's dataset: {without_escapes(block.error)}")
        result = []
        number = rows.start
        for piece in block.pieces:
            origin = f"row {self.dataset.stored_row(number)}"
            row = self._normalize(piece, origin, is_first=not offset_bytes)
            result.append(self._row_filter(row))
            offset_bytes = piece.next_offset_bytes
            number += not offset_bytes
        return ReadBlock(result, offset_bytes)

    def read_all(self, rows: range) -> list[DataRow]:
        """Reads all rows in a small range. Long documents are truncated to their first chunk."""
        result: list[DataRow] = []
        while len(result) < len(rows):
            result += [row for row in self.read(rows[len(result) :]).rows if row.starts_document]
        return result

    def close(self) -> None:
        """Terminates the worker, which also happens on garbage collection or at process exit."""
        self._worker.close()

    def _normalize(self, piece: StoredPiece, origin: str, *, is_first: bool) -> DataRow:
        dataset = self.dataset
        is_last = not piece.next_offset_bytes
        if piece.skip_reason is not None:
            return DataRow(origin, skip_reason=piece.skip_reason, starts_document=is_first)
        if not dataset.is_plain_text:
            return normalize_row(load_row(piece.content), origin, self._columns)
        if is_first and is_last:
            return normalize_row({dataset.columns[0]: piece.content}, origin, self._columns)
        values = {"text": piece.content}
        return DataRow(origin, values, starts_document=is_first, ends_document=is_last)
