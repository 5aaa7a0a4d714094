"""Lets a command such as `decentra pull` replace its previous output without losing user files.

Each output folder has an index, `LIST_FILE`, with the name, size and mtime of every generated file.
A file that matches its index entry is safe to delete when the command runs again. Any other file
was added or edited by the user, and is never deleted or overwritten. The index of a model also
names its run, and only a model of the same run replaces it.
"""

import filecmp
import json
import os
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from decentra.errors import ConfigError
from decentra.ids import RunId
from decentra.runtime import activity
from decentra.storage.files import replace_public_file

LIST_FILE = ".decentra-files.json"
SCRATCH_PREFIX = ".decentra-unfinished-"


class _ListedFile(NamedTuple):
    """An index entry: the relative path, size and mtime of a file."""

    name: str
    num_bytes: int
    modified_ns: int


class OutputFolder:
    """An output folder that is new, empty, or was written by the same command.

    Args:
        root: The folder. It need not exist.
        command: The command's name, which is stored in the index to identify the folder's owner.

    Raises:
        ConfigError: `root` is a file, a non-empty folder that this command did not write, or is not
            writable.
    """

    def __init__(self, root: Path, command: str) -> None:
        self.root = root
        self._command = command
        if os.path.lexists(root) and not root.is_dir():
            raise ConfigError(f"{root} is a file; use a new or empty folder")
        listed_files, self._run = self._read_list()
        if listed_files is None and top_level_names(root):
            raise ConfigError(
                f"{root} is not empty, and 'decentra {command}' has no record of writing its "
                "files. Use a new or empty folder"
            )
        self._listed = listed_files or set()
        check_writable(root)

    @contextmanager
    def replacing(self, run: RunId) -> Iterator[Path]:
        """Yields a staging folder, and moves the staged files into `root` on success.

        The staged files replace the previous output. If the `with` block raises, `root` is left
        unchanged. The caller may put temporary files in the staging folder's parent.

        Earlier releases did not record the run in the index. Their output is therefore moved to a
        folder next to `root`, unless the new output has the same weights.

        Args:
            run: The run whose model the block writes.

        Raises:
            ConfigError: The folder has the model of another run, or a new file would overwrite one
                of the user's files.
        """
        self._check_replaceable(run)
        self.root.parent.mkdir(parents=True, exist_ok=True)
        scratch_parent = self.root if self.root.is_dir() else self.root.parent
        with tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=scratch_parent) as scratch:
            draft = Path(scratch) / "draft"
            draft.mkdir()
            yield draft

            new_files = _list_files(draft)
            self._check_free([file.name for file in new_files])
            if self._run is None and not self._has_same_weights(draft):
                self._back_up_listed_files()
            self._run = run
            # Index both old and new files first. Otherwise, a crash during the move would leave
            # unindexed files, which would later be mistaken for user files.
            self._write_list(self._listed | new_files)
            self._delete_listed()
            for file in new_files:
                (self.root / file.name).parent.mkdir(parents=True, exist_ok=True)
                (draft / file.name).rename(self.root / file.name)
            self._write_list(new_files)

    @contextmanager
    def writing(self, names: Collection[str]) -> Iterator[None]:
        """Context manager for writing directly into `root`, without staging.

        Deletes the previous output on entry, and indexes the new files on exit, even after an
        error.

        Args:
            names: The files and folders in `root` that the block writes.

        Raises:
            ConfigError: A path in `names` conflicts with a user file. Nothing is deleted.
        """
        self._check_free(names)
        self._delete_listed()
        self._write_list(())
        try:
            yield
        finally:
            files = _list_files(self.root)
            self._write_list(file for file in files if file.name.partition("/")[0] in names)

    def delete(self) -> None:
        """Deletes the command's output, and `root` too unless it contains files of the user."""
        self._delete_listed()
        (self.root / LIST_FILE).unlink(missing_ok=True)
        with suppress(OSError):  # the directory is not empty
            self.root.rmdir()

    def _check_replaceable(self, run: RunId) -> None:
        listed_names = {file.name for file in self._listed}
        existing_files = [file for file in _list_files(self.root) if file.name in listed_names]
        if existing_files and self._run not in (None, run):
            raise ConfigError(
                f"{self.root} has the model of another run ({self._run!s:.12}, not {run[:12]}), "
                "which would be lost. Use a new folder, or delete this one first"
            )
        self._check_free([file.name for file in existing_files])
        if existing_files and self._run is None:
            check_writable(self.root.resolve().parent)

    def _has_same_weights(self, draft: Path) -> bool:
        files = _list_files(self.root) & self._listed
        names = [file.name for file in files if file.name.endswith(".safetensors")]
        equal, _, _ = filecmp.cmpfiles(self.root, draft, names, shallow=False)
        return len(equal) == len(names)

    def _back_up_listed_files(self) -> None:
        root = self.root.resolve()
        candidates = (root.with_name(f"{root.name}-previous-{number}") for number in count(1))
        backup_path = next(path for path in candidates if not os.path.lexists(path))
        for file in _list_files(root) & self._listed:
            (backup_path / file.name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(root / file.name, backup_path / file.name, copy_function=shutil.copyfile)
        activity.print_line(
            f"the earlier model in {self.root} may be from another run, so it was moved to "
            f"{backup_path}"
        )

    def _check_free(self, names: Collection[str]) -> None:
        """Raises ConfigError if writing the paths in `names` would clobber a user file.

        File/directory conflicts, such as "a" and "a/b", also count. Paths are compared
        case-insensitively, because the default macOS file system ignores case.
        """
        paths = {Path(name.casefold()) for name in names}
        folders: set[Path] = set()
        for path in paths:
            folders.update(path.parents)
        for file in sorted(_list_files(self.root) - self._listed):
            path = Path(file.name.casefold())
            is_above = path in folders
            is_at_or_below = not paths.isdisjoint([path, *path.parents])
            if is_above or is_at_or_below:
                raise ConfigError(
                    f"{self.root / file.name} would be overwritten: 'decentra {self._command}' did "
                    "not write it, or it has been modified since. Move it, or use a different "
                    "folder"
                )

    def _delete_listed(self) -> None:
        # Intersect with the actual files, to prevent path traversal through a tampered index.
        for file in _list_files(self.root) & self._listed:
            (self.root / file.name).unlink()
            for parent in Path(file.name).parents[:-1]:
                with suppress(OSError):  # the directory is not empty
                    (self.root / parent).rmdir()

    def _read_list(self) -> tuple[set[_ListedFile] | None, RunId | None]:
        """Returns the files and the run in this command's index, as far as they are recorded."""
        with suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            contents = json.loads((self.root / LIST_FILE).read_bytes())
            if contents["command"] == self._command:
                return {_ListedFile(*entry) for entry in contents["files"]}, contents.get("run")
        return None, None

    def _write_list(self, files: Iterable[_ListedFile]) -> None:
        contents = {"command": self._command, "run": self._run, "files": sorted(files)}
        self.root.mkdir(parents=True, exist_ok=True)
        replace_public_file(self.root / LIST_FILE, json.dumps(contents).encode())


def check_writable(folder: Path) -> None:
    """Raises ConfigError unless files can be created in `folder`, which need not exist yet."""
    absolute = folder.absolute()
    existing = next(path for path in (absolute, *absolute.parents) if os.path.lexists(path))
    try:
        with tempfile.TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=existing) as scratch:
            (Path(scratch) / "probe").write_text("probe")
    except OSError as error:
        raise ConfigError(
            f"cannot write to {existing} ({error.strerror}); choose another folder than {folder}"
        ) from None


def top_level_names(root: Path) -> list[str]:
    """Returns the entries of `root`, excluding temporary staging folders."""
    names = os.listdir(root) if root.is_dir() else []
    return [name for name in names if not name.startswith(SCRATCH_PREFIX)]


def _list_files(root: Path) -> set[_ListedFile]:
    """Lists the files under `root` recursively, without following symlinks."""
    files = set()
    pending = [root / name for name in top_level_names(root) if name != LIST_FILE]
    while pending:
        path = pending.pop()
        if path.is_dir() and not path.is_symlink():
            pending += path.iterdir()
            continue
        status = path.lstat()
        name = path.relative_to(root).as_posix()
        files.add(_ListedFile(name, status.st_size, status.st_mtime_ns))
    return files
