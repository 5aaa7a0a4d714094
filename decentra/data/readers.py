"""Streams the raw rows of a file or dataset. It caches nothing, and does not convert the rows.

The datasets library reads what it has written, and the Hub. JSON and CSV go through Python's own
parsers, because the library infers types: "007" becomes 7, "NA" nothing, and a date a timestamp.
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
_NOT_TEXT = re.compile("[\0\udc80-\udcff]")  # "surrogateescape" maps undecodable bytes to these
_JSON_SEPARATORS = " \t\n,[]"  # between the values of an array, or between lines
_ROW_LIST_KEYS = ("data", "rows", "records", "items", "examples", "instances", "samples", "train")
_CARD_WITH_CONFIGS = re.compile(rb"---\s.*^configs:", re.DOTALL | re.MULTILINE)

# The place of each row, such as "line 7", and the row. A damaged one is None.
RawRows = Iterator[tuple[str, Any]]


def is_plain_text(path: Path) -> bool:
    """Returns whether a path is a file without the suffix of a format for rows."""
    return os.path.isfile(path) and _suffix(path) not in _READERS


def read_raw_rows(path: Path, split: str | None, report: RowReport) -> RawRows:
    """Yields the rows of anything but plain text.

    Args:
        path: A file, a folder from `save_to_disk`, or a name on the Hub.
        split: The split of a dataset; default: its training split.
        report: Gets the other splits.

    Raises:
        DataError: The rows cannot be read.
    """
    if not os.path.lexists(path):
        with _map_errors(path, "no such file or folder, and no dataset on the Hugging Face Hub"):
            yield from _read_dataset(path, split, report)
        return
    with _map_errors(path, "cannot be read"):
        if path.is_dir():
            yield from _read_dataset(path, split, report)
        elif path.is_file():
            yield from _unwrap_rows(_READERS[_suffix(path)](path), path, report)
        else:  # reading a pipe would block
            raise DataError(f"{path}: not a regular file; save its contents to one first")


def read_passages(path: Path) -> Iterator[str]:
    """Yields the text of a file in parts of about `PASSAGE_CHARACTERS`, in whole lines if it can.

    Raises:
        DataError: The file cannot be read, or is not UTF-8.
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
    """Returns the files that a dataset card assigns to a split, or None without such a card.

    Raises:
        DataError: The card is damaged, has no default configuration, or lacks the split.
    """
    from datasets import load_dataset_builder

    card = folder / "README.md"
    with _map_errors(card, "names no files to train on; give --data the files themselves"):
        if not card.is_file() or not _CARD_WITH_CONFIGS.match(card.read_bytes()):
            return None
        with TemporaryDirectory() as lock_folder:
            builder = load_dataset_builder(str(folder.resolve()), cache_dir=lock_folder)
    files_by_split = {str(name): files for name, files in builder.config.data_files.items()}
    split = choose_split(str(folder), list(files_by_split), split)
    return {Path(name).resolve() for name in files_by_split[split]}


def decode_table(table: Any) -> Iterator[dict[str, Any]]:
    """Yields the rows of an Arrow table as they were before they were stored.

    A class label of the datasets library becomes its name.
    """
    class_names = _class_names((table.schema.metadata or {}).get(b"huggingface", b"{}"))
    for stored in table.to_pylist():
        row = {field.name: _decode_value(stored[field.name], field.type) for field in table.schema}
        for column in class_names.keys() & row.keys():
            row[column] = _name_classes(row[column], class_names[column])
        yield row


@lru_cache(maxsize=1)
def _class_names(metadata: bytes) -> dict[str, list[str]]:
    """Returns the names for each column that has a `ClassLabel`, or a list of them."""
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
    return names[value] if 0 <= value < len(names) else None  # -1 stands for no label


