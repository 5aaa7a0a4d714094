"""Loads the user's chats, prompts and texts: as rows for TRL, or as one plain text.

The files may differ in format, and so may the rows of one file. Nothing is tokenized here.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from io import BytesIO
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.data.files import (
    PLAIN_TEXT,
    DataFiles,
    expand_path,
    find_files,
    is_listed,
    read_passages,
    split_location,
)
from decentra.data.normalize import (
    ALPACA,
    MESSAGES,
    OPTIONAL_COLUMNS,
    PROMPT_COMPLETION,
    SHAREGPT,
    TEXT,
    Columns,
    UnusableRow,
    is_conversation,
    normalize_row,
)
from decentra.data.readers import (
    DATA_SET,
    RowSource,
    data_set_source,
    file_source,
    is_saved_data_set,
    read_raw_rows,
)
from decentra.data.report import RowProgress, RowReport, count_row
from decentra.errors import DataError

if TYPE_CHECKING:
    from datasets import Dataset

NUM_SAMPLE_ROWS = 100  # are read to detect the columns of a source
MAX_NAMED_FILES = 5  # in a message

_KNOWN_COLUMNS = (MESSAGES, SHAREGPT, PROMPT_COMPLETION, ALPACA, TEXT)
_SKIP_REASON = "skip_reason"  # a column of `load_rows`, which is None in usable rows
_ORIGIN = "origin"  # another one
_BATCH_ROWS = 100


@dataclass(frozen=True)
class StoredRow:
    """A row of `load_rows`.

    Attributes:
        origin: Its file and line.
        values: Its columns, without the empty ones.
        skip_reason: Why it cannot be trained on, or None.
    """

    origin: str
    values: dict[str, Any]
    skip_reason: str | None


@dataclass
class _SourceGroup:
    """Sources with the same columns. `is_chat`: at least one of them holds lists of messages."""

    sources: list[RowSource] = field(default_factory=list)
    is_chat: bool = False


def read_rows(locations: Sequence[str | Path]) -> Dataset:
    """Returns the user's data as rows for TRL, and reports on stderr what it leaves out.

    Args:
        locations: Files, folders, data sets from `save_to_disk`, or names on the Hugging Face Hub.
            `NAME:SPLIT` chooses a split of a data set.

    Returns:
        A data set on disk with the columns `text`, or `messages`, or `prompt` and `completion`.

    Raises:
        DataError: A location cannot be read, the data is of several kinds, or no row is usable.
    """
    rows = load_rows(locations)
    report = RowReport(num_read=len(rows))
    for row in rows.select_columns([_ORIGIN, _SKIP_REASON]):
        if row[_SKIP_REASON] is not None:
            count_row(report.left_out, row[_SKIP_REASON], row[_ORIGIN])
    if report.num_left_out == len(rows):
        raise DataError(f"{_join(locations)}: nothing to learn from was found; {report}")
    if report.left_out:
        _report(str(report))
        rows = rows.filter(lambda reason: reason is None, input_columns=_SKIP_REASON)

    table = rows.data
    empty = [name for name in OPTIONAL_COLUMNS if table.column(name).null_count == len(table)]
    return rows.remove_columns([_ORIGIN, _SKIP_REASON, *empty])


def load_rows(locations: Sequence[str | Path], text_column: str | None = None) -> Dataset:
    """Returns all rows on disk, also the unusable ones. `iterate_rows` reads them.

    Args:
        locations: As for `read_rows`.
        text_column: Only this column is read. Default: the columns are detected.

    Raises:
        DataError: A location cannot be read, the data is of several kinds, or there is none.
    """
    files, sources = _find_sources(locations)
    for index, source in enumerate(sources):
        if source.format != PLAIN_TEXT:
            sources[index] = replace(source, text_column=text_column)
    groups, unused = _group_by_columns(sources, locations)
    if len(groups) > 1:
        examples = []
        for columns, group in groups.items():
            examples.append(f"{group.sources[0].location} has {' and '.join(columns)}")
        raise DataError(f"all data of a peer has to be of one kind, but {'; '.join(examples)}")
    if unused:
        names = ", ".join(unused[:MAX_NAMED_FILES])
        _report(f"not used, since it has nothing that TRL learns from: {names}")

    if groups:
        columns, group = groups.popitem()
        return _build_data_set(columns, group)

    problem = f"{_join(locations)}: nothing to learn from was found"
    skipped = files.skipped + unused
    if skipped:
        problem += f"; skipped: {', '.join(skipped[:MAX_NAMED_FILES])}"
    raise DataError(problem)


def iterate_rows(rows: Dataset) -> Iterator[StoredRow]:
    """Yields the rows of `load_rows`.

    It parses their JSON itself, because the datasets library changes the last digits of numbers.
    """
    from datasets import Json

    json_columns = [name for name, kind in rows.features.items() if isinstance(kind, Json)]
    for table in rows.with_format("arrow").iter(_BATCH_ROWS):
        for row in table.to_pylist():
            origin = row.pop(_ORIGIN)
            skip_reason = row.pop(_SKIP_REASON)
            values = {name: value for name, value in row.items() if value is not None}
            for name in values.keys() & json_columns:
                values[name] = json.loads(values[name])
                if isinstance(values[name], str):  # the library quotes JSON with huge numbers
                    values[name] = json.loads(values[name])
            yield StoredRow(origin, values, skip_reason)


def read_text(locations: Sequence[str | Path]) -> bytes:
    """Returns the user's data as one text in UTF-8, with newlines between its documents.

    Args:
        locations: Files, folders, or data sets from `save_to_disk`.

    Raises:
        DataError: A location cannot be read, or holds no plain text.
    """
    files = find_files(locations)
    if files.by_format.keys() <= {PLAIN_TEXT}:
        passages = read_passages(files.by_format.get(PLAIN_TEXT, []))
    else:
        passages = _read_text_column(locations)

    text = BytesIO()  # its value is taken without a copy, unlike that of a bytearray
    is_blank = True
    for passage in passages:
        text.write(passage.encode())
        if is_blank and passage.strip():
            is_blank = False
    if is_blank:
        raise DataError(
            f"{_join(locations)}: no text was found; "
            f"expected UTF-8 text, JSONL or Parquet ({files})"
        )
    return text.getvalue()


def _read_text_column(locations: Sequence[str | Path]) -> Iterator[str]:
    rows = read_rows(locations)
    if "text" not in rows.column_names:
        raise DataError(
            f"{_join(locations)}: has {' and '.join(rows.column_names)}, "
            "which are for fine-tuning a pretrained model; plain text is needed here"
        )
    for row in rows:
        yield f"{row['text']}\n"


def _find_sources(locations: Sequence[str | Path]) -> tuple[DataFiles, list[RowSource]]:
    """Returns the files at these locations, and the sources for them and for the data sets."""
    paths = []
    data_sets = []
    for location in locations:
        name, split = split_location(str(location))
        path = expand_path(name)
        if not path.exists():
            data_sets.append((name, split))
        elif is_saved_data_set(path) or split is not None:
            data_sets.append((str(path), split))
        else:
            paths.append(path)

    files = find_files(paths)
    sources = []
    for file_format, paths_of_format in files.by_format.items():
        sources += [file_source(path, file_format) for path in paths_of_format]
    sources += [data_set_source(name, split) for name, split in data_sets]
    return files, sources


def _group_by_columns(
    sources: Sequence[RowSource],
    locations: Sequence[str | Path],
) -> tuple[dict[Columns, _SourceGroup], list[str]]:
    """Returns the groups, and the files in the user's folders that hold no training data."""
    groups: dict[Columns, _SourceGroup] = {}
    unused = []
    for source in sources:
        try:
            columns, is_chat = _detect_columns(source)
        except DataError:
            if source.format == DATA_SET or is_listed(source.location, locations):
                raise
            unused.append(source.location)
            continue
        group = groups.setdefault(columns, _SourceGroup())
        group.sources.append(source)
        group.is_chat |= is_chat

    def may_be_readme(source: RowSource) -> bool:
        return source.format == PLAIN_TEXT and not is_listed(source.location, locations)

    has_text_beside_rows = TEXT in groups and len(groups) > 1
    if has_text_beside_rows and all(map(may_be_readme, groups[TEXT].sources)):
        readmes = groups.pop(TEXT)
        unused += [source.location for source in readmes.sources]
    return groups, unused


