"""The subprocess that downloads and decodes the Parquet files of a public dataset.

A small Parquet file can decompress to an arbitrary size and exhaust memory, so decoding runs
outside the training process. `public.DatasetReader` starts this worker and kills it if it exceeds
its memory or CPU time limit. The worker does not import torch.

The two processes exchange JSON messages, one per line. The parent first sends a `WorkerSetup`. The
worker then responds to each `BlockRequest` with a `Block`, which is a batch of consecutive rows.
Long documents are split into chunks (`StoredPiece`) and may span several blocks.
"""

import codecs
import os
import sys
import threading
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

from pydantic import BaseModel
lazy from pyarrow import types
lazy from pyarrow.parquet import ParquetFile

from decentra.config import DatasetFile, DatasetSpec
from decentra.config.dataset import CONVERTED_BRANCH, CONVERTED_FILE, is_folder_url, quote_path
from decentra.data.credentials import describe_credential, find_credential_in_passages
from decentra.data.readers import decode_table
from decentra.data.remote_file import GoneFromHub, RemoteFile, describe_server, is_hub_url
from decentra.data.values import dump_row
from decentra.errors import DataError
from decentra.runtime.outages import Retrier

MAX_GROUP_BYTES = 1 << 30  # The maximum decoded size of a row group.
CACHE_BYTES = 256 << 20  # The capacity of the cache of decoded row groups.
MAX_CACHED_GROUPS = 1024
MAX_OPEN_FILES = 16
MAX_ROW_CHARS = 4 << 20  # The maximum length of a chat that is serialized as JSON.
PIECE_BYTES = 64 << 10  # Longer documents are split into chunks of at most this size.
BLOCK_CHARS = 512 << 10
BLOCK_ROWS = 1024
NOTICE_PREFIX = "the dataset: "  # Stderr lines with this prefix are shown to the user.
PARENT_INTERVAL_S = 0.5


class WorkerSetup(BaseModel):
    """The first message to the worker, which specifies the dataset and the parent process.

    Attributes:
        dataset: The run's dataset.
        location: The URL or path of the folder that contains the dataset files.
        parent: The PID of the process that reads the responses.
    """

    dataset: DatasetSpec
    location: str
    parent: int


class BlockRequest(BaseModel):
    """A request for one block of rows from the beginning of `range(start, stop)`.

    The first `offset_bytes` bytes of the first row are skipped.
    """

    start: int
    stop: int
    offset_bytes: int = 0


class StoredPiece(BaseModel):
    """A complete row, or one chunk of a long document.

    Attributes:
        content: The document text, or the JSON-encoded row if the dataset is not plain text.
        skip_reason: The reason why the row cannot be read, or None.
        next_offset_bytes: The offset of the document's next chunk, or 0 if this is the last chunk.
    """

    content: str = ""
    skip_reason: str | None = None
    next_offset_bytes: int = 0


class Block(BaseModel):
    """The response to a `BlockRequest`, which contains at least one chunk or an error message."""

    pieces: list[StoredPiece] = []
    error: str = ""


def check_text_type(file: str, column: Any) -> None:
    """Raises DataError unless the Arrow field `column` has a string or binary type."""
    kind = column.type.value_type if types.is_dictionary(column.type) else column.type
    strings = (types.is_string, types.is_large_string, types.is_string_view, types.is_null)
    binaries = (types.is_binary, types.is_large_binary, types.is_binary_view)
    if not any(check(kind) for check in (*strings, *binaries, types.is_fixed_size_binary)):
        raise DataError(
            f"{file}: expected strings or UTF-8 bytes in column {column.name!r:.100}, "
            f"got {kind!s:.100}; choose another column with --columns text=NAME"
        )


