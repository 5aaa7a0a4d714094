"""Streams the lines of a text file, which may be compressed, with bounded memory."""

from collections.abc import Iterator
from functools import partial
from io import TextIOWrapper
from pathlib import Path

lazy from fsspec.implementations.local import LocalFileSystem
lazy from fsspec.utils import infer_compression

from decentra.data.file_types import COMPRESSED_SUFFIXES
from decentra.data.files import UnreadableData
from decentra.data.normalize import MAX_ROW_CHARACTERS, TOO_LONG
from decentra.data.readers.source import map_errors
from decentra.errors import DataError
from decentra.runtime.text import MAX_MARK_BYTES, decode_text

PASSAGE_CHARACTERS = 32_768


def read_lines(path: Path) -> Iterator[str]:
    """Yields the lines of a file. All line endings are converted to a line feed.

    Raises:
        DataError: If the file cannot be decoded, or a line exceeds `MAX_ROW_CHARACTERS`.
    """
    for number, line in enumerate(read_line_parts(path, MAX_ROW_CHARACTERS + 2), start=1):
        if len(line) > MAX_ROW_CHARACTERS:
            raise DataError(f"{path}: line {number} is {TOO_LONG}; save one example per line")
        yield line


def read_passages(path: Path) -> Iterator[str]:
    """Yields a text file in chunks of about `PASSAGE_CHARACTERS`, split at line ends if possible.

    Raises:
        DataError: If the file cannot be read or decoded.
    """
    passage = ""
    with map_errors(path):
        for line in read_line_parts(path, PASSAGE_CHARACTERS):
            passage += line
            if len(passage) >= PASSAGE_CHARACTERS:
                yield passage
                passage = ""
    if passage:
        yield passage


def read_line_parts(path: Path, max_characters: int) -> Iterator[str]:
    """Yields the lines of a file, and splits those that are longer than `max_characters`."""
    compression = None
    if path.suffix.lower() in COMPRESSED_SUFFIXES:
        compression = infer_compression(path.name)
        if compression is None:
            raise DataError(f"{path}: no decoder for {path.suffix} is installed; decompress it")
    open_file = partial(LocalFileSystem().open, str(path.absolute()), compression=compression)
    with open_file() as file:
        _, codec = decode_text(file.read(MAX_MARK_BYTES), errors="ignore")
    line_number = 1
    # Invalid bytes become surrogates, so that the error can name their line.
    with TextIOWrapper(open_file(), codec, errors="surrogateescape") as text:
        while line := text.readline(max_characters):
            if problem := _find_problem(line):
                is_binary = "\0" in line
                error_type = DataError if is_binary else UnreadableData
                raise error_type(f"{path}: line {line_number} {problem}")
            yield line.removeprefix("\ufeff")  # Concatenated files contain multiple BOMs.
            line_number += line.endswith("\n")


def _find_problem(line: str) -> str | None:
    if "\0" in line:
        return (
            "contains a NUL character, so the file is binary (such as a workbook or compressed "
            "file with the wrong suffix) or in an undeclared encoding such as UTF-16; "
            "save it as UTF-8 text without NUL characters"
        )
    try:
        line.encode()
    except UnicodeEncodeError:
        return (
            "is binary or is not valid UTF-8, and the file declares no other encoding; "
            "save it as UTF-8 (in Excel, as 'CSV UTF-8' or .xlsx)"
        )
    return None
