"""Streams the training examples in a user's local files or Hub datasets, without tokenizing them.

This is the entry point for loading `--data`. `readers` parses the files, and `normalize` converts
each row to a chat, a prompt with a completion, or plain text. Nothing is cached.

An unreadable file is an error if the user specified it explicitly. Unreadable files inside a folder
are skipped and recorded in the `RowReport`, as are files that are not documents, source code or
tables. A document that contains a private key or an invite counts as unreadable, and a table's row
that contains one is skipped.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any

from decentra.config import ColumnMap
from decentra.data.columns import check_columns, is_unrelated
from decentra.data.credentials import describe_credential, find_credential_in_passages
from decentra.data.file_types import TEXT_SUFFIXES
from decentra.data.files import check_locations, is_saved_dataset, split_location, walk
from decentra.data.normalize import (
    DataRow,
    find_non_votes,
    normalize_row,
)
from decentra.data.readers import is_plain_text, read_card, read_passages, read_raw_rows, suffix_of
from decentra.data.report import RowReport, Tally, add_to_tally
from decentra.data.splits import find_evaluation_files, mentions_evaluation
from decentra.errors import DataError

NUM_SAMPLE_ROWS = 100  # The columns of a file are detected from this many initial rows.
_SPREADSHEET_SUFFIXES = (".xlsx", ".xls", ".ods", ".numbers")


def read_rows(
    locations: Sequence[str | Path],
    report: RowReport,
    columns: ColumnMap | None = None,
    *,
    needs_text: bool = False,
) -> Iterator[DataRow]:
    """Yields all rows, including unusable rows. A file that is listed twice is read only once.

    Args:
        locations: Files, folders, datasets written by `save_to_disk`, or dataset names on the
            Hugging Face Hub. `NAME:SPLIT` selects a split of a dataset.
        report: The loading statistics. Skipped files and splits are added to them.
        columns: The user's `--columns` option, which identifies columns such as the prompt and the
            answer. A file without these columns must be in a known format.
        needs_text: True if the model has no chat template. Error messages then suggest a
            plain-text column.

    Raises:
        DataError: If a location cannot be read or has no rows in a known format.
    """
    check_locations(locations)
    # Maps (resolved path, split) to the path as the user wrote it.
    sources: dict[tuple[Path, str | None], Path] = {}
    for path, split in map(split_location, locations):
        if path.is_dir() and not is_saved_dataset(path):
            files = _keep_usable(_find_split(path, split, report), report, columns, needs_text)
            if not files:
                raise DataError(f"{path}: no usable training data was found; {report}")
            sources |= {(file.resolve(), None): file for file in files}
        elif path.is_file() and split is not None:
            raise DataError(f"{path}: a file has no splits; omit :{split}")
        else:
            sources[path.resolve(), split] = path
    wants_answers = columns is not None and columns.text is None
    if wants_answers and sources and all(map(is_plain_text, sources.values())):
        raise DataError(
            f"{next(iter(sources.values()))}: plain text file, but --columns expects a table; "
            f"save the table as .csv, .tsv or .jsonl with these columns; {report}"
        )
    for (_, split), path in sources.items():
        yield from _read_source(path, split, report, columns, needs_text)


def check_is_one_split(locations: Sequence[str | Path]) -> None:
    """Raises DataError if a folder contains test or validation files that `read_rows` would skip.

    Without this check, evaluating on such a folder would silently use its training split.
    """
    for path, split in map(split_location, locations):
        if split is not None or not path.is_dir() or is_saved_dataset(path):
            continue
        names = [str(file.relative_to(path)) for file in walk(path, RowReport())]
        if evaluation_files := find_evaluation_files(names):
            raise DataError(
                f"{path} contains test or validation files; "
                f"specify the file to evaluate on, such as {path / min(evaluation_files)}"
            )


def _find_split(folder: Path, split: str | None, report: RowReport) -> Iterator[Path]:
    """Yields the files in `folder` that belong to `split`, which defaults to the training split."""
    declared_files = read_card(folder, split)
    if declared_files is None and split is not None:
        raise DataError(f"{folder} declares no splits; pass the files of '{split}' to --data")
    paths = {str(path.relative_to(folder)): path for path in walk(folder, report)}
    evaluation_files = find_evaluation_files(list(paths))
    for name, path in paths.items():
        if declared_files is not None and path.resolve() in declared_files:
            yield path
        elif declared_files is not None:
            add_to_tally(report.unread, "not in the split that README.md declares", str(path))
        elif name in evaluation_files:
            add_to_tally(report.unread, "a test or validation split", str(path))
        else:
            if mentions_evaluation(name):
                add_to_tally(report.notes, "a file is not treated as a test split", str(path))
            yield path


def _keep_usable(
    paths: Iterator[Path], report: RowReport, columns: ColumnMap | None, needs_text: bool
) -> list[Path]:
    """Returns the readable tabular files in `paths`, or the plain-text files if there are none."""
    row_files: list[Path] = []
    text_files: list[Path] = []
    table_error: DataError | None = None
    other_types: dict[str, Tally] = {}
    for path in paths:
        suffix = suffix_of(path)
        if is_plain_text(path) and suffix not in TEXT_SUFFIXES and not _is_table(path):
            add_to_tally(other_types, f"{suffix:.20}" if suffix else "no suffix", str(path))
            continue
        try:
            next(_read_source(path, None, RowReport(), columns, needs_text))
        except DataError as error:
            add_to_tally(report.unread, str(error).removeprefix(f"{path}: "), str(path))
            if _is_table(path):
                table_error = table_error or error
        else:
            (text_files if is_plain_text(path) else row_files).append(path)
    for suffix, tally in other_types.items():
        reason = f"not a text document, source code or table ({suffix}: {tally.num_rows})"
        report.unread[reason] = tally
    if not row_files and table_error is not None:
        raise table_error
    if not row_files:
        return text_files
    for path in text_files:  # These are typically READMEs, licences or preprocessing scripts.
        add_to_tally(report.unread, "plain text next to tabular files", str(path))
    return row_files


def _is_table(path: Path) -> bool:
    """Returns whether an unusable file appears to be tabular data.

    A JSON file with only one object is not considered tabular, because it may be a config file.
    """
    if path.suffix != ".json":
        return path.suffix in _SPREADSHEET_SUFFIXES or (path.is_file() and not is_plain_text(path))
    try:
        first_rows = list(islice(read_raw_rows(path, None, RowReport()), 2))
    except DataError:
        return False
    return sum(isinstance(raw, dict) for _, raw in first_rows) > 1


def _read_source(
    path: Path, split: str | None, report: RowReport, columns: ColumnMap | None, needs_text: bool
) -> Iterator[DataRow]:
    """Yields the normalised rows of one file or dataset. Raises DataError if there are none."""
    if path.suffix in _SPREADSHEET_SUFFIXES:
        raise DataError(f"{path}: spreadsheets are not supported; save the table as .csv, in UTF-8")
    if is_plain_text(path):
        yield from _read_document(path)
        return
    raw_rows = read_raw_rows(path, split, report)
    sample = list(islice(raw_rows, NUM_SAMPLE_ROWS))
    objects = [raw for _, raw in sample if isinstance(raw, dict)]
    cells: dict[str, Any] = {}
    for raw in objects:
        cells |= {name: value for name, value in raw.items() if not cells.get(name)}
    if not cells:
        reasons = (f"{place}: {normalize_row(raw, place).skip_reason}" for place, raw in sample)
        raise DataError(f"{path}: no rows can be read; {next(reasons, 'it is empty')}")
    if columns is not None and is_unrelated(cells, columns):
        add_to_tally(
            report.notes, "--columns is ignored for a file without those columns", str(path)
        )
        columns = None
    check_columns(str(path), cells, columns, needs_text=needs_text)
    non_votes = find_non_votes(objects, columns)
    for place, raw in chain(sample, raw_rows):
        yield normalize_row(raw, f"{path}, {place}", columns, non_votes)


def _check_document(path: Path) -> None:
    """Raises DataError if a text file is empty, or contains a private key or an invite."""
    if credential := find_credential_in_passages(read_passages(path)):
        raise DataError(f"{path}: {describe_credential(credential)}; remove it from the file")
    if all(passage.isspace() for passage in read_passages(path)):
        raise DataError(f"{path}: the file is empty")


def _read_document(path: Path) -> Iterator[DataRow]:
    _check_document(path)
    line_number = 1
    for index, (passage, following) in enumerate(pairwise(chain(read_passages(path), [""]))):
        yield DataRow(
            f"{path}, line {line_number}",
            {"text": passage},
            starts_document=index == 0,
            ends_document=not following,
        )
        line_number += passage.count("\n")