def _decode_value(value: Any, arrow_type: Any) -> Any:
    from pyarrow import JsonType

    if isinstance(value, str) and isinstance(arrow_type, JsonType):
        return json.loads(value)
    if isinstance(value, list) and hasattr(arrow_type, "value_type"):
        return [_decode_value(item, arrow_type.value_type) for item in value]
    if isinstance(value, dict):
        # Arrow pads an object with the keys of all others, such as another tool's arguments.
        fields = [field for field in arrow_type if value[field.name] is not None]
        return {field.name: _decode_value(value[field.name], field.type) for field in fields}
    return value


@contextmanager
def _map_errors(path: Path, problem: str) -> Iterator[None]:
    try:
        yield
    except DataError:
        raise
    except Exception as error:  # decompressors, pyarrow and the Hub raise a dozen classes
        reason = str(error).partition("\n")[0]
        raise DataError(f"{path}: {problem} ({reason:.200})") from None


def _suffix(path: Path) -> str:
    if path.suffix.lower() in _COMPRESSED_SUFFIXES:
        path = path.with_suffix("")
    return path.suffix.lower()


# ---------------------------------------------------------------- text formats


def _read_lines(path: Path, max_characters: int = -1) -> Iterator[str]:
    """Decodes UTF-8, or UTF-16 where a byte order mark declares it. Long lines come in parts."""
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
                    f"{path}: line {line_number} is binary or has another encoding than UTF-8; "
                    "save the file as UTF-8 text"
                )
            yield line.removeprefix("\ufeff")  # files that were joined have several marks
            line_number += line.count("\n")


def _unwrap_rows(rows: RawRows, path: Path, report: RowReport) -> RawRows:
    """Returns the inner rows of a file that is one object, such as `{"data": [...]}`."""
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
    """Returns False for one array or for indented objects, which people also name .jsonl."""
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
    """Parses an array, or one value after another, without holding the whole file in memory."""
    decoder = json.JSONDecoder()
    passages = read_passages(path)
    unparsed = ""
    num_rows = 0
    # The text doubles while a value is unfinished, so a long one is not parsed again and again.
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
        raise ValueError(f"damaged after {num_rows} rows, at {unparsed[:40]!r}")


def _read_csv(path: Path) -> RawRows:
    """The delimiter is the one between the titles: a comma, a semicolon or a tab."""
    csv.field_size_limit(MAX_CSV_FIELD_CHARACTERS)
    lines = _read_lines(path)
    header = next(lines, "")
    delimiter = max(",;\t", key=header.count)
    is_hint = header.strip() == f"sep={delimiter}"  # a first line for Excel
    # Without `strict`, a stray quotation mark would swallow the rows after it.
    reader = csv.reader(chain([header], lines), delimiter=delimiter, strict=True)
    try:
        if is_hint:
            next(reader)
        columns = [title.strip().lower() for title in next(reader)]
        if any(column and columns.count(column) > 1 for column in columns):
            raise ValueError("two columns have the same title")
        for cells in filter(None, reader):
            row = dict(zip(columns, cells, strict=True)) if len(cells) == len(columns) else None
            yield f"line {reader.line_num}", row
    except csv.Error as error:
        raise ValueError(f"line {reader.line_num}: {error}; check its quotation marks") from None


# ---------------------------------------------------------------- Arrow's formats


def _read_parquet(path: Path) -> RawRows:
    from pyarrow.parquet import ParquetFile

    with path.open("rb") as file:  # `load_dataset` would take the path for a pattern
        yield from _number_rows(ParquetFile(file).iter_batches(BATCH_ROWS, use_threads=False))


def _read_arrow(path: Path) -> RawRows:
    from datasets import Dataset

    return _number_rows(Dataset.from_file(str(path)).with_format("arrow").iter(BATCH_ROWS))


def _read_dataset(path: Path, split: str | None, report: RowReport) -> RawRows:
    from datasets import load_dataset, load_from_disk

    with TemporaryDirectory() as lock_folder:  # HF_HOME may be shared or read-only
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
