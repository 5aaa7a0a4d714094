"""Reads the sheets of Excel workbooks with openpyxl. `cells` converts their values to text."""

import re
import warnings
from collections.abc import Iterator
from functools import cached_property
from itertools import islice
from typing import IO, Any
from zipfile import ZipFile, is_zipfile

lazy from openpyxl.cell.read_only import EMPTY_CELL
lazy from openpyxl.reader.excel import ExcelReader
lazy from openpyxl.utils import column_index_from_string

from decentra.data.columns import find_trained
from decentra.data.readers.cells import cell_to_text
from decentra.data.readers.source import DataFile, RawRows
from decentra.data.readers.tables import (
    Cells,
    choose_header,
    find_header,
    get_column_names,
    skip_titles,
    to_rows,
)
from decentra.data.report import add_to_tally
from decentra.data.skipping import UnusableRow
from decentra.data.splits import find_evaluation_files
from decentra.errors import DataError

# A workbook stores its text in one table for all sheets, which has to be loaded whole.
MAX_UNPACKED_BYTES = 256 << 20
MAX_SHEET_ROWS = 1 << 20  # Excel has the same limit.
SAMPLE_ROWS = 100

# openpyxl reports neither of these when it streams a workbook.
_MERGED_RANGE = re.compile(rb"""<(?:\w+:)?mergeCell\s+ref=["']([A-Z]+)(\d+):[A-Z]+(\d+)""")
_NOT_CALCULATED = re.compile(rb"""fullCalcOnLoad=["'](1|true)""")


