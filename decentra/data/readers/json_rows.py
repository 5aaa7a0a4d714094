"""Reads the rows of JSON and JSON Lines files.

Arrays and sequences of values are streamed. A file that consists of a single object is loaded
whole. It may be one row, a wrapper around a list of rows, or a table as pandas saves it.
"""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

from decentra.data.chats import is_chat
from decentra.data.columns import is_header
from decentra.data.normalize import MAX_ROW_CHARACTERS, TOO_LONG, LossyRow, find_format
from decentra.data.readers.source import DataFile, RawRows
from decentra.data.readers.text import (
    PASSAGE_CHARACTERS,
    read_line_parts,
    read_lines,
    read_passages,
)
from decentra.data.skipping import UnusableRow
from decentra.data.values import StrictDecoder
from decentra.errors import DataError

MAX_OBJECT_CHARACTERS = 250_000_000
MAX_LITERAL_CHARACTERS = 16  # The parser stops at most this far before the end of a cut-off value.

_SEPARATORS = re.compile(r"[ \t\n,]*")
_ROW_LIST_KEYS = ("data", "rows", "records", "items", "examples", "instances", "samples", "train")


def read_json(source: DataFile) -> RawRows:
    """Yields the rows of a JSON file."""
    return _unwrap(_number_rows(_read_values(source.path)), source)


def read_json_lines(source: DataFile) -> RawRows:
    """Yields the rows of a JSON Lines file. An invalid line does not affect the other lines."""
    if not _has_json_lines(source.path):
        return read_json(source)
    return _unwrap(_parse_lines(source.path), source)


def _has_json_lines(path: Path) -> bool:
    """Returns whether a file has one JSON value per line.

    Files with a .jsonl suffix sometimes contain a single array or indented objects instead.
    """
    pieces = filter(str.strip, read_line_parts(path, PASSAGE_CHARACTERS))
    start = next(pieces, "")
    if not start.lstrip().startswith("["):
        return re.search(r"[{\[]\s*\n", start) is None
    line_end = next((piece for piece in chain([start], pieces) if piece.endswith("\n")), "")
    return line_end.rstrip().endswith("]") and any(pieces)


def _parse_lines(path: Path) -> RawRows:
    decoder = StrictDecoder()
    for number, line in enumerate(read_lines(path), start=1):
        if not line.strip():
            continue
        try:
            row = decoder.decode(line.rstrip().removesuffix(","))  # Lines copied from an array.
        except ValueError:
            row = UnusableRow("the line is not valid JSON")
        except RecursionError:
            row = UnusableRow("lists or objects are nested too deeply")
        problem = decoder.pop_problem()
        yield f"line {number}", LossyRow(row, problem) if problem else row


