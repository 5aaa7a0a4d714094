"""Streams the raw rows of a file or dataset, without caching or normalising them.

Saved datasets and Hub datasets are read with the datasets library. JSON and CSV files are read with
Python's standard parsers, because the type inference in the datasets library would convert "007"
to 7, "NA" to a missing value, and a date to a timestamp.
"""

from __future__ import annotations

import codecs
import csv
import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from io import TextIOWrapper
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decentra.data.chats import is_chat
from decentra.data.normalize import find_format
from decentra.data.report import RowReport, add_to_tally
from decentra.data.splits import choose_split
from decentra.errors import DataError

PASSAGE_CHARACTERS = 32_768
MAX_CSV_FIELD_CHARACTERS = 1 << 30
BATCH_ROWS = 100

_COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
# The "surrogateescape" error handler maps undecodable bytes to this range of surrogates.
_NOT_TEXT = re.compile("[\0\udc80-\udcff]")
_JSON_SEPARATORS = " \t\n,[]"  # These characters can occur between array elements or lines.
_ROW_LIST_KEYS = ("data", "rows", "records", "items", "examples", "instances", "samples", "train")
_CARD_WITH_CONFIGS = re.compile(rb"---\s.*^configs:", re.DOTALL | re.MULTILINE)

# An iterator of (location, row) pairs, such as ("line 7", {...}). A malformed row is None.
RawRows = Iterator[tuple[str, Any]]


def is_plain_text(path: Path) -> bool:
    """Returns whether `path` is a file whose suffix is not a supported tabular format."""
    return os.path.isfile(path) and suffix_of(path) not in _READERS


def read_raw_rows(path: Path, split: str | None, report: RowReport) -> RawRows:
    """Yields (location, row) pairs from a tabular file or a dataset.

    Args:
        path: A file that is not plain text, a folder written by `save_to_disk`, or a Hub ID.
        split: The dataset split to read, or None for the training split.
        report: The loading statistics. Skipped splits are added to them.

    Raises:
        DataError: If the rows cannot be read.
    """
    if not os.path.lexists(path):
        with _map_errors(path, "no such file or folder, and no dataset on the Hugging Face Hub"):
            yield from _read_dataset(path, split, report)
        return
    with _map_errors(path, "cannot be read"):
        if path.is_dir():
            yield from _read_dataset(path, split, report)
        elif path.is_file():
            yield from _unwrap_rows(_READERS[suffix_of(path)](path), path, report)
        else:  # Reading from a pipe would block.
            raise DataError(f"{path}: not a regular file; save its contents to a file first")


def read_passages(path: Path) -> Iterator[str]:
    """Yields a text file in chunks of about `PASSAGE_CHARACTERS`, split at line ends if possible.

    Raises:
        DataError: If the file cannot be read or decoded.
    """
    passage = ""
    with _map_errors(path, "cannot be read"):
        for line in _read_lines(path, PASSAGE_CHARACTERS):
            passage += line
            if len(passage) >= PASSAGE_CHARACTERS:
                yield passage
                passage = ""
    if passage:
        yield passage


def read_card(folder: Path, split: str | None) -> set[Path] | None:
    """Returns the files that the dataset card assigns to `split`, or None if no card lists splits.

    Raises:
        DataError: If the card is malformed, has no default configuration or does not list `split`.
    """
    from datasets import load_dataset_builder

    card = folder / "README.md"
    with _map_errors(card, "lists no training files; pass the files to --data directly"):
        if not card.is_file() or not _CARD_WITH_CONFIGS.match(card.read_bytes()):
            return None
        with TemporaryDirectory() as lock_folder:
            builder = load_dataset_builder(str(folder.resolve()), cache_dir=lock_folder)
    files_by_split = {str(name): files for name, files in builder.config.data_files.items()}
    split = choose_split(str(folder), list(files_by_split), split)
    return {Path(name).resolve() for name in files_by_split[split]}


def decode_table(table: Any) -> Iterator[dict[str, Any]]:
    """Yields the rows of an Arrow table as dicts, restoring their original Python values.

    `ClassLabel` ids from the datasets library are replaced with their class names.
    """
    class_names = _class_names((table.schema.metadata or {}).get(b"huggingface", b"{}"))
    for stored in table.to_pylist():
        row = {field.name: _decode_value(stored[field.name], field.type) for field in table.schema}
        for column in class_names.keys() & row.keys():
            row[column] = _name_classes(row[column], class_names[column])
        yield row


