"""Stores a peer's audit log: one line of JSON for each message that the peer sends.

New lines are appended to `sent.jsonl`. When that file is large, it is compressed into a numbered
archive in the same folder.
"""

import gzip
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentra.storage.files import Folder

AUDIT_DIR = "audit"  # in a peer's state directory
AUDIT_FILE = "sent.jsonl"
MAX_FILE_BYTES = 4 << 20  # compressing this much blocks the caller for less than 0.1 s
MAX_ARCHIVED_BYTES = 1 << 30


class AuditLog:
    """An append-only log that deletes its oldest archives once they exceed `MAX_ARCHIVED_BYTES`.

    Args:
        root: The peer's state directory.

    Attributes:
        path: The file with the newest lines.
    """

    def __init__(self, root: Path) -> None:
        self._folder = Folder(root / AUDIT_DIR)
        self.path = self._folder.root / AUDIT_FILE
        self._unwritten = bytearray()
        self._is_repaired = False

    def write(self, record: Mapping[str, Any], *, may_defer: bool = False) -> None:
        """Appends a record, after any that were deferred.

        Args:
            record: The contents of the line.
            may_defer: If the file cannot be written, whether to keep the record for the next call.

        Raises:
            OSError: The file cannot be written.
        """
        line = json.dumps(record, separators=(",", ":")).encode() + b"\n"
        try:
            self._append(self._unwritten + line)
        except OSError:
            if may_defer:
                self._unwritten += line
            raise
        self._unwritten.clear()

    def _append(self, lines: bytearray) -> None:
        if not self._is_repaired:
            self._drop_torn_line()
            self._is_repaired = True
        num_bytes = self.path.stat().st_size if self.path.exists() else 0
        if num_bytes >= MAX_FILE_BYTES:
            self._archive()
            num_bytes = 0
        try:
            self._folder.append(AUDIT_FILE, lines)
        except OSError:
            with suppress(OSError):
                os.truncate(self.path, num_bytes)  # a full disk may have taken part of a line
            raise

    def _drop_torn_line(self) -> None:
        """Removes the end of a line that a power failure cut off, at which readers would stop."""
        if content := self._folder.read(AUDIT_FILE):
            os.truncate(self.path, content.rfind(b"\n") + 1)

    def _archive(self) -> None:
        archives = sorted(self._folder.root.glob(f"sent-{'[0-9]' * 8}.jsonl.gz"))
        number = int(archives[-1].name.removeprefix("sent-")[:8]) + 1 if archives else 1
        compressed = gzip.compress(self.path.read_bytes(), compresslevel=6)
        self._folder.replace(f"sent-{number:08}.jsonl.gz", compressed)
        self.path.unlink()

        total_bytes = len(compressed)
        for archive in reversed(archives):
            total_bytes += archive.stat().st_size
            if total_bytes > MAX_ARCHIVED_BYTES:
                archive.unlink()