def _read_values(path: Path) -> Iterator[Any]:
    """Streams a sequence of JSON values, and replaces each top-level array by its elements."""
    decoder = StrictDecoder()
    passages = read_passages(path)
    text = ""
    position = num_rows = 0
    is_in_array = False
    while True:
        if separators := _SEPARATORS.match(text, position):
            position = separators.end()
        if text.startswith("]" if is_in_array else "[", position):
            is_in_array = not is_in_array
            position += 1
            continue
        try:
            value, position = decoder.raw_decode(text, position)
        except json.JSONDecodeError as error:
            is_near_end = error.pos + MAX_LITERAL_CHARACTERS > len(text)
            may_continue = is_near_end or error.msg.startswith("Unterminated string")
            excerpt = text[error.pos : error.pos + 40]
            problem = f"invalid JSON after {num_rows} rows: {error.msg}, at {excerpt!r}"
        else:
            num_rows += 1
            loss = decoder.pop_problem()
            yield LossyRow(value, loss) if loss else value
            continue
        if not may_continue:
            raise ValueError(problem)
        text = text[position:]
        position = 0
        _check_length(path, len(text), num_rows + 1, may_be_table=not is_in_array and not num_rows)
        # The buffer doubles while a value is incomplete, which avoids quadratic parsing time.
        num_requested = max(min(len(text), MAX_OBJECT_CHARACTERS - len(text)), 0)
        next_passages = list(islice(passages, 1 + num_requested // PASSAGE_CHARACTERS))
        if not next_passages and text:
            raise ValueError(problem)
        if not next_passages and is_in_array:
            raise ValueError(f"the JSON array is not closed after {num_rows} rows; it is cut off")
        if not next_passages:
            return
        text = "".join([text, *next_passages])


def _check_length(path: Path, length: int, number: int, *, may_be_table: bool) -> None:
    if not may_be_table and length > MAX_ROW_CHARACTERS:
        raise DataError(f"{path}: row {number} is {TOO_LONG}; split it into several rows")
    if length > MAX_OBJECT_CHARACTERS:
        raise DataError(
            f"{path}: a single JSON object is longer than the limit of {MAX_OBJECT_CHARACTERS:,} "
            "characters; save the data as .jsonl, with one example per line"
        )


def _number_rows(values: Iterable[Any]) -> RawRows:
    rows = chain.from_iterable(value if _is_batch(value) else [value] for value in values)
    for number, row in enumerate(rows, start=1):
        yield f"row {number}", {"text": row} if isinstance(row, str) else row


def _is_batch(value: Any) -> bool:
    """Returns whether a value is a list of rows, rather than the cells or messages of one row."""
    is_objects = isinstance(value, list) and all(isinstance(item, dict) for item in value)
    return is_objects and not is_chat(value)


# ---------------------------------------------------------------- files with a single object


def _unwrap(rows: RawRows, source: DataFile) -> RawRows:
    """Returns the rows inside the file's only object if that is a table, and otherwise `rows`."""
    first_rows = list(islice(rows, 2))
    only_row = first_rows[0][1] if len(first_rows) == 1 else None
    wrapper = only_row.raw if isinstance(only_row, LossyRow) else only_row
    if isinstance(wrapper, dict) and wrapper:
        for find_rows in (_rows_from_wrapper, _rows_from_lists, _rows_from_objects):
            if (inner_rows := find_rows(wrapper, source)) is not None:
                if isinstance(only_row, LossyRow):  # Any of its rows may be affected.
                    raise ValueError(only_row.reason)
                return _expand_frames(_number_rows(inner_rows), source)
    return _expand_frames(chain(first_rows, rows), source)


def _expand_frames(rows: RawRows, source: DataFile) -> RawRows:
    """Replaces each value that is a whole table in the default layout of pandas by its rows."""
    for location, row in rows:
        is_frame = isinstance(row, dict) and all(
            isinstance(cells, dict) and cells and all(map(str.isdecimal, cells))
            for cells in row.values()
        )
        inner_rows = _rows_from_objects(row, source) if row and is_frame else None
        yield from ((location, inner_row) for inner_row in inner_rows or [row])


def _rows_from_wrapper(table: dict[str, Any], source: DataFile) -> Iterable[Any] | None:
    """Reads `{"data": [ROW, ...]}`, which includes the orients "table" and "split" of pandas."""
    keys = [key for key in _ROW_LIST_KEYS if isinstance(table.get(key), list)]
    if find_format(table) or len(keys) != 1 or is_chat(table[keys[0]]):
        return None
    rows: list[Any] = table[keys[0]]
    if isinstance(table.get("columns"), list) and all(isinstance(row, list) for row in rows):
        names = list(map(str, table["columns"]))
        return (dict(zip(names, cells, strict=True)) for cells in rows)
    if unused_keys := sorted(table.keys() - set(keys)):
        source.note(f"unused keys beside '{keys[0]}': {', '.join(unused_keys):.500}")
    return rows


def _rows_from_lists(table: dict[str, Any], source: DataFile) -> Iterable[Any] | None:
    """Reads `{COLUMN: [CELL, ...]}`, as written by `Dataset.to_dict`."""
    lists = {
        name: cells
        for name, cells in table.items()
        if isinstance(cells, list) and cells and not is_chat(cells)
    }
    # A list of objects may also hold rows, or the parts or tools of a single row.
    names = [name for name, cells in lists.items() if not isinstance(cells[0], dict)]
    has_header = bool(names) and is_header(lists, source.columns)
    if not has_header and not len(names) == len(table) > 1:
        return None
    if len(set(map(len, lists.values()))) > 1:
        if has_header:
            raise ValueError("it is saved by columns, but they differ in length; save it by rows")
        return None
    shared = {name: value for name, value in table.items() if name not in lists}
    rows = zip(*lists.values(), strict=True)
    return (shared | dict(zip(lists, cells, strict=True)) for cells in rows)


def _rows_from_objects(table: dict[str, Any], source: DataFile) -> Iterable[Any] | None:
    """Reads `{COLUMN: {INDEX: CELL}}`, the default of pandas, and `{INDEX: {COLUMN: CELL}}`."""
    if not all(isinstance(value, dict) and not is_chat(value) for value in table.values()):
        return None
    inner_keys = dict.fromkeys(chain.from_iterable(table.values()))
    if not is_header(table, source.columns):
        has_columns = any(
            isinstance(value.get(name), list) and not is_chat(value[name])
            for value in table.values()
            for name in ("instruction", "prompt")
        )
        if has_columns or table.keys() & _ROW_LIST_KEYS:
            return None  # The values are whole tables, such as splits.
        if is_header(inner_keys, source.columns) or all(map(str.isdecimal, table)):
            return table.values()
        if not all(map(str.isdecimal, inner_keys)):
            return None
    return ({name: cells.get(index) for name, cells in table.items()} for index in inner_keys)
