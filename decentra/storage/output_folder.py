"""Manages a command's output folder without overwriting the user's own files.

The folder must be new, empty, or a previous output of the same command. The command records the
files that it writes in `LIST_FILE`. When it runs again, it deletes only the listed files, and only
if they have not been modified.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from decentra.errors import ConfigError
from decentra.storage.files import Folder

LIST_FILE = ".decentra-files.json"
SCRATCH_PREFIX = ".decentra-unfinished-"


class _ListedFile(NamedTuple):
    """A file's name, with the size and modification time that are used to detect changes."""

    name: str
    num_bytes: int
    modified_ns: int


class OutputFolder:
    """The output folder of one command.

    Args:
        root: The folder. It need not exist.
        command: The command's name. One command never replaces the files of another.

    Raises:
        ConfigError: `root` is a file, or a non-empty folder that this command did not write.
    """

    def __init__(self, root: Path, command: str) -> None:
        self.root = root
        self._command = command
        if os.path.lexists(root) and not root.is_dir():
            raise ConfigError(f"{root} is a file; give a folder that is new or empty")
        listed = self._read_list()
        if listed is None and _top_level_names(root):
            raise ConfigError(
                f"{root} is not empty, and 'decentra {command}' has no record of writing its "
                "files. Give a folder that is new or empty"
            )
        self._listed = listed or set()

    @contextmanager
    def replacing(self) -> Iterator[Path]:
        """Yields an empty staging folder, whose files replace the previous output on exit.

        `root` is unchanged until the block exits, and stays unchanged if the block raises. The
        parent of the staging folder is scratch space on the same disk.

        Raises:
            ConfigError: A new file would overwrite one of the user's files.
        """
        self.root.parent.mkdir(parents=True, exist_ok=True)
        scratch_parent = self.root if self.root.is_dir() else self.root.parent
        with tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=scratch_parent) as scratch:
            draft = Path(scratch) / "draft"
            draft.mkdir()
            yield draft

            new_files = _files_in(draft)
            self._check_free([file.name for file in new_files])
            # Old and new files are both listed during the swap, so a crash leaves none unlisted.
            self._write_list(self._listed | new_files)
            self._delete_listed()
            for file in new_files:
                (self.root / file.name).parent.mkdir(parents=True, exist_ok=True)
                (draft / file.name).rename(self.root / file.name)
            self._write_list(new_files)

    @contextmanager
    def writing(self, names: Collection[str]) -> Iterator[None]:
        """Deletes the previous output, and records the files that the block writes into `root`.

        Args:
            names: The files and folders in `root` that the block writes.

        Raises:
            ConfigError: One of these names conflicts with a file of the user's. Nothing is deleted.
        """
        self._check_free(names)
        self._delete_listed()
        self._write_list(())
        try:
            yield
        finally:
            files = _files_in(self.root)
            self._write_list(file for file in files if file.name.partition("/")[0] in names)

    def _check_free(self, names: Collection[str]) -> None:
        """Raises ConfigError if a user's file equals, is a parent of, or is inside these paths.

        The comparison is case-insensitive, like the default macOS file system.
        """
        paths = {Path(name.casefold()) for name in names}
        folders: set[Path] = set()
        for path in paths:
            folders.update(path.parents)
        for file in sorted(_files_in(self.root) - self._listed):
            path = Path(file.name.casefold())
            is_above = path in folders
            is_at_or_below = not paths.isdisjoint([path, *path.parents])
            if is_above or is_at_or_below:
                raise ConfigError(
                    f"{self.root / file.name} would be overwritten: "
                    f"'decentra {self._command}' did not "
                    "write it, or it was changed since. Move it away, or give another folder"
                )

    def _delete_listed(self) -> None:
        # Only files found in the folder are deleted, so a forged list cannot delete other files.
        for file in _files_in(self.root) & self._listed:
            (self.root / file.name).unlink()
            for parent in Path(file.name).parents[:-1]:
                with suppress(OSError):  # it is not empty
                    (self.root / parent).rmdir()

    def _read_list(self) -> set[_ListedFile] | None:
        with suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            contents = json.loads((self.root / LIST_FILE).read_bytes())
            if contents["command"] == self._command:
                return {_ListedFile(*entry) for entry in contents["files"]}
        return None

    def _write_list(self, files: Iterable[_ListedFile]) -> None:
        contents = {"command": self._command, "files": sorted(files)}
        Folder(self.root).replace(LIST_FILE, json.dumps(contents).encode())
        (self.root / LIST_FILE).chmod(0o644)  # so that others can copy the folder


def _top_level_names(root: Path) -> list[str]:
    """Lists a folder, without the scratch folders of running or killed commands."""
    names = os.listdir(root) if root.is_dir() else []
    return [name for name in names if not name.startswith(SCRATCH_PREFIX)]


def _files_in(root: Path) -> set[_ListedFile]:
    """Returns the files at any depth. A symbolic link counts as a file and is not followed."""
    files = set()
    pending = [root / name for name in _top_level_names(root) if name != LIST_FILE]
    while pending:
        path = pending.pop()
        if path.is_dir() and not path.is_symlink():
            pending += path.iterdir()
            continue
        status = path.lstat()
        name = path.relative_to(root).as_posix()
        files.add(_ListedFile(name, status.st_size, status.st_mtime_ns))
    return files
