"""The run's log in one SQLite file, and a row for each peer: durable when ``append`` returns, one
process.

Lines are deflated: they are hexadecimal text, and take less than half of their length so.
"""

from __future__ import annotations

import errno
import sqlite3
import threading
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType

from decentra.errors import ConfigError, IntegrityError, VersionMismatch
from decentra.protocol.log import is_beginning
from decentra.runtime.system import sync_dir

_APPLICATION_ID = 0x44454354  # "DECT"
_FORMAT = 8
# larger files are checked as they are read: a host is to start within seconds
CHECKED_BYTES = 32 << 20
_MOST_COPIED = 100_000  # lines in a peer's copy


class LogStore:
    """Calls block, and may come from any thread. ``is_copy``: a peer's, which need not survive a
    power cut.

    Raises ConfigError (no permission, another program's file, or in use), OSError (disk full),
    IntegrityError (damaged) and VersionMismatch.
    """

    def __init__(self, path: Path, *, is_copy: bool = False) -> None:
        self._path, self._lock, self._is_copy = path, threading.RLock(), is_copy
        with self._explained():
            self._db = sqlite3.connect(
                path, timeout=0, isolation_level="IMMEDIATE", check_same_thread=False
            )
        try:
            with self._explained():
                self._open()
        except BaseException:
            self._db.close()
            raise
        sync_dir(path.parent)

    def append(
        self,
        lines: Sequence[bytes],
        rows: Mapping[str, bytes] = MappingProxyType({}),
        *,
        first: int | None = None,
    ) -> None:
        """Store all or nothing. ``first``: number of the first line, where it does not follow the
        newest one here.
        """
        with self._lock, self._explained(), self._db:
            (newest,) = self._db.execute("SELECT coalesce(max(number), 0) FROM line").fetchone()
            start = newest + 1 if first is None else first
            if start <= newest:  # another log, or a later part of this one
                self._db.execute("DELETE FROM line WHERE number >= ?", (start,))
            values = [
                (start + index, zlib.compress(line), is_beginning(line))
                for index, line in enumerate(lines)
            ]
            self._db.executemany(
                "INSERT INTO line(number, body, is_beginning) VALUES (?, ?, ?)", values
            )
            self._db.executemany(
                "INSERT OR REPLACE INTO peer(peer, body) VALUES (?, ?)", rows.items()
            )
            if self._is_copy:
                self._db.execute("DELETE FROM line WHERE number < ?", (start - _MOST_COPIED,))

    def newest(self) -> tuple[int, list[bytes]]:
        """The lines from the newest checkpoint on, and the number of the first one."""
        with self._lock, self._explained():
            (first,) = self._db.execute(
                "SELECT coalesce(max(number), 1) FROM line WHERE is_beginning"
            ).fetchone()
            (last,) = self._db.execute("SELECT coalesce(max(number), 0) FROM line").fetchone()
            lines = self.read(first - 1, last)
            if len(lines) != last - first + 1:
                raise zlib.error("a line is missing")
        return first, lines

    def read(self, after: int, limit: int) -> list[bytes]:
        """At most ``limit`` lines after number ``after``, up to the first one that is missing."""
        with self._lock, self._explained():
            rows = self._db.execute(
                "SELECT number, body FROM line WHERE number > ? ORDER BY number LIMIT ?",
                (after, limit),
            )
            return [
                zlib.decompress(body)
                for index, (number, body) in enumerate(rows, after + 1)
                if number == index
            ]

    def row(self, peer: str) -> bytes | None:
        """The newest row of a peer."""
        with self._lock, self._explained():
            found = self._db.execute("SELECT body FROM peer WHERE peer = ?", (peer,)).fetchone()
        return None if found is None else bytes(found[0])

    def close(self) -> None:
        with self._lock:
            self._db.close()

    def _open(self) -> None:
        # exclusive before WAL: then SQLite keeps the lock until close, and needs no shared memory
        # file
        lasting = "synchronous = OFF" if self._is_copy else "synchronous = FULL"
        for setting in (
            "locking_mode = EXCLUSIVE",
            "journal_mode = WAL",
            lasting,
            "fullfsync = ON",
        ):
            self._db.execute(f"PRAGMA {setting}")
        with self._db:
            self._db.execute("BEGIN EXCLUSIVE")
            application, version = (
                int(self._db.execute(f"PRAGMA {name}").fetchone()[0])
                for name in ("application_id", "user_version")
            )
            if (application, version) != (0, 0) and application != _APPLICATION_ID:
                raise ConfigError(
                    f"{self._path} is a SQLite file of another program; give another path"
                )
            if version > _FORMAT:
                raise VersionMismatch(
                    f"log {self._path} has format {version}, this version reads {_FORMAT}: pip install -U decentra"
                )
            if 0 < version < _FORMAT:
                raise VersionMismatch(
                    f"log {self._path} has format {version}, this version reads {_FORMAT}: use the "
                    "one that began the run, or pull its model there and begin a run here with "
                    "'decentra init NEW --model FOLDER'"
                )
            columns = (
                "number INTEGER PRIMARY KEY, body BLOB NOT NULL, is_beginning INTEGER NOT NULL"
            )
            self._db.execute(f"CREATE TABLE IF NOT EXISTS line({columns}) STRICT")
            self._db.execute(
                "CREATE INDEX IF NOT EXISTS beginnings ON line(number) WHERE is_beginning"
            )
            self._db.execute(
                "CREATE TABLE IF NOT EXISTS peer(peer TEXT PRIMARY KEY, body BLOB NOT NULL) STRICT"
            )
            self._db.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
            self._db.execute(f"PRAGMA user_version = {_FORMAT}")
        if (
            self._path.stat().st_size < CHECKED_BYTES
            and (verdict := self._db.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok"
        ):
            raise sqlite3.DatabaseError(str(verdict))

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, zlib.error) as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise ConfigError(
                    f"log {self._path} is in use by another process; stop that first, a run has one service"
                ) from None
            if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR):
                raise OSError(
                    errno.ENOSPC, f"log {self._path} cannot be written: {error}"
                ) from None
            if code in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY):
                raise ConfigError(
                    f"log {self._path} cannot be opened or written ({error}); look for a full disk and permissions"
                ) from None
            raise IntegrityError(
                f"log {self._path} is damaged ({error}); check the disk, and restore the file from your backup"
            ) from None
