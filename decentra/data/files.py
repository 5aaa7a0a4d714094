"""Resolves the locations that the user passes to `--data`, without reading any rows.

A location is a local path or the ID of a dataset on the Hugging Face Hub. It may end in `:SPLIT` to
select a dataset split, a sheet of a workbook, or the tables or documents of a folder.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from decentra.data.file_types import has_file_suffix
from decentra.data.report import RowReport, add_to_tally
from decentra.errors import DataError

# Files that operating systems and editors leave in data folders. `walk` skips dotfiles separately.
_SYSTEM_FILE = re.compile(
    r"""
    .*[:\uf03a](Zone\.Identifier|SmartScreen|mshield|encryptable|AFP_\w+|(com|sec)\.\w+\.?.*)
        (:\$DATA)?                          # NTFS alternate data streams copied by WSL2
    | .*Zone\.Identifier
    | desktop\.ini | autorun\.inf | (eh)?thumbs(_vista)?\.db | Icon\r
    | __MACOSX | \$RECYCLE\.BIN | System\ Volume\ Information | lost\+found | @eaDir
    | .*\.(lnk|url|webloc|desktop)          # shortcuts
    | .*\.(crdownload|part)                 # unfinished downloads
    | ~\$.* | ~.*\.tmp | .*~ | \#.*\#       # editors' locks and backups
    """,
    re.IGNORECASE | re.VERBOSE,
)
CANNOT_BE_LISTED = "cannot be listed"
MAX_POINTER_BYTES = 1024  # The limit in the specification of Git LFS.
_LFS_POINTER = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\s+(ext-\S+ \S+\s+)*oid \S+\s+size \d+\s*"
)


class UnreadableData(DataError):
    """A file has training data, which cannot be read as it is."""


def is_system_file(path: Path) -> bool:
    """Returns whether `path` is an artefact of an operating system or an editor."""
    return _SYSTEM_FILE.fullmatch(path.name) is not None


def expand_path(location: str | Path) -> Path:
    """Returns the path with `~` expanded, unless a file with the literal name exists."""
    if os.path.lexists(location):
        return Path(location)
    return Path(os.path.expanduser(location))


def is_hub_name(name: str) -> bool:
    """Returns whether `name` has the `owner/name` form of a Hugging Face Hub repository."""
    return re.fullmatch(r"[\w.-]+/[\w.-]+", name) is not None and not name.startswith(".")


def describe_missing_path(name: str) -> str:
    """Returns an error message if a name that does not exist looks like a local path, or "".

    Such a name may be private, so it must not be looked up on the Hub. A name with `@revision` is
    never a path.
    """
    owner = name.partition("/")[0]
    problem = f"{name:.200}: no such file or folder; check the path"
    if "@" in name and is_hub_name(name.partition("@")[0]):
        return ""
    if has_file_suffix(name) or (owner != name and not is_hub_name(name)):
        return problem
    if os.path.lexists(owner):
        return (
            f"{problem}. It was not looked up on the Hugging Face Hub, because {owner} exists "
            "here; if you meant the Hub, run the command in another folder"
        )
    return ""


def split_location(location: str | Path) -> tuple[Path, str | None]:
    """Parses `NAME:SPLIT` into a path and a split. The split is None for any other location."""
    sheet = re.fullmatch(r"(.+\.xls[xm]):([^:/]+)", str(location), re.IGNORECASE)
    match = sheet or re.fullmatch(r"(.+):([\w. -]+)", str(location))
    if match is None or expand_path(location).exists():
        return expand_path(location), None
    return expand_path(match[1]), match[2]


def check_permitted(path: str | Path) -> None:
    """Raises DataError if a folder above `path` is closed, which `Path.exists` calls missing."""
    try:
        os.stat(path)
    except PermissionError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror})") from None
    except OSError, ValueError:  # The caller reports that it is missing.
        pass


def check_locations(locations: Sequence[str | Path]) -> None:
    """Raises DataError if a location is neither an accessible path nor a likely Hub ID."""
    for location in locations:
        path, _ = split_location(location)
        check_permitted(path)
        if path.exists():
            continue
        name = str(location).partition(":")[0]
        if not is_hub_name(name):
            raise DataError(f"{path}: no such file or folder; check the path")
        if problem := describe_missing_path(name):
            raise DataError(problem)


def check_not_pointer(path: Path) -> None:
    """Raises UnreadableData if a file is the placeholder that Git LFS leaves for the real one."""
    try:
        with path.open("rb") as file:
            start = file.read(MAX_POINTER_BYTES)
    except OSError as error:
        raise UnreadableData(f"{path}: cannot be read ({error.strerror})") from None
    if _LFS_POINTER.fullmatch(start):
        raise UnreadableData(
            f"{path}: a Git LFS pointer, not the data; install Git LFS and run 'git lfs pull'"
        )


def is_saved_dataset(path: Path) -> bool:
    """Returns whether `path` is a folder written by `save_to_disk` from the datasets library."""
    has_splits = os.path.isfile(path / "dataset_dict.json")
    has_rows = all(os.path.isfile(path / name) for name in ("state.json", "dataset_info.json"))
    return has_splits or has_rows


def walk(folder: Path, report: RowReport) -> Iterator[Path]:
    """Recursively yields the files and saved datasets in `folder`, sorted by name.

    Hidden files, system files, symlinked folders and unreadable folders are skipped and recorded
    in `report`.
    """
    try:
        paths = sorted(folder.iterdir())
    except OSError as error:
        add_to_tally(report.unread, f"{CANNOT_BE_LISTED} ({error.strerror})", str(folder))
        return
    for path in paths:
        if path.name.startswith("."):
            add_to_tally(report.unread, "hidden", str(path))
        elif is_system_file(path):
            add_to_tally(report.unread, "system or temporary file", str(path))
        elif not os.path.isdir(path) or is_saved_dataset(path):
            yield path
        elif path.is_symlink():
            add_to_tally(report.unread, "a link to another folder", str(path))
        else:
            yield from walk(path, report)
