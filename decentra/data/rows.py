"""Streams the training examples in a user's local files or Hub datasets, without tokenizing them.

This is the entry point for loading `--data`. `readers` parses the files, and `normalize` converts
each row to a chat, a prompt with a completion, or plain text. Nothing is cached.

A folder provides either its tables or its documents. If it has both, the user has to choose.

An unreadable file is an error if the user specified it explicitly. Inside a folder, a table or a
document that cannot be read is an error too, unless `--columns bad_rows=skip` is set. Empty and
binary files, other types of files, and documents that contain a credential are skipped and recorded
in the `RowReport`. A table's row that contains a credential is skipped.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from pathlib import Path

from decentra.config import ColumnMap
from decentra.config.columns import get_roles, skips_bad_rows
from decentra.data.advice import has_prompt_and_answer
from decentra.data.columns import check_columns, collect_cells, is_unrelated
from decentra.data.credentials import describe_credential, find_credential_in_passages
from decentra.data.file_types import (
    CODE_SUFFIXES,
    JSON_START,
    OTHER_SPREADSHEET_SUFFIXES,
    TEXT_SUFFIXES,
    describe_unsupported,
    get_suffix,
)
from decentra.data.files import (
    CANNOT_BE_LISTED,
    UnreadableData,
    check_locations,
    check_not_pointer,
    is_saved_dataset,
    split_location,
    walk,
)
from decentra.data.normalize import TOO_LONG, DataRow, LossyRow, find_non_votes, normalize_row
from decentra.data.nulls import AMBIGUOUS_NULL
from decentra.data.readers import (
    is_plain_text,
    is_workbook,
    read_card,
    read_passages,
    read_raw_rows,
)
from decentra.data.report import RowReport, Tally, add_to_tally
from decentra.data.splits import find_evaluation_files, mentions_evaluation
from decentra.errors import DataError

NUM_SAMPLE_ROWS = 100  # The columns of a file are detected from this many initial rows.
NUM_HEADER_LINES = 3  # A header in these first lines shows that a text file is a table.
MAX_START_BYTES = 1024
MAX_SCRIPTS = 3  # This many source files next to tables are taken for preprocessing scripts.
FILE_KINDS = ("tables", "documents")  # `FOLDER:KIND` selects one of these.

_METADATA_FILE = re.compile(
    r"(read_?me|licen[cs]e|copying|notice|changelog|citation|authors|requirements)([._-][a-z]+)*",
    re.IGNORECASE,
)
_JSON_ROWS_START = re.compile(
    rb'[^\[{]*(\[\s*\{|\{\s*"(messages|conversations|contents|prompt|instruction|text|data)")'
)


class _MisnamedTableError(DataError):
    """A file has the name of a document, but contains a table."""


class _EmptyTableError(DataError):
    """A table has no rows, so nothing is lost without it."""


class _CredentialError(DataError):
    """A document contains a credential."""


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
            Hugging Face Hub. `NAME:SPLIT` selects a split of a dataset, a sheet of a workbook, or
            the `tables` or `documents` of a folder.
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
    parsed_locations = list(map(split_location, locations))
    explicit_paths = {path.resolve() for path, _ in parsed_locations}
    for path, split in parsed_locations:
        if path.is_dir() and not is_saved_dataset(path):
            files = _filter_usable(path, split, report, columns, needs_text)
            if split not in FILE_KINDS:
                files = _select_one_kind(path, files, explicit_paths, report)
            if not files:
                raise DataError(f"{path}: no usable training data was found; {report}")
            sources |= {(file.resolve(), None): file for file in files}
        elif path.is_file() and split is not None and not is_workbook(path):
            raise DataError(f"{path}: a file has no splits; omit :{split}")
        else:
            sources[path.resolve(), split] = path
    roles = get_roles(columns)
    wants_answers = roles is not None and roles.text is None
    if wants_answers and sources and all(map(is_plain_text, sources.values())):
        raise DataError(
            f"{next(iter(sources.values()))}: plain text file, but --columns expects a table; "
            f"save the table as .csv, .tsv or .jsonl with these columns; {report}"
        )
    for (_, split), path in sources.items():
        try:
            yield from _read_source(path, split, report, columns, needs_text)
        except (_CredentialError, UnreadableData) as error:
            if not (skips_bad_rows(columns) and is_plain_text(path)):
                raise
            add_to_tally(report.unread, str(error).removeprefix(f"{path}: "), str(path))


def check_is_one_split(locations: Sequence[str | Path]) -> None:
    """Raises DataError if a folder contains test or validation files that `read_rows` would skip.

    Without this check, evaluating on such a folder would silently use its training split.
    """
    for path, split in map(split_location, locations):
        if split not in (None, *FILE_KINDS) or not path.is_dir() or is_saved_dataset(path):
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


def _filter_by_kind(paths: Iterable[Path], kind: str | None, report: RowReport) -> Iterator[Path]:
    """Yields the files of one of the `FILE_KINDS`, or all files if `kind` is None."""
    for path in paths:
        is_document = is_plain_text(path) and get_suffix(path) not in OTHER_SPREADSHEET_SUFFIXES
        if kind is None or is_document == (kind == "documents"):
            yield path
        else:
            add_to_tally(report.unread, f"not one of the folder's {kind}", str(path))


def _filter_usable(
    folder: Path, split: str | None, report: RowReport, columns: ColumnMap | None, needs_text: bool
) -> list[Path]:
    """Returns the readable files of a split or kind. Raises DataError if data would be lost."""
    kind = split if split in FILE_KINDS else None
    paths = _filter_by_kind(_find_split(folder, None if kind else split, report), kind, report)
    files: list[Path] = []
    losses: list[DataError] = []
    has_lost_table = False
    other_types: dict[str, Tally] = {}
    for path in paths:
        suffix = get_suffix(path)
        if is_plain_text(path) and suffix not in TEXT_SUFFIXES and not _is_table(path):
            add_to_tally(other_types, f"{suffix:.20}" if suffix else "no suffix", str(path))
            continue
        try:
            next(_read_source(path, None, RowReport(), columns, needs_text))
        except DataError as error:
            add_to_tally(report.unread, str(error).removeprefix(f"{path}: "), str(path))
            if _is_lost_data(path, error, kind):
                losses.append(error)
                has_lost_table |= isinstance(error, _MisnamedTableError) or _is_table(path)
        else:
            files.append(path)
    for suffix, tally in other_types.items():
        reason = f"not a text document, source code or table ({suffix}: {tally.num_rows})"
        report.unread[reason] = tally
    for reason, tally in report.unread.items():
        if reason.startswith(CANNOT_BE_LISTED):
            losses.append(UnreadableData(f"{tally.origins[0]}: {reason}"))
    if losses and not (files and skips_bad_rows(columns)):
        if hint := _suggest_leaving_out(folder, kind, files, is_table=has_lost_table):
            losses[0].args = (f"{losses[0]}\n{hint}",)
        raise losses[0]
    return _without_exported_workbooks(files, report)


def _is_lost_data(path: Path, error: DataError, kind: str | None) -> bool:
    """Returns whether a file in a folder, which has raised `error`, may have training data."""
    if isinstance(error, UnreadableData):
        return not (is_plain_text(path) and _METADATA_FILE.fullmatch(path.name))
    if isinstance(error, _EmptyTableError) or kind == "documents":
        return False
    if isinstance(error, _MisnamedTableError):
        return True
    is_spreadsheet = is_workbook(path) or get_suffix(path) in OTHER_SPREADSHEET_SUFFIXES
    has_export = is_spreadsheet and path.with_suffix(".csv").is_file()
    return _is_table(path) and path.stat().st_size > 0 and not has_export


def _suggest_leaving_out(
    folder: Path, kind: str | None, files: list[Path], *, is_table: bool
) -> str | None:
    """Returns how to train on a folder's readable `files`, or None if those are no data."""
    if all(_METADATA_FILE.fullmatch(path.name) for path in files):
        return None
    if kind is None and all(map(is_plain_text, files)) and is_table:
        return f"To use only the folder's documents, pass --data {folder}:documents"
    return "To use only the folder's other files, pass --columns bad_rows=skip"


