"""Converts the cells of a CSV file or a sheet to rows, by the names in its header. No I/O.

The header is the row that names the columns to train on: those of a known format, or those that the
user passed to `--columns`. Rows above it are titles. Statistics of the cells cannot locate it,
because a header and a row of text look alike.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import median_low

from decentra.config import ColumnMap
from decentra.data.chats import looks_like_chat
from decentra.data.columns import find_trained, is_header
from decentra.data.normalize import find_column, find_format
from decentra.data.readers.source import DataFile, RawRows
from decentra.data.skipping import UnusableRow
from decentra.errors import DataError

MAX_TITLE_ROWS = 30

Cells = list[str]
Body = Iterable[tuple[str, Cells | UnusableRow]]  # The rows below a header, with their locations.


def find_header(rows: Sequence[Cells], columns: ColumnMap | None) -> int | None:
    """Returns the index of the row that names the expected columns, or None if no row does."""
    non_empty_indices = [
        index for index, cells in enumerate(rows[: MAX_TITLE_ROWS + 1]) if any(cells)
    ]
    headers = (index for index in non_empty_indices if _is_header_at(rows, index, columns))
    first = next(headers, None)
    if first is not None and _row_width(rows[first]) == 0:  # It may be a title such as "Messages".
        next_index = next((index for index in non_empty_indices if index > first), None)
        if next_index is not None and next_index == next(headers, None):
            return next_index if _row_width(rows[next_index]) else first
    return first


def _is_header_at(rows: Sequence[Cells], index: int, columns: ColumnMap | None) -> bool:
    names = get_column_names(rows[index])
    if columns is not None and all(find_column(names, name) for name in columns.names):
        return True
    if find_format(names) == "chat":  # "Messages" and "Contents" are also common titles.
        body = (zip(names, cells, strict=False) for cells in rows[index + 1 :])
        chat_columns = {name for cells in body for name, cell in cells if looks_like_chat(cell)}
        return find_format(chat_columns) == "chat"
    if not is_header(names, None):
        return False
    if len(find_trained(names, None)) > 1:
        return True
    # A single word such as "text" may also be a cell in a table with other column names.
    titles = [cells for cells in rows[:index] if any(cells)]
    if any(len(cells) == len(names) and _row_width(cells) for cells in titles):
        return False
    return len(titles) < 2 or not any(rows[index - 1])


def choose_header(rows: Sequence[Cells], columns: ColumnMap | None) -> int:
    """Like `find_header`, but defaults to the first row that is as wide as the table.

    The names in that row are displayed, so that the user can select columns with `--columns`.

    Raises:
        ValueError: If the table has a single column and two possible headers.
    """
    if (index := find_header(rows, columns)) is not None:
        return index
    widths = {index: _row_width(cells) for index, cells in enumerate(rows) if any(cells)}
    median_width = median_low(widths.values() or [0])
    index = next((index for index, width in widths.items() if width >= median_width), 0)
    if any(cell.endswith((".", "?", "!")) for cell in rows[index]):
        index = min(widths)  # A sentence with commas is a row of a table with a single column.
    if not widths.get(index) and ["text"] in map(
        get_column_names, rows[index + 1 : MAX_TITLE_ROWS]
    ):
        raise ValueError(
            f"the header may be {rows[index][:1]!s:.60} or ['text']; pass --columns text=NAME"
        )
    return index


def _row_width(cells: Cells) -> int:
    """Counts the filled cells after the first, which holds a title or pandas' unnamed index."""
    return sum(1 for cell in cells[1:] if cell.strip())


def get_column_names(cells: Cells) -> Cells:
    """Returns the column names in a header."""
    return [cell.strip().lower() for cell in cells]


def to_rows(header: Cells, body: Body, source: DataFile) -> RawRows:
    """Yields a dict for each row of cells, and skips empty rows and repeated headers.

    Raises:
        DataError: If two columns have the same name.
    """
    names = get_column_names(header)
    counts = Counter(names)
    if repeated := [name for name in counts if name and counts[name] > 1]:
        raise DataError(
            f"{source.path}: two columns have the same name, {repeated[0]!r:.80}; rename one"
        )
    for location, cells in body:
        if isinstance(cells, UnusableRow):
            yield location, cells
        elif not any(map(str.strip, cells)):
            continue
        elif len(cells) != len(names):
            reason = f"the number of fields differs from the header's {len(names)}"
            yield (
                location,
                UnusableRow(f"{reason}; put quotation marks around text with a delimiter"),
            )
        elif cells[0].strip().lower() in counts and Counter(get_column_names(cells)) == counts:
            names = get_column_names(
                cells
            )  # Concatenated exports may order their columns differently.
            source.note("a repeated header is skipped", location)
        else:
            yield location, dict(zip(names, cells, strict=True))


def skip_titles(titles: Sequence[Cells], body: Body, source: DataFile) -> Body:
    """Reports the rows above a header, and drops their copies from concatenated exports."""
    texts = [text for cells in titles if (text := "".join(cells).strip())]
    if not texts:
        return body
    source.note(f"the rows above the header are skipped, starting with {texts[0]!r:.80}")
    return (
        (location, cells)
        for location, cells in body
        if isinstance(cells, UnusableRow) or "".join(cells).strip() not in texts
    )
