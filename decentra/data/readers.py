"""Reads the raw rows of a file or data set, whatever its format. It does not look into the rows."""

from __future__ import annotations

import csv
import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from decentra.data.files import (
    COMPRESSED_SUFFIXES,
    PLAIN_TEXT,
    detect_encoding,
    is_training_split,
    read_passages,
)
from decentra.errors import DataError

DATA_SET = "data set"  # the format of a folder from `save_to_disk`, or of a name on the Hub
JSON_CHUNK_CHARACTERS = 1 << 16
MAX_CSV_FIELD_CHARACTERS = 1 << 30

# The characters between the values of a JSON array, or between JSON lines.
_JSON_SEPARATORS = re.compile(r"[\s,\[\]]*")
_GLOB_CHARACTER = re.compile(r"([*?[])")


@dataclass(frozen=True)
class RowSource:
    """A file or data set that holds rows.

    Attributes:
        location: Its path, or its name on the Hugging Face Hub.
        format: `DATA_SET`, or the format of a file as in `DataFiles`.
        fingerprint: Changes with its contents. The datasets library keys its cache by all
            fields, so it never returns the rows of an older version.
        split: The split of a data set that has several.
        text_column: The column that the user chose. It is read as `text`, or as `messages` if it
            holds a list.
    """

    location: str
    format: str
    fingerprint: str
    split: str | None = None
    text_column: str | None = None


def file_source(path: Path, file_format: str) -> RowSource:
    """Returns the source for a file that `find_files` found."""
    return RowSource(str(path), file_format, fingerprint=str(path.stat().st_mtime_ns))


def data_set_source(location: str, split: str | None) -> RowSource:
    """Returns the source for a folder from `save_to_disk`, or for a name on the Hub.

    Args:
        location: The folder or the name.
        split: The split to read. Default: the training split.

    Raises:
        DataError: There is no such data set or split, or the training split is unclear.
    """
    loaded = _load_data_set(location, DATA_SET)
    splits = list(loaded) if isinstance(loaded, dict) else []
    if split is None and splits:
        split = _choose_split(location, splits)
        if len(splits) > 1:
            print(f"{location}: reading the split {split} of {', '.join(splits)}", file=sys.stderr)
    if split is not None and split not in splits:
        raise DataError(f"{location} has no split {split}; it has {', '.join(splits) or 'none'}")
    data_set = loaded if split is None else loaded[split]
    return RowSource(location, DATA_SET, data_set._fingerprint, split)


def _choose_split(location: str, splits: list[str]) -> str:
    if "train" in splits:
        return "train"
    candidates = [split for split in splits if is_training_split(split)] or splits
    if len(candidates) > 1:
        raise DataError(
            f"{location} has the splits {', '.join(splits)}; "
            f"choose one, as in --data {location}:{candidates[0]}"
        )
    return candidates[0]


def is_saved_data_set(path: Path) -> bool:
    """Returns whether `save_to_disk` of the datasets library wrote this folder."""
    return any((path / name).is_file() for name in ("state.json", "dataset_dict.json"))


def read_raw_rows(source: RowSource) -> Iterator[tuple[str, Any]]:
    """Yields the origin of each row, such as "a.jsonl, line 7", and the row. A damaged one is None.

    Raises:
        DataError: The source cannot be read in its format.
    """
    unit = "line" if source.format in (PLAIN_TEXT, "jsonl", "csv") else "row"
    for number, row in _read_numbered_rows(source):
        if source.text_column is not None and isinstance(row, dict):
            row = _select_column(row, source.text_column)
        yield f"{source.location}, {unit} {number}", row


def _select_column(row: dict[str, Any], column: str) -> dict[str, Any]:
    name = column if column in row else column.lower()  # the titles of a table are lowercased
    if name not in row:
        return {f"'{key}'": None for key in row}  # the names remain for an error message
    return {"messages" if isinstance(row[name], list) else "text": row[name]}