def _without_exported_workbooks(files: list[Path], report: RowReport) -> list[Path]:
    """Drops faq.xlsx if faq.csv is next to it, because its rows would be trained on twice."""
    exports = {
        path.with_suffix("") for path in files if not is_workbook(path) and not is_plain_text(path)
    }
    retained = []
    for path in files:
        if is_workbook(path) and path.with_suffix("") in exports:
            add_to_tally(report.unread, "a table with the same name is read instead", str(path))
        else:
            retained.append(path)
    return retained


def _select_one_kind(
    folder: Path, files: list[Path], explicit_paths: Collection[Path], report: RowReport
) -> list[Path]:
    """Returns a folder's tables, or its documents if it has no tables.

    Args:
        folder: The folder that the user passed to `--data`.
        files: The readable files in it.
        explicit_paths: All resolved paths that the user passed. These files are read in any case.
        report: The loading statistics. READMEs and scripts next to tables are added to them.

    Raises:
        DataError: If the folder has both, so that either could be the training data.
    """
    tables = [path for path in files if not is_plain_text(path)]
    if not tables:
        return files
    texts = [path for path in files if is_plain_text(path)]
    table_folders = {parent for path in tables for parent in path.parents}
    documents = [
        path
        for path in texts
        if not (path.parent in table_folders and _METADATA_FILE.fullmatch(path.name))
        and path.resolve() not in explicit_paths
    ]
    if len(documents) > MAX_SCRIPTS or not CODE_SUFFIXES.issuperset(map(get_suffix, documents)):
        raise DataError(
            f"{folder} contains both tables ({len(tables)}, such as {tables[0]}) and documents "
            f"({len(documents)}, such as {documents[0]}); pass --data {folder}:tables, "
            f"--data {folder}:documents, or both"
        )
    for path in texts:
        add_to_tally(report.unread, "plain text next to tabular files", str(path))
    return tables