def _document_piece(cell: Any, offset_bytes: int) -> StoredPiece:
    """Returns the chunk of a document that starts at `offset_bytes`.

    The chunk ends before a line break or a space if possible, and never splits a UTF-8 character.
    """
    # Unwrap the value if the column is dictionary-encoded.
    cell = getattr(cell, "value", cell) if cell.is_valid else cell
    document = memoryview(cell.as_buffer() if cell.is_valid else b"")
    if offset_bytes == 0 and (skip_reason := _find_skip_reason(document)):
        return StoredPiece(skip_reason=skip_reason)
    window = bytes(document[offset_bytes : offset_bytes + PIECE_BYTES + 1])
    end = len(window)
    if end > PIECE_BYTES:
        end = max(window.rfind(b"\n"), window.rfind(b" "))
        if end < PIECE_BYTES // 2:
            starts = (index for index in range(PIECE_BYTES, 0, -1) if window[index] >> 6 != 0b10)
            end = next(starts, PIECE_BYTES)
    text = window[:end].decode()
    is_last = end == len(window)
    return StoredPiece(content=text, next_offset_bytes=0 if is_last else offset_bytes + end)


def _find_skip_reason(document: memoryview) -> str | None:
    """Checks a whole document, of which the parent process sees only one chunk at a time."""
    starts = range(0, len(document), PIECE_BYTES)
    parts = (bytes(document[start : start + PIECE_BYTES]) for start in starts)
    try:
        credential = find_credential_in_passages(codecs.iterdecode(parts, "utf-8"))
    except UnicodeDecodeError:
        return "the text is not UTF-8"
    return credential and describe_credential(credential)


def _chat_piece(table: Any) -> StoredPiece:
    (row,) = decode_table(table)
    text = dump_row(row)
    if len(text) > MAX_ROW_CHARS:
        return StoredPiece(skip_reason=f"longer than {MAX_ROW_CHARS} characters")
    return StoredPiece(content=text.encode(errors="backslashreplace").decode())


@dataclass(frozen=True)
class _RowGroup:
    rows: range  # Row indices in the concatenation of all files.
    table: Any


