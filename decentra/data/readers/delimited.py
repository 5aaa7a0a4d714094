"""Reads CSV and TSV files with Python's csv module. Every cell is text."""

import csv
import re
from collections.abc import Iterable, Iterator
from itertools import islice, tee
from pathlib import Path
from typing import Any

from decentra.data.file_types import JSON_START
from decentra.data.normalize import MAX_ROW_CHARACTERS, TOO_LONG
from decentra.data.readers.source import DataFile, RawRows
from decentra.data.readers.tables import (
    Cells,
    choose_header,
    find_header,
    skip_titles,
    to_rows,
)
from decentra.data.readers.text import read_lines, read_passages
from decentra.errors import DataError

DELIMITERS = ",;\t|"
NO_DELIMITER = "\x1f"  # In a table with one column, a comma or a semicolon is ordinary text.
SAMPLE_LINES = 100
SAMPLE_CHARACTERS = 1 << 20

# A quotation mark inside a TSV cell that is not enclosed. A writer that quotes never produces this.
_BARE_MARK = re.compile(r'(?:^|\t) *+[^"\t]++"')


def read_delimited(source: DataFile) -> RawRows:
    """Yields the rows below the header.

    Raises:
        DataError: If the quotation marks are unbalanced or ambiguous, or a row is too long.
    """
    csv.field_size_limit(MAX_ROW_CHARACTERS)
    sample = _read_sample(source.path)
    if JSON_START.match("".join(sample)):
        raise DataError(
            f"{source.path}: contains JSON, not a CSV table; rename it to end in .jsonl"
        )
    delimiter = _choose_delimiter(sample, source)
    reader = csv.reader(sample, delimiter=delimiter)
    last_lines, rows = zip(*((reader.line_num, cells) for cells in reader), strict=True)
    index = choose_header(rows, source.columns)
    header = rows[index]
    if not any(header):
        raise DataError(
            f"{source.path}: no rows can be read; it is empty, or has no header in its first "
            f"{SAMPLE_LINES} lines"
        )
    num_title_lines = last_lines[index - 1] if index else 0

    dialect: dict[str, Any] = {"delimiter": NO_DELIMITER}
    if len(header) > 1:
        dialect = {
            "delimiter": delimiter,
            "skipinitialspace": all(name.startswith(" ") for name in header[1:]),
            "quoting": _choose_quoting(source.path, num_title_lines, delimiter, len(header)),
        }
    records = _parse(source.path, num_title_lines, dialect)
    _, header = next(records, ("", []))
    header = _match_trailing_delimiters(header, rows[index + 1 :])
    yield from to_rows(header, skip_titles(rows[:index], records, source), source)


def _read_sample(path: Path) -> list[str]:
    text = ""
    for passage in read_passages(path):
        text += passage
        if len(text) > SAMPLE_CHARACTERS or text.count("\n") > SAMPLE_LINES:
            break
    return [f"{line}\n" for line in text.split("\n")[:SAMPLE_LINES]]


def _choose_delimiter(sample: list[str], source: DataFile) -> str:
    """Returns the delimiter that separates the expected column names.

    Cells of prose or code mislead every dialect detector. A table without such names is refused,
    and the delimiter that occurs in the most lines only determines how the error lists them.
    """
    headers = {}
    for delimiter in DELIMITERS:
        rows = list(csv.reader(sample, delimiter=delimiter, skipinitialspace=True))
        if (index := find_header(rows, source.columns)) is not None:
            num_titles = sum(map(any, rows[:index]))
            is_single = len(rows[index]) == 1  # It may be a title directly above the real header.
            headers[delimiter] = (num_titles + is_single, is_single)
    if headers:
        return min(headers, key=headers.__getitem__)

    return max(DELIMITERS, key=lambda delimiter: sum(delimiter in line for line in sample))


def _choose_quoting(path: Path, num_title_lines: int, delimiter: str, width: int) -> int:
    """Returns whether quotation marks enclose cells, as in RFC 4180, or are ordinary characters.

    Google Sheets and many scripts write TSV files without quoting.

    Raises:
        DataError: If both readings are valid, but quoting would merge several lines into one row.
    """

    def read_body() -> Iterable[str]:
        return islice(read_lines(path), num_title_lines, None)

    def look_like_rows(lines: Iterable[str]) -> bool:
        return all(line.count(delimiter) == width - 1 for line in lines if line.strip())

    parsed_lines, raw_lines = tee(read_body())
    reader = csv.reader(parsed_lines, delimiter=delimiter, strict=True)
    # A second line with one comma is common in prose, and one with a leading tab is common in code.
    min_lines = 2 if delimiter == "\t" else 3
    ambiguous_lines = None
    has_unescaped_quotes = has_escaped_quotes = False
    try:
        for cells in reader:
            lines = list(islice(raw_lines, 1 + sum(cell.count("\n") for cell in cells)))
            if len(cells) == width and not look_like_rows(lines):
                return csv.QUOTE_MINIMAL  # Only quoting explains this row.
            if len(lines) == 1:
                has_unescaped_quotes |= _BARE_MARK.search(lines[0]) is not None
                has_escaped_quotes |= '""' in lines[0]
            is_code = any("\n\t" in cell for cell in cells)
            if len(lines) >= min_lines and look_like_rows(lines) and not is_code:
                last_line = num_title_lines + reader.line_num
                ambiguous_lines = ambiguous_lines or f"{last_line - len(lines) + 1} to {last_line}"
    except csv.Error:
        is_unquoted = True
    else:
        if ambiguous_lines:
            raise DataError(
                f"{path}: quotation marks join lines {ambiguous_lines} into one row, although each "
                "line looks like a row of its own; save the table as .xlsx or .jsonl, or enclose "
                'each cell that contains a quotation mark in "..." and double the marks inside it'
            )
        is_unquoted = has_unescaped_quotes and not has_escaped_quotes
    if is_unquoted and delimiter == "\t" and look_like_rows(read_body()):
        return csv.QUOTE_NONE
    return csv.QUOTE_MINIMAL


def _match_trailing_delimiters(header: Cells, sample: Iterable[Cells]) -> Cells:
    """Pads or trims a header if only it, or only the rows below it, end in empty cells."""
    rows = list(filter(any, sample))
    widths = set(map(len, rows))
    if len(widths) != 1 or len(header) == 1:
        return header
    (width,) = widths
    if any(any(cells[min(width, len(header)) :]) for cells in [header, *rows]):
        return header
    return (header + [""] * width)[:width]


def _parse(
    path: Path, num_title_lines: int, dialect: dict[str, Any]
) -> Iterator[tuple[str, Cells]]:
    # Without `strict`, an unmatched quote would merge the following rows into one field.
    reader = csv.reader(islice(read_lines(path), num_title_lines, None), strict=True, **dialect)
    last_line = num_title_lines
    try:
        for cells in reader:
            last_line = num_title_lines + reader.line_num
            yield f"line {last_line}", cells
    except csv.Error as error:
        problem = f"a cell is {TOO_LONG}" if "field limit" in str(error) else str(error)
        problem = problem.replace(f"'{NO_DELIMITER}'", "a line end")
        raise DataError(
            f"{path}: line {last_line + 1}: {problem}; check its quotation marks"
        ) from None