class _Workbook:
    """An open workbook. Its formulas are loaded only if a cell may lack a saved result."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._reader = self._load(data_only=True)
        self.sheets = {sheet.title: sheet for sheet in self._reader.wb.worksheets}
        settings = self._reader.archive.read(self._reader.parser.workbook_part_name)
        # XlsxWriter, which pandas prefers, saves 0 as the result of every formula.
        self._placeholders = (None, 0) if _NOT_CALCULATED.search(settings) else (None,)

    def _load(self, *, data_only: bool) -> Any:
        reader = ExcelReader(self._file, read_only=True, data_only=data_only, keep_links=False)
        reader.read()
        return reader

    @cached_property
    def _formulas(self) -> Any:
        return self._load(data_only=False).wb

    def find_merged(self, title: str) -> dict[tuple[int, int], int]:
        """Maps the row number and column index of each merged cell to its last row number."""
        parts = {sheet.name: link.target for sheet, link in self._reader.parser.find_sheets()}
        ranges = _MERGED_RANGE.findall(self._reader.archive.read(parts[title]))
        return {
            (int(first), column_index_from_string(column.decode()) - 1): int(last)
            for column, first, last in ranges
        }

    def may_be_uncalculated(self, cell: Any) -> bool:
        """Returns whether a cell looks like a formula that no program has calculated."""
        return cell is not EMPTY_CELL and cell.data_type == "n" and cell.value in self._placeholders

    def read_formulas(self, title: str) -> Iterator[tuple[int, Any]]:
        """Yields the numbered rows of a sheet, with formulas in place of their results."""
        yield from enumerate(_read_rows(self._formulas[title]), start=1)


def read_workbook(source: DataFile) -> RawRows:
    """Yields the rows of the selected sheet, or of all visible sheets with the expected columns.

    Raises:
        DataError: If the file is not a workbook or is too large, or if a sheet has to be selected.
    """
    # These warnings are about styles and extensions, and also occur while rows are streamed.
    warnings.filterwarnings("ignore", category=UserWarning, module="openpyxl")
    with source.path.open("rb") as file:
        _check_archive(file, source)
        workbook = _Workbook(file)
        titles = _choose_sheets(workbook.sheets, source)
        for title in workbook.sheets:
            if title in titles:
                yield from _read_sheet(workbook, title, source)
            else:
                add_to_tally(source.report.unread, "another sheet", f"{source.path}:{title}")


def _check_archive(file: IO[bytes], source: DataFile) -> None:
    if not is_zipfile(file):
        raise DataError(
            f"{source.path}: not an Excel workbook, or protected by a password; "
            "save the table as .csv in UTF-8, or as .xlsx without a password"
        )
    with ZipFile(file) as archive:
        parts = [part for part in archive.infolist() if "/media/" not in part.filename]
    num_bytes = sum(part.file_size for part in parts)
    if num_bytes > MAX_UNPACKED_BYTES:
        raise DataError(
            f"{source.path}: too large, with {num_bytes >> 20} MiB unpacked and a limit of "
            f"{MAX_UNPACKED_BYTES >> 20} MiB; save the table as .csv in UTF-8"
        )


def _choose_sheets(sheets: dict[str, Any], source: DataFile) -> list[str]:
    choice = f"choose one with --data {source.path}:SHEET"
    if source.split is not None:
        if source.split not in sheets:
            raise DataError(f"{source.path} has the sheets {', '.join(sheets):.200}; {choice}")
        return [source.split]
    samples = {
        title: _read_sample(sheet)
        for title, sheet in sheets.items()
        if sheet.sheet_state == "visible"
    }
    if not samples:
        raise DataError(
            f"{source.path}: has no visible sheet, or is in the Strict Open XML format; "
            "save it as an ordinary Excel workbook"
        )
    titles = [title for title in samples if find_header(samples[title], source.columns) is not None]
    if len(titles) > 1 and find_evaluation_files(titles):
        raise DataError(f"{source.path} has the splits {', '.join(titles):.200}; {choice}")
    if titles:
        return titles
    # The user will be asked to name columns, and is shown those of the fullest sheet.
    return [max(samples, key=lambda title: sum(map(len, samples[title])))]


def _read_sheet(workbook: _Workbook, title: str, source: DataFile) -> RawRows:
    sample = _read_sample(workbook.sheets[title])
    if not any(map(any, sample)):
        return
    index = choose_header(sample, source.columns)
    # Cells without a header are remarks.
    names = {column: name for column, name in enumerate(get_column_names(sample[index])) if name}
    body = _read_body(workbook, title, index + 1, names, source)
    yield from to_rows(list(names.values()), skip_titles(sample[:index], body, source), source)


def _read_body(
    workbook: _Workbook, title: str, header_number: int, names: dict[int, str], source: DataFile
) -> Iterator[tuple[str, Cells | UnusableRow]]:
    """Yields the named cells below the header. A merged cell applies to all rows that it spans."""
    trained = find_trained(list(names.values()), source.columns)
    merged = workbook.find_merged(title)
    formulas = workbook.read_formulas(title)
    merged_cells: dict[int, tuple[int, Any]] = {}  # Maps a column to a last row number and a cell.
    rows = enumerate(_read_rows(workbook.sheets[title]), start=1)
    for number, row in islice(rows, header_number, None):
        if not row:
            continue
        cells = {column: row[column] for column in names if column < len(row)}
        used = {column: cell for column, cell in cells.items() if names[column] in trained}
        problem = None
        if suspects := [column for column in used if workbook.may_be_uncalculated(used[column])]:
            formula_row = next(other for position, other in formulas if position == number)
            if any(formula_row[column].data_type == "f" for column in suspects):
                problem = (
                    "a formula has no saved result; open and save the workbook in Excel, "
                    "or save the table as .csv if its text starts with '='"
                )
        if any(cell.data_type == "e" for cell in used.values()):
            problem = "a cell has an error such as #N/A or #NAME? in place of its value"
        for column, cell in cells.items():
            if (number, column) in merged:
                merged_cells[column] = merged[number, column], cell
        if any(map(cell_to_text, cells.values())):
            cells |= {
                column: cell for column, (last, cell) in merged_cells.items() if number <= last
            }
        texts = [cell_to_text(cells[column]) if column in cells else "" for column in names]
        yield f"sheet {title}, row {number}", UnusableRow(problem) if problem else texts


def _read_sample(sheet: Any) -> list[Cells]:
    return [list(map(cell_to_text, row)) for row in islice(_read_rows(sheet), SAMPLE_ROWS)]


def _read_rows(sheet: Any) -> Iterator[Any]:
    """Yields the cells of each row, without the empty cells at its end."""
    sheet.reset_dimensions()  # Some programs declare a wrong size, which would cut off rows.
    rows = iter(sheet.iter_rows())
    yield from islice(rows, MAX_SHEET_ROWS)
    if next(rows, None) is not None:
        raise ValueError(f"a sheet has more than the limit of {MAX_SHEET_ROWS:,} rows")