def _detect_columns(source: RowSource) -> tuple[Columns, bool]:
    """Returns the columns of the first row that TRL can use, and whether that row is a chat."""
    seen_columns: dict[str, None] = {}  # an ordered set
    for _, row in islice(read_raw_rows(source), NUM_SAMPLE_ROWS):
        if not isinstance(row, dict):
            continue
        if is_conversation(row):
            return MESSAGES, True
        if "prompt" in row and "completion" in row:
            return PROMPT_COMPLETION, isinstance(row["prompt"], list)
        if "text" in row:
            return TEXT, False
        seen_columns |= dict.fromkeys(map(str, row))

    expected = ", ".join(" and ".join(columns) for columns in _KNOWN_COLUMNS)
    if source.text_column is not None:
        expected = f"'{source.text_column}', which dataset_text_field names"
    if not seen_columns:
        raise DataError(f"{source.location}: no rows can be read; expected {expected}")
    raise DataError(
        f"{source.location}: has the columns {', '.join(seen_columns)}; "
        f"expected {expected}. Rename them, or choose one with --sft dataset_text_field=NAME"
    )


def _build_data_set(columns: Columns, group: _SourceGroup) -> Any:
    """Writes the rows to the cache of the datasets library, and returns them."""
    from datasets import Dataset, Features, Json, Value
    from datasets.exceptions import DatasetGenerationError

    # Without declared types the library infers them from the first rows, and refuses later rows
    # that differ.
    types: dict[str, Any] = {}
    for column in columns:
        types[column] = Json() if group.is_chat else Value("string")
    for column in OPTIONAL_COLUMNS:
        types[column] = Json()
    types[_ORIGIN] = Value("string")
    types[_SKIP_REASON] = Value("string")

    try:
        return Dataset.from_generator(
            _generate_rows,
            gen_kwargs={"sources": group.sources, "columns": columns, "is_chat": group.is_chat},
            features=Features(types),
        )
    except DatasetGenerationError as error:
        raise DataError(str(error.__cause__ or error)) from None


def _generate_rows(
    sources: list[RowSource],
    columns: Columns,
    is_chat: bool,
) -> Iterator[dict[str, Any]]:
    """Also yields unusable rows, so that they are counted when the rows come from the cache."""
    blank_row = dict.fromkeys((*columns, *OPTIONAL_COLUMNS, _SKIP_REASON))
    progress = RowProgress()
    for source in sources:
        for origin, raw in read_raw_rows(source):
            try:
                values = normalize_row(raw, columns, is_chat=is_chat)
            except UnusableRow as error:
                values = {_SKIP_REASON: str(error)}
            progress.update(f"reading rows: {origin}")
            encoded = {name: _encode(value) for name, value in values.items()}
            yield blank_row | encoded | {_ORIGIN: _encode(origin)}


def _encode(value: Any) -> str | None:
    """Returns text that UTF-8 can hold. The library's own JSON would round numbers."""
    if value is None:
        return None
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    return text.encode("utf-8", "replace").decode()


def _join(locations: Sequence[str | Path]) -> str:
    return ", ".join(map(str, locations))


def _report(message: str) -> None:
    print(message, file=sys.stderr, flush=True)
