"""Streams the raw rows of a file or dataset, without caching or normalising them.

JSON and CSV files are read with Python's standard parsers, because the type inference in the
datasets library would convert "007" to 7, "NA" to a missing value, and a date to a timestamp.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

lazy from datasets import load_dataset_builder

from decentra.config import ColumnMap
from decentra.config.columns import get_roles
from decentra.data.file_types import get_suffix
from decentra.data.files import check_not_pointer
from decentra.data.readers.arrow import decode_table, read_arrow, read_dataset, read_parquet
from decentra.data.readers.delimited import read_delimited
from decentra.data.readers.json_rows import read_json, read_json_lines
from decentra.data.readers.source import MAX_COLUMNS, DataFile, RawRows, map_errors
from decentra.data.readers.text import PASSAGE_CHARACTERS, read_passages
from decentra.data.readers.workbooks import read_workbook
from decentra.data.report import RowReport
from decentra.data.splits import choose_split
from decentra.errors import DataError

__all__ = [
    "PASSAGE_CHARACTERS",
    "decode_table",
    "is_plain_text",
    "is_workbook",
    "read_card",
    "read_passages",
    "read_raw_rows",
]

_CARD_WITH_CONFIGS = re.compile(rb"---\s.*^configs:", re.DOTALL | re.MULTILINE)
_READERS: dict[str, Callable[[DataFile], RawRows]] = {
    ".jsonl": read_json_lines,
    ".ndjson": read_json_lines,
    ".json": read_json,
    ".csv": read_delimited,
    ".tsv": read_delimited,
    ".xlsx": read_workbook,
    ".xlsm": read_workbook,
    ".parquet": read_parquet,
    ".arrow": read_arrow,
}


def is_plain_text(path: Path) -> bool:
    """Returns whether `path` is a file whose suffix is not a supported tabular format."""
    return os.path.isfile(path) and get_suffix(path) not in _READERS


def is_workbook(path: Path) -> bool:
    """Returns whether `path` has the suffix of a supported Excel format."""
    return _READERS.get(get_suffix(path)) is read_workbook


def read_raw_rows(
    path: Path, split: str | None, report: RowReport, columns: ColumnMap | None = None
) -> RawRows:
    """Yields (location, row) pairs from a tabular file or a dataset.

    Args:
        path: A file that is not plain text, a folder written by `save_to_disk`, or a Hub ID.
        split: The dataset split or the sheet to read, or None for the training data.
        report: The loading statistics. Skipped splits, sheets and title rows are added to them.
        columns: The user's `--columns` option, which identifies the header of a table.

    Raises:
        DataError: If the rows cannot be read, or exceed a limit.
    """
    problem = "cannot be read"
    if not os.path.lexists(path):
        problem = "no such file or folder, and no dataset on the Hugging Face Hub"
    with map_errors(path, problem):
        if path.is_file():
            check_not_pointer(path)
            read = _READERS[get_suffix(path)]
        elif path.is_dir() or not os.path.lexists(path):
            read = read_dataset
        else:  # Reading from a pipe would block.
            raise DataError(f"{path}: not a regular file; save its contents to a file first")
        for location, row in read(DataFile(path, split, report, get_roles(columns))):
            if isinstance(row, dict) and len(row) > MAX_COLUMNS:
                raise DataError(
                    f"{path}: {location} has {len(row):,} columns, but the limit is "
                    f"{MAX_COLUMNS:,}; save one example per row, with only the columns to train on"
                )
            yield location, row


def read_card(folder: Path, split: str | None) -> set[Path] | None:
    """Returns the files that the dataset card assigns to `split`, or None if no card lists splits.

    Raises:
        DataError: If the card is malformed, has no default configuration or does not list `split`.
    """
    card = folder / "README.md"
    with map_errors(card, "lists no training files; pass the files to --data directly"):
        if not card.is_file() or not _CARD_WITH_CONFIGS.match(card.read_bytes()):
            return None
        with TemporaryDirectory() as lock_folder:
            builder = load_dataset_builder(str(folder.resolve()), cache_dir=lock_folder)
    files_by_split = {str(name): files for name, files in builder.config.data_files.items()}
    split = choose_split(str(folder), list(files_by_split), split)
    return {Path(name).resolve() for name in files_by_split[split]}