class _BlockDecoder:
    """Reads blocks of rows, and caches recently opened files and decoded row groups."""

    def __init__(self, setup: WorkerSetup) -> None:
        self._setup = setup
        self._files: OrderedDict[str, Any] = OrderedDict()
        self._groups: list[_RowGroup] = []

    def read(self, request: BlockRequest) -> Block:
        block = Block()
        num_chars = 0
        for piece in self._pieces(request):
            block.pieces.append(piece)
            num_chars += len(piece.content)
            if num_chars >= BLOCK_CHARS:
                break
        return block

    def _pieces(self, request: BlockRequest) -> Iterator[StoredPiece]:
        """Yields the requested chunks, stopping early rather than downloading another row group."""
        dataset = self._setup.dataset
        numbers = range(request.start, request.stop)[:BLOCK_ROWS]
        if dataset.is_shuffled:
            groups = self._all_groups
        else:
            groups = [self._get_row_group(dataset.stored_row(request.start))]
        offset_bytes = request.offset_bytes
        for index in map(dataset.stored_row, numbers):
            group = groups[bisect_right(groups, index, key=lambda group: group.rows.start) - 1]
            if index not in group.rows:
                return
            if not dataset.is_plain_text:
                yield _chat_piece(group.table.slice(index - group.rows.start, 1))
                continue
            cell = group.table.column(0)[index - group.rows.start]
            while True:
                piece = _document_piece(cell, offset_bytes)
                yield piece
                offset_bytes = piece.next_offset_bytes
                if not offset_bytes:
                    break

    @cached_property
    def _retrier(self) -> Retrier:
        location = self._setup.location
        # Any other URL is a mirror that the user has typed, perhaps wrongly.
        is_known = location == self._setup.dataset.source or is_hub_url(location)
        return Retrier(describe_server(location), is_known=is_known, report=_report_outage)

    @cached_property
    def _all_groups(self) -> list[_RowGroup]:
        return list(self._decode_from(0))

    def _get_row_group(self, row: int) -> _RowGroup:
        for group in self._groups:
            if row in group.rows:
                return group
        del self._groups[:-MAX_CACHED_GROUPS]
        while sum(group.table.nbytes for group in self._groups) > CACHE_BYTES:
            del self._groups[0]

        self._groups.append(next(self._decode_from(row)))
        return self._groups[-1]

    def _decode_from(self, row: int) -> Iterator[_RowGroup]:
        """Yields the row group that contains `row`, followed by all later row groups."""
        first_row = 0
        for file in self._setup.dataset.files:
            if row < first_row + file.num_rows:
                yield from self._decode_file(file, first_row, row)
            first_row += file.num_rows

    def _decode_file(self, file: DatasetFile, first_row: int, row: int) -> Iterator[_RowGroup]:
        parquet = self._open(file)
        columns = list(self._setup.dataset.columns)
        damage = f"{file.name} has a different number of rows than its footer states; it is corrupt"
        rows = range(first_row)
        for index in range(parquet.num_row_groups):
            rows = range(rows.stop, rows.stop + parquet.metadata.row_group(index).num_rows)
            if rows.stop <= row:
                continue
            table = parquet.read_row_group(index, columns, use_threads=False)
            if len(table) != len(rows):
                raise DataError(damage)
            yield _RowGroup(rows, table)
        if rows.stop != first_row + file.num_rows:
            raise DataError(damage)

    def _open(self, file: DatasetFile) -> Any:
        if file.name in self._files:
            return self._files[file.name]
        if len(self._files) >= MAX_OPEN_FILES:
            _, oldest = self._files.popitem(last=False)
            oldest.close(force=True)
        parquet = ParquetFile(self._open_source(file))
        if parquet.metadata.num_rows != file.num_rows:
            raise DataError(
                f"{file.name} has {parquet.metadata.num_rows} rows, but the run declares "
                f"{file.num_rows}; the dataset has changed since the run began"
            )
        dataset = self._setup.dataset
        if dataset.is_plain_text:
            check_text_type(file.name, parquet.schema_arrow.field(dataset.columns[0]))
        self._files[file.name] = parquet
        return parquet

    def _open_source(self, file: DatasetFile) -> Any:
        location = self._setup.location
        if is_folder_url(location):
            return RemoteFile(
                location + quote_path(file.name),
                file.num_bytes,
                self._retrier,
                fallback_url=self._reconverted_url(file),
            )
        path = Path(location) / file.name
        if not path.is_file() or path.stat().st_size != file.num_bytes:
            raise DataError(f"expected a copy of the run's file at {path}, {file.num_bytes} bytes")
        return path.open("rb")

    def _reconverted_url(self, file: DatasetFile) -> str | None:
        """Returns the URL of a converted file in the Hub's newest conversion, or else None.

        The Hub deletes the pinned commit whenever it converts a dataset again, even if the files
        stay the same. A file that has changed is rejected by its size.
        """
        if not (is_hub_url(self._setup.location) and CONVERTED_FILE.fullmatch(file.name)):
            return None
        repository = self._setup.location.rsplit("/", 2)[0]
        return f"{repository}/{quote(CONVERTED_BRANCH, safe='')}/{quote_path(file.name)}"


def _report_outage(notice: str) -> None:
    print(f"{NOTICE_PREFIX}{notice}", file=sys.stderr, flush=True)


def _exit_with_parent(parent: int) -> None:
    """Polls the parent process and terminates the worker once the parent has exited."""
    # An idle worker exits on EOF from stdin, but a worker does not read stdin during a download.
    while os.getppid() == parent:
        time.sleep(PARENT_INTERVAL_S)
    os._exit(1)


def main() -> None:
    """Serves block requests from stdin until EOF."""
    setup = WorkerSetup.model_validate_json(sys.stdin.buffer.readline())
    threading.Thread(target=_exit_with_parent, args=(setup.parent,), daemon=True).start()
    decoder = _BlockDecoder(setup)
    for line in sys.stdin:
        try:
            block = decoder.read(BlockRequest.model_validate_json(line))
        except GoneFromHub as error:
            hint = (
                "The organiser can continue the run on another dataset with 'decentra stage "
                "--dataset', or you can pass a copy of the files to 'decentra join --dataset'"
            )
            block = Block(error=f"{error}. {hint}")
        except DataError as error:
            block = Block(error=str(error))
        except Exception as error:  # pyarrow raises many unrelated exception types.
            block = Block(error=f"a file cannot be read as Parquet: {error!r:.300}")
        sys.stdout.buffer.write(f"{block.model_dump_json()}\n".encode())
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