@lru_cache(maxsize=1)
def _class_names(metadata: bytes) -> dict[str, list[str]]:
    """Returns the class names for each column whose type is `ClassLabel` or a list of it."""
    class_names = {}
    for column, feature in json.loads(metadata).get("info", {}).get("features", {}).items():
        item = feature[0] if isinstance(feature, list) else feature.get("feature", feature)
        if isinstance(item, dict) and item.get("_type") == "ClassLabel":
            class_names[column] = item["names"]
    return class_names


def _name_classes(value: Any, names: list[str]) -> Any:
    if isinstance(value, list):
        return [_name_classes(item, names) for item in value]
    if not isinstance(value, int):
        return value
    return names[value] if 0 <= value < len(names) else None  # An id of -1 means "no label".


def _decode_value(value: Any, arrow_type: Any) -> Any:
    from pyarrow import JsonType

    if isinstance(value, str) and isinstance(arrow_type, JsonType):
        return json.loads(value)
    if isinstance(value, list) and hasattr(arrow_type, "value_type"):
        return [_decode_value(item, arrow_type.value_type) for item in value]
    if isinstance(value, dict):
        # Drop null fields. Arrow pads each struct with the keys of all other structs in the
        # column, such as the arguments of other tools.
        fields = [field for field in arrow_type if value[field.name] is not None]
        return {field.name: _decode_value(value[field.name], field.type) for field in fields}
    return value


@contextmanager
def _map_errors(path: Path, problem: str) -> Iterator[None]:
    try:
        yield
    except DataError:
        raise
    except Exception as error:  # Decompressors, pyarrow and the Hub raise many exception types.
        reason = str(error).partition("\n")[0]
        raise DataError(f"{path}: {problem} ({reason:.200})") from None


def suffix_of(path: Path) -> str:
    """Returns a file's suffix in lower case, ignoring a compression suffix such as .gz."""
    if path.suffix.lower() in _COMPRESSED_SUFFIXES:
        path = path.with_suffix("")
    return path.suffix.lower()


# ---------------------------------------------------------------- text formats


def _read_lines(path: Path, max_characters: int = -1) -> Iterator[str]:
    """Yields the lines of a UTF-8 file, or of a UTF-16 file that has a byte order mark.

    Lines longer than `max_characters` are yielded in multiple chunks.
    """
    from fsspec.implementations.local import LocalFileSystem

    compression = "infer" if path.suffix.lower() in _COMPRESSED_SUFFIXES else None
    open_file = partial(LocalFileSystem().open, str(path.absolute()), compression=compression)
    with open_file() as file:
        is_utf16 = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    encoding = "utf-16" if is_utf16 else "utf-8"
    line_number = 1
    with TextIOWrapper(open_file(), encoding, errors="surrogateescape") as text:
        while line := text.readline(max_characters):
            if _NOT_TEXT.search(line):
                raise DataError(
                    f"{path}: line {line_number} is binary or is not encoded as UTF-8; "
                    "save the file as UTF-8 text"
                )
            yield line.removeprefix("\ufeff")  # Concatenated files contain multiple BOMs.
            line_number += line.count("\n")


def _unwrap_rows(rows: RawRows, path: Path, report: RowReport) -> RawRows:
    """Returns the nested rows if the file is one object like `{"data": [...]}`, or else `rows`."""
    first_rows = list(islice(rows, 2))
    wrapper = first_rows[0][1] if len(first_rows) == 1 else None
    key = _find_row_list(wrapper)
    if wrapper is None or key is None:
        return chain(first_rows, rows)
    if unused_keys := sorted(wrapper.keys() - {key}):
        note = f"unused keys beside '{key}': {', '.join(unused_keys):.500}"
        add_to_tally(report.notes, note, str(path))
    return (_json_row(number, value) for number, value in enumerate(wrapper[key], start=1))


def _find_row_list(value: Any) -> str | None:
    if not isinstance(value, dict) or find_format(value):
        return None
    lists = [key for key in _ROW_LIST_KEYS if isinstance(value.get(key), list)]
    return lists[0] if len(lists) == 1 and not is_chat(value[lists[0]]) else None


def _json_row(number: int, value: Any) -> tuple[str, Any]:
    return f"row {number}", {"text": value} if isinstance(value, str) else value