def _read_numbered_rows(source: RowSource) -> Iterator[tuple[int, Any]]:
    try:
        if source.format == PLAIN_TEXT:
            yield from _read_plain_text(Path(source.location))
        elif source.format in _PARSERS:
            with _open_text(source) as file:
                yield from _PARSERS[source.format](file)
        else:
            loaded = _load_data_set(source.location, source.format)
            data_set = loaded if source.split is None else loaded[source.split]
            rows = data_set.to_iterable_dataset().decode(False)  # pictures stay bytes
            yield from enumerate(rows, start=1)
    except (OSError, EOFError, ValueError, csv.Error) as error:
        raise DataError(
            f"{source.location}: cannot be read as {source.format}: {error!s:.300}"
        ) from None


def _read_plain_text(path: Path) -> Iterator[tuple[int, Any]]:
    line_number = 1
    for passage in read_passages([path]):
        if passage.strip():
            yield line_number, {"text": passage}
        line_number += passage.count("\n")


def _open_text(source: RowSource) -> Any:
    """Opens a text file that may be compressed."""
    from fsspec.implementations.local import LocalFileSystem

    is_compressed = source.location.lower().endswith(COMPRESSED_SUFFIXES)
    encoding = "utf-8-sig" if is_compressed else detect_encoding(Path(source.location))
    return LocalFileSystem().open(
        source.location,
        "rt",
        compression="infer",
        encoding=encoding,
        errors="replace",
        newline="" if source.format == "csv" else None,
    )


def _parse_jsonl(file: TextIO) -> Iterator[tuple[int, Any]]:
    for number, line in enumerate(file, start=1):
        if not line.strip():
            continue
        try:
            yield number, json.loads(line)
        except (ValueError, RecursionError):
            yield number, None


def _parse_json(file: TextIO) -> Iterator[tuple[int, Any]]:
    """Parses an array, or one value after another, without holding the whole file in memory."""
    decoder = json.JSONDecoder()
    unparsed = ""
    num_rows = 0
    # Chunks grow with an unfinished value, so that a long one is not parsed again and again.
    while chunk := file.read(max(JSON_CHUNK_CHARACTERS, len(unparsed))):
        unparsed += chunk
        start = _skip_separators(unparsed, 0)
        while start < len(unparsed):
            try:
                value, end = decoder.raw_decode(unparsed, start)
            except ValueError:
                break  # the value may continue in the next chunk
            num_rows += 1
            yield num_rows, {"text": value} if isinstance(value, str) else value
            start = _skip_separators(unparsed, end)
        unparsed = unparsed[start:]
    if unparsed:
        raise ValueError(f"damaged after {num_rows} rows, at {unparsed[:40]!r}")


def _skip_separators(text: str, start: int) -> int:
    separators = _JSON_SEPARATORS.match(text, start)
    assert separators is not None, "the pattern also matches an empty string"
    return separators.end()


def _parse_csv(file: TextIO) -> Iterator[tuple[int, Any]]:
    """Takes the comma, semicolon or tab as the delimiter, whichever the header has most often."""
    csv.field_size_limit(MAX_CSV_FIELD_CHARACTERS)
    lines = ((number, line) for number, line in enumerate(file, start=1) if line.strip())
    header_number, header = next(lines, (0, ""))
    if header.startswith("sep="):  # a hint for Excel
        header_number, header = next(lines, (0, ""))
    delimiter = max(",;\t", key=header.count)
    titles = next(csv.reader([header], delimiter=delimiter), [])
    columns = [title.strip().lower() for title in titles]
    reader = csv.DictReader(file, columns, delimiter=delimiter)
    for row in reader:
        yield header_number + reader.line_num, row


_PARSERS = {"csv": _parse_csv, "jsonl": _parse_jsonl, "json": _parse_json}


def _load_data_set(location: str, source_format: str) -> Any:
    """Loads a Parquet file, an Arrow file or a `DATA_SET` with the datasets library."""
    from datasets import load_dataset, load_from_disk

    is_local = Path(location).exists()
    try:
        if source_format != DATA_SET:
            escaped_path = _GLOB_CHARACTER.sub(r"[\1]", location)
            loaded = load_dataset(source_format, data_files=[escaped_path], split="train")
        elif is_local:
            loaded = load_from_disk(location)
        else:
            loaded = load_dataset(location)
    except Exception as error:  # the Hub's client raises errors of a dozen classes
        problem = "no such file or folder, and no data set on the Hugging Face Hub"
        if is_local:
            problem = "not a complete data set"
        reason = str(error).partition("\n")[0]
        raise DataError(f"{location}: {problem} ({reason:.200})") from None
    return loaded
