"""Files that people bring, and plain text in them."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from decentra.errors import DataError

FORMATS = {
    ".jsonl": "lines",
    ".ndjson": "lines",
    ".json": "json",
    ".parquet": "parquet",
    ".arrow": "arrow",
    ".csv": "csv",
    ".tsv": "csv",
}  # by suffix; other files are plain text
COMPRESSED = (".gz", ".bz2", ".xz", ".zst")
PASSAGE_CHARACTERS = 32_768
SAMPLE_BYTES = 1 << 16
_TRAIN = re.compile(r"(?<![a-z])train(ing)?(?![a-z])", re.IGNORECASE)
_OTHER_SPLITS = re.compile(
    r"(?<![a-z])(test(ing)?|eval(uation)?|val(id(ation)?)?|dev)(?![a-z])", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class Source:
    """Files of one format; ``skipped``: files in given folders that cannot be read, or are empty or
    binary.
    """

    # by format, as in FORMATS; "text": plain files
    files: dict[str, list[Path]] = field(default_factory=dict)
    skipped: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        num_files = sum(map(len, self.files.values()))
        num_bytes = sum(path.stat().st_size for paths in self.files.values() for path in paths)
        size = f"{num_bytes / 1e6:.1f} MB" if num_bytes > 1e5 else f"{num_bytes / 1e3:.1f} kB"
        left_out = (
            f"; skipped {len(self.skipped)} that are empty, binary or unreadable, such as {self.skipped[0]}"
            if self.skipped
            else ""
        )
        return f"{size} in {num_files} {'file' if num_files == 1 else 'files'}{left_out}"


def path_of(given: str | Path) -> Path:
    """With ``~`` for the home directory, unless there is a file of this name."""
    return Path(given) if os.path.lexists(given) else Path(os.path.expanduser(given))


def is_hub_name(name: str) -> bool:
    """Whether a data set on the Hugging Face Hub could have this name."""
    return re.fullmatch(r"[\w.-]+/[\w.-]+", name) is not None and not name.startswith(".")


def find_files(given: Sequence[str | Path]) -> Source:
    """Files, and all that folders hold, in path order. Hidden ones are left out. Raises DataError
    for a given file that cannot be used.
    """
    source, seen = Source(), set[Path]()
    for root in map(path_of, given):
        if not root.exists():
            raise DataError(f"{root}: no such file or folder; check the path")
        for path in _walk(root):
            if problem := _problem_of(path):
                if path == root:
                    raise DataError(f"{path}: {problem}")
                source.skipped.append(str(path))
            elif path not in seen:  # a file may be in a folder that is given as well
                seen.add(path)
                source.files.setdefault(_format_of(path), []).append(path)
    for name, files in source.files.items():
        # the other splits are for evaluation
        if name != "text" and any(_TRAIN.search(path.stem) for path in files):
            source.files[name] = [
                path
                for path in files
                if is_given(str(path), given) or not _OTHER_SPLITS.search(path.stem)
            ]
    return source


@dataclass(frozen=True, slots=True)
class FileTexts:
    """Text, and what it was read from in words."""

    data: bytes = field(repr=False)
    origin: str = ""


# ---------------------------------------------------------------- files


def _walk(root: Path) -> Iterator[Path]:
    if not root.is_dir():
        yield root
        return
    for folder, folders, files in os.walk(root):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        yield from (Path(folder, name) for name in sorted(files) if not name.startswith("."))


def _format_of(path: Path) -> str:
    suffixes = [suffix.lower() for suffix in path.suffixes]
    if suffixes and suffixes[-1] in COMPRESSED:
        suffixes.pop()
    return FORMATS.get(suffixes[-1], "text") if suffixes else "text"


def _problem_of(path: Path) -> str:
    """Why a file cannot be used; empty: it can."""
    if path.exists() and not path.is_file():
        return "not a regular file; save what it gives first"  # a pipe would be waited for
    try:
        with path.open("rb") as file:
            sample = file.read(SAMPLE_BYTES)
    except OSError as error:
        return f"cannot be read ({error.strerror}); check the path and its permissions"
    if not sample.strip():
        return "the file is empty"
    is_text = _format_of(path) == "text"
    if is_text and path.suffix.lower() in COMPRESSED:
        return "the file is compressed; unpack it first"
    if (
        is_text
        and b"\0" in sample
        and not sample.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    ):
        return "the file is binary; expected text, or a data set such as JSONL or Parquet"
    return ""


def encoding_of(path: Path) -> str:
    """UTF-8 or UTF-16 by their marks. The first character beyond ASCII decides between UTF-8 and
    Windows' western European text.
    """
    with path.open("rb") as file:
        while piece := file.read(SAMPLE_BYTES):
            if file.tell() <= SAMPLE_BYTES and piece.startswith(
                (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
            ):
                return "utf-16"
            if not piece.isascii():
                try:
                    codecs.getincrementaldecoder("utf-8")().decode(piece)
                except UnicodeDecodeError as error:
                    return "cp1252" if piece[: error.start].isascii() else "utf-8-sig"
                break
    return "utf-8-sig"


def passages(files: Sequence[Path]) -> Iterator[str]:
    """Text in pieces that end at lines where possible, so that memory does not grow with a file."""
    for path in files:
        with path.open(encoding=encoding_of(path), errors="replace") as file:
            left = ""
            while more := file.read(PASSAGE_CHARACTERS):
                text = left + more
                end = text.rfind("\n") + 1 or len(text)
                yield text[:end]
                left = text[end:]
            yield left + ("" if left.endswith("\n") or not left else "\n")


def is_given(where: str, given: Sequence[str | Path]) -> bool:
    """Named itself, and not found in a folder: then it is an error if it cannot be used."""
    return where in {str(path_of(one)) for one in given} | {str(one) for one in given}