def _has_json_lines(path: Path) -> bool:
    """Returns whether a file has one JSON value per line.

    Files with a .jsonl suffix sometimes contain a single array or indented objects instead.
    """
    pieces = filter(str.strip, _read_lines(path, PASSAGE_CHARACTERS))
    start = next(pieces, "")
    if not start.lstrip().startswith("["):
        return start.strip() != "{"
    line_end = next((piece for piece in chain([start], pieces) if piece.endswith("\n")), "")
    return line_end.rstrip().endswith("]") and any(pieces)


def _read_jsonl(path: Path) -> RawRows:
    if not _has_json_lines(path):
        yield from _read_json(path)
        return
    for number, line in enumerate(_read_lines(path), start=1):
        if not line.strip():
            continue
        try:
            yield f"line {number}", json.loads(line)
        except (ValueError, RecursionError):
            yield f"line {number}", None


def _read_json(path: Path) -> RawRows:
    """Streams the elements of a JSON array, or a sequence of concatenated JSON values."""
    decoder = json.JSONDecoder()
    passages = read_passages(path)
    unparsed = ""
    num_rows = 0
    # The buffer doubles while a value is incomplete, which avoids quadratic parsing time.
    while more := "".join(islice(passages, 1 + len(unparsed) // PASSAGE_CHARACTERS)):
        unparsed += more
        while unparsed := unparsed.lstrip(_JSON_SEPARATORS):
            try:
                value, end = decoder.raw_decode(unparsed)
            except ValueError:
                break
            num_rows += 1
            yield _json_row(num_rows, value)
            unparsed = unparsed[end:]
    if unparsed:
        raise ValueError(f"invalid JSON after {num_rows} rows, at {unparsed[:40]!r}")


def _read_csv(path: Path) -> RawRows:
    """Yields CSV rows, detecting the delimiter (comma, semicolon or tab) from the header."""
    csv.field_size_limit(MAX_CSV_FIELD_CHARACTERS)
    lines = _read_lines(path)
    header = next(lines, "")
    delimiter = max(",;\t", key=header.count)
    is_hint = header.strip() == f"sep={delimiter}"  # Excel supports this line before the header.
    # Without `strict`, an unmatched quote would merge the following rows into one field.
    reader = csv.reader(chain([header], lines), delimiter=delimiter, strict=True)
    try:
        if is_hint:
            next(reader)
        columns = [title.strip().lower() for title in next(reader)]
        if any(column and columns.count(column) > 1 for column in columns):
            raise ValueError("two columns have the same name")
        for cells in filter(None, reader):
            row = dict(zip(columns, cells, strict=True)) if len(cells) == len(columns) else None
            yield f"line {reader.line_num}", row
    except csv.Error as error:
        raise ValueError(f"line {reader.line_num}: {error}; check its quotation marks") from None


# ---------------------------------------------------------------- Arrow-based formats


def _read_parquet(path: Path) -> RawRows:
    from pyarrow.parquet import ParquetFile

    with path.open("rb") as file:  # `load_dataset` would interpret the path as a glob pattern.
        yield from _number_rows(ParquetFile(file).iter_batches(BATCH_ROWS, use_threads=False))


def _read_arrow(path: Path) -> RawRows:
    from datasets import Dataset

    return _number_rows(Dataset.from_file(str(path)).with_format("arrow").iter(BATCH_ROWS))


def _read_dataset(path: Path, split: str | None, report: RowReport) -> RawRows:
    from datasets import load_dataset, load_from_disk

    with TemporaryDirectory() as lock_folder:  # HF_HOME may be shared or read-only.
        if path.exists():
            loaded = load_from_disk(str(path))
        else:
            loaded = load_dataset(str(path), streaming=True, cache_dir=lock_folder)
        splits = loaded if isinstance(loaded, dict) else {"train": loaded}
        dataset = splits.pop(choose_split(str(path), list(splits), split))
        for other in splits:
            add_to_tally(report.unread, "another split", f"{path}:{other}")
        yield from _number_rows(dataset.with_format("arrow").iter(BATCH_ROWS))


def _number_rows(tables: Iterable[Any]) -> RawRows:
    rows = chain.from_iterable(map(decode_table, tables))
    for number, row in enumerate(rows, start=1):
        yield f"row {number}", row


_READERS = {
    ".jsonl": _read_jsonl,
    ".ndjson": _read_jsonl,
    ".json": _read_json,
    ".csv": _read_csv,
    ".tsv": _read_csv,
    ".parquet": _read_parquet,
    ".arrow": _read_arrow,
}
