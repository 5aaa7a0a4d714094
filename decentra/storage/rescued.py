"""Saves rescue copies of a peer's weights, so that training progress can be recovered.

A host that is restored from a backup loses its latest rounds. A peer that has those rounds saves a
copy of its state before it follows the restored host. Each copy is a complete state directory, so
`decentra pull` and `decentra host --take-over` accept it. Checkpoint and update files (blobs) are
hard-linked where the file system allows it. All functions block.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentra.errors import RejectedPayload, is_disk_full
from decentra.protocol import serialization
from decentra.protocol.bounds import Count
from decentra.protocol.lineage import CommitId
from decentra.runtime.system import create_private_dir, sync_dir
from decentra.storage.files import Folder

RESCUED_DIR = "rescued"
_DESCRIPTION_FILE = "copy.json"
_DRAFT_DIR = "draft"


@dataclass(frozen=True)
class RescuedCopy:
    """Identifies a copy by its round number and the id of its last committed update."""

    num_rounds: Count
    commit: CommitId

    @property
    def path(self) -> Path:
        """The folder of the copy, relative to the peer's state directory."""
        return rescued_path(self.num_rounds)


def rescued_path(num_rounds: int) -> Path:
    """Returns the folder of a round's copy, relative to the peer's state directory."""
    return Path(RESCUED_DIR, f"round-{num_rounds}")


@dataclass(frozen=True)
class RescuedCopies:
    """The copies in one peer's state directory.

    Attributes:
        root: The state directory.
        blob_folder: The subdirectory with the checkpoints and updates.
        run_files: The files and subdirectories that describe the run. Each copy includes them.
    """

    root: Path
    blob_folder: str
    run_files: tuple[str, ...]

    def find(self) -> list[RescuedCopy]:
        """Returns the complete copies. A user may delete any of them at any time."""
        copies = []
        for file in self.root.glob(f"{RESCUED_DIR}/round-*/{_DESCRIPTION_FILE}"):
            with suppress(OSError, RejectedPayload):
                copies.append(serialization.from_bytes(RescuedCopy, file.read_bytes()))
        return copies

    def add(self, copy: RescuedCopy, files: dict[str, bytes], digests: Iterable[str]) -> None:
        """Writes a copy atomically, replacing any existing copy of the same round.

        Args:
            copy: The description of the copy.
            files: The contents of additional small files, by name.
            digests: The blobs to include. Missing ones are skipped.

        Raises:
            OSError: The disk is full.
        """
        draft = self.root / RESCUED_DIR / _DRAFT_DIR
        shutil.rmtree(draft, ignore_errors=True)
        create_private_dir(draft / self.blob_folder)
        for name in (*self.run_files, *(f"{self.blob_folder}/{each}" for each in set(digests))):
            if (self.root / name).is_dir():
                shutil.copytree(self.root / name, draft / name, copy_function=_link_or_copy)
            elif (self.root / name).is_file():
                _link_or_copy(self.root / name, draft / name)
        sync_dir(draft / self.blob_folder)
        for name, content in (files | {_DESCRIPTION_FILE: serialization.to_bytes(copy)}).items():
            Folder(draft).replace(name, content)
        self.delete(copy)
        draft.rename(self.root / copy.path)
        sync_dir(draft.parent)

    def delete(self, copy: RescuedCopy) -> None:
        """Deletes a copy, if it exists."""
        shutil.rmtree(self.root / copy.path, ignore_errors=True)


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    """Links or copies a file. A link is safe because a peer never modifies a file in place."""
    try:
        os.link(source, target)
    except OSError as error:
        if is_disk_full(error):
            raise
        shutil.copyfile(source, target)
