"""Finds the user's data files, detects their format and encoding, and reads plain text."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from decentra.errors import DataError

PLAIN_TEXT = "text"  # the format of a file with any other suffix
FORMAT_BY_SUFFIX = {
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "json",
    ".parquet": "parquet",
    ".arrow": "arrow",
    ".csv": "csv",
    ".tsv": "csv",
}
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst")
PASSAGE_CHARACTERS = 32_768
SAMPLE_BYTES = 1 << 16

_UTF16_BOMS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_TRAIN_SPLIT = re.compile(r"(?<![a-z])train(ing)?(?![a-z])", re.IGNORECASE)
_EVALUATION_SPLIT = re.compile(
    r"(?<![a-z])(test(ing)?|eval(uation)?|val(id(ation)?)?|dev)(?![a-z])",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class DataFiles:
    """The result of `find_files`. As a string it is a summary for the user.

    Attributes:
        by_format: The usable files, by `PLAIN_TEXT` or a format of `FORMAT_BY_SUFFIX`.
        skipped: The files in the given folders that are empty, binary or unreadable.
    """

    by_format: dict[str, list[Path]] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        paths: list[Path] = []
        for paths_of_format in self.by_format.values():
            paths += paths_of_format
        num_bytes = sum(path.stat().st_size for path in paths)
        size = f"{num_bytes / 1e6:.1f} MB" if num_bytes > 1e5 else f"{num_bytes / 1e3:.1f} kB"
        noun = "file" if len(paths) == 1 else "files"
        summary = f"{size} in {len(paths)} {noun}"
        if self.skipped:
            summary += (
                f"; skipped {len(self.skipped)} that are empty, binary or unreadable, "
                f"such as {self.skipped[0]}"
            )
        return summary


def expand_path(location: str | Path) -> Path:
    """Returns the path with `~` expanded, unless a file has exactly this name."""
    if os.path.lexists(location):
        return Path(location)
    return Path(os.path.expanduser(location))


def is_hub_name(name: str) -> bool:
    """Returns whether a repository on the Hugging Face Hub could have this name."""
    return re.fullmatch(r"[\w.-]+/[\w.-]+", name) is not None and not name.startswith(".")


def split_location(location: str) -> tuple[str, str | None]:
    """Returns the data set and the split of `NAME:SPLIT`. Any other location has no split."""
    match = re.fullmatch(r"(.+):([\w.-]+)", location)
    if match is None or expand_path(location).exists():
        return location, None
    return match[1], match[2]


def is_training_split(name: str) -> bool:
    """Returns whether a name such as `train_sft` is that of a training split."""
    return _TRAIN_SPLIT.search(name) is not None


def is_listed(location: str, locations: Sequence[str | Path]) -> bool:
    """Returns whether the user named a file itself, and not only a folder that holds it.

    Such a file is never skipped: it is an error if it cannot be used.
    """
    return any(location in (str(listed), str(expand_path(listed))) for listed in locations)


def find_files(locations: Sequence[str | Path]) -> DataFiles:
    """Returns the data files at some locations.

    Folders are searched in path order, without hidden files. Where a folder has a training split,
    its evaluation splits are left out.

    Args:
        locations: Files and folders.

    Raises:
        DataError: A location does not exist, or is a file that cannot be used.
    """
    files = DataFiles()
    seen: set[Path] = set()  # the user may name both a file and its folder
    for root in map(expand_path, locations):
        if not root.exists():
            raise DataError(f"{root}: no such file or folder; check the path")
        for path in _walk(root):
            problem = _find_problem(path)
            if problem is not None and path == root:
                raise DataError(f"{path}: {problem}")
            if problem is not None:
                files.skipped.append(str(path))
            elif path not in seen:
                seen.add(path)
                files.by_format.setdefault(_detect_format(path), []).append(path)

    for file_format, paths in files.by_format.items():
        if file_format != PLAIN_TEXT:
            files.by_format[file_format] = _drop_evaluation_splits(paths, locations)
    return files


def detect_encoding(path: Path) -> str:
    """Returns the encoding of a text file.

    A byte order mark means UTF-16. Otherwise the first character beyond ASCII decides between
    UTF-8 and the western European encoding of Windows.
    """
    with path.open("rb") as file:
        chunk = file.read(SAMPLE_BYTES)
        if chunk.startswith(_UTF16_BOMS):
            return "utf-16"
        while chunk and chunk.isascii():
            chunk = file.read(SAMPLE_BYTES)
    try:
        # An incremental decoder accepts a character that the end of the chunk cuts in two.
        codecs.getincrementaldecoder("utf-8")().decode(chunk)
    except UnicodeDecodeError as error:
        if chunk[: error.start].isascii():
            return "cp1252"
    return "utf-8-sig"


def read_passages(paths: Sequence[Path]) -> Iterator[str]:
    """Yields the text of plain files in passages, so that memory does not grow with a file.

    A passage has about `PASSAGE_CHARACTERS`, and ends at the end of a line where possible.
    """
    for path in paths:
        with path.open(encoding=detect_encoding(path), errors="replace") as file:
            unfinished_line = ""
            while chunk := file.read(PASSAGE_CHARACTERS):
                text = unfinished_line + chunk
                end = text.rfind("\n") + 1 or len(text)
                yield text[:end]
                unfinished_line = text[end:]
            if unfinished_line:
                yield unfinished_line + "\n"


def _walk(root: Path) -> Iterator[Path]:
    if not root.is_dir():
        yield root
        return
    for folder, subfolders, file_names in os.walk(root):
        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))
        for name in sorted(file_names):
            if not name.startswith("."):
                yield Path(folder, name)


def _drop_evaluation_splits(paths: list[Path], locations: Sequence[str | Path]) -> list[Path]:
    if not any(is_training_split(path.stem) for path in paths):
        return paths
    kept = []
    for path in paths:
        if not _EVALUATION_SPLIT.search(path.stem) or is_listed(str(path), locations):
            kept.append(path)
    return kept


def _detect_format(path: Path) -> str:
    suffixes = [suffix.lower() for suffix in path.suffixes]
    if suffixes and suffixes[-1] in COMPRESSED_SUFFIXES:
        suffixes.pop()
    if not suffixes:
        return PLAIN_TEXT
    return FORMAT_BY_SUFFIX.get(suffixes[-1], PLAIN_TEXT)


def _find_problem(path: Path) -> str | None:
    """Returns the reason why a file cannot be used, or None if it can."""
    if path.exists() and not path.is_file():  # reading a pipe would block
        return "not a regular file; save its contents to one first"
    try:
        with path.open("rb") as file:
            sample = file.read(SAMPLE_BYTES)
    except OSError as error:
        return f"cannot be read ({error.strerror}); check the path and its permissions"
    if not sample.strip():
        return "the file is empty"
    if _detect_format(path) != PLAIN_TEXT:
        return None
    if path.suffix.lower() in COMPRESSED_SUFFIXES:
        return "the file is compressed; unpack it first"
    if b"\0" in sample and not sample.startswith(_UTF16_BOMS):
        return "the file is binary; expected text, or a data set such as JSONL or Parquet"
    return None