def _is_table(path: Path) -> bool:
    """Returns whether an unusable file appears to be tabular data.

    A JSON file counts if it has several objects, or starts like an array of them or like a row. A
    single other object may be a config file.
    """
    if get_suffix(path) in OTHER_SPREADSHEET_SUFFIXES:
        return True
    if get_suffix(path) != ".json":
        return path.is_file() and not is_plain_text(path)
    try:
        first_rows = list(islice(read_raw_rows(path, None, RowReport()), 2))
    except DataError:
        with path.open("rb") as file:  # The encoding may be the problem.
            return (
                _JSON_ROWS_START.match(file.read(MAX_START_BYTES).replace(b"\0", b"")) is not None
            )
    return sum(isinstance(raw, dict | LossyRow) for _, raw in first_rows) > 1


def _read_source(
    path: Path, split: str | None, report: RowReport, columns: ColumnMap | None, needs_text: bool
) -> Iterator[DataRow]:
    """Yields the normalised rows of one file or dataset. Raises DataError if there are none."""
    if is_plain_text(path):
        yield from _read_document(path)
        return
    raw_rows = read_raw_rows(path, split, report, columns)
    sample = list(islice(raw_rows, NUM_SAMPLE_ROWS))
    parsed = (raw.raw if isinstance(raw, LossyRow) else raw for _, raw in sample)
    objects = [raw for raw in parsed if isinstance(raw, dict)]
    cells = collect_cells(objects)
    if not cells:
        reasons = (
            f"{location}: {normalize_row(raw, location).skip_reason}" for location, raw in sample
        )
        if reason := next(reasons, None):
            raise DataError(f"{path}: no rows can be read; {reason}")
        raise _EmptyTableError(f"{path}: no rows can be read; it is empty, or has only a header")
    if (roles := get_roles(columns)) and is_unrelated(cells, roles):
        add_to_tally(
            report.notes, "--columns is ignored for a file without those columns", str(path)
        )
        columns = roles.without_roles()
    check_columns(str(path), objects, columns, needs_text=needs_text)
    non_votes = find_non_votes(objects, columns)
    for location, raw in chain(sample, raw_rows):
        row = normalize_row(raw, f"{path}, {location}", columns, non_votes)
        if row.skip_reason == TOO_LONG:
            raise DataError(f"{path}: {location} is {TOO_LONG}; split it into several rows")
        if row.skip_reason == AMBIGUOUS_NULL and not skips_bad_rows(columns):
            raise DataError(f"{row.origin}: {AMBIGUOUS_NULL}")
        yield row


def _check_document(path: Path) -> None:
    """Raises DataError if a text file is empty, is no document, or has a credential."""
    check_not_pointer(path)
    if hint := describe_unsupported(path):
        raise DataError(f"{path}: {hint}")
    if get_suffix(path) == ".txt" or get_suffix(path) not in TEXT_SUFFIXES:
        _check_not_table(path)
    if credential := find_credential_in_passages(read_passages(path)):
        raise _CredentialError(
            f"{path}: {describe_credential(credential)}; remove it from the file"
        )
    if all(passage.isspace() for passage in read_passages(path)):
        raise DataError(f"{path}: the file is empty")


def _check_not_table(path: Path) -> None:
    """Raises DataError for a misnamed table, whose braces or delimiters the model would learn."""
    start = next(read_passages(path), "").lstrip()
    first_lines = start.lower().split("\n")[:NUM_HEADER_LINES]
    headers = ([cell.strip('" ') for cell in re.split("[,;\t|]", line)] for line in first_lines)
    if JSON_START.match(start):
        contents, suffix = "JSON", ".jsonl"
    elif any(map(has_prompt_and_answer, headers)):
        contents, suffix = "a table", ".csv"
    else:
        return
    raise _MisnamedTableError(
        f"{path}: contains {contents}, but would be trained on as plain text because of its name; "
        f"rename it to end in {suffix}, or save the table as .csv or .xlsx"
    )


def _read_document(path: Path) -> Iterator[DataRow]:
    _check_document(path)
    line_number = 1
    for index, (passage, next_passage) in enumerate(pairwise(chain(read_passages(path), [""]))):
        yield DataRow(
            f"{path}, line {line_number}",
            {"text": passage},
            starts_document=index == 0,
            ends_document=not next_passage,
        )
        line_number += passage.count("\n")
