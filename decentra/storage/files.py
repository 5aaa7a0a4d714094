"""A process's files: small ones, which are replaced whole, and others named by their digest.
Blocking; no network.
"""

from __future__ import annotations

import os
import secrets
import shutil
import threading
import time
from collections import Counter
from collections.abc import Container, Sequence
from contextlib import suppress
from pathlib import Path

from decentra.errors import ConfigError, RejectedPayload
from decentra.ids import Buffer, Digest, digest_of, is_digest
from decentra.runtime.system import sync, sync_dir

# small blobs that need not last are written together, or deleted before that
UNWRITTEN_BYTES = 1 << 20
FORGOTTEN_S = 600.0  # a blob that is not needed this long after it was written never will be


class Folder:
    """Small files in a folder, which is made where it is missing. Raises ConfigError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        try:
            root.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"folder {root}: {error.strerror}; choose another with --dir"
            ) from None

    def read(self, name: str) -> bytes | None:
        try:
            return (self.root / name).read_bytes()
        except FileNotFoundError:
            return None

    def replace(self, name: str, *parts: Buffer) -> None:
        """After a crash at any point the name holds the old or the new bytes, whole. Raises
        OSError.
        """
        _write(self.root / name, parts, is_synced=True)

    def append(self, name: str, data: Buffer) -> None:
        with open(self.root / name, "ab") as file:
            file.write(data)

    def delete(self, name: str) -> None:
        (self.root / name).unlink(missing_ok=True)


class Blobs:
    """Files named by their digest. A file stays while it is pinned, and is deleted with its last
    pin. ``also``: folders that are only read.
    """

    def __init__(self, root: Path, also: Sequence[Path] = ()) -> None:
        self.root, self._also = Folder(root).root, tuple(also)
        self._pins: Counter[Digest] = Counter()
        self._lasting: set[Digest] = set()
        self._unwritten: dict[Digest, bytes] = {}
        self._lock = threading.Lock()

    def put(self, digest: Digest, *parts: Buffer) -> None:
        """Store the bytes with this digest. Small blobs wait in memory for others, and are perhaps
        deleted before. Raises OSError.
        """
        with suppress(FileNotFoundError):
            # a power cut leaves shorter ones
            if (self.root / digest).stat().st_size == sum(map(len, parts)):
                return
        if sum(map(len, parts)) >= UNWRITTEN_BYTES:
            _write(self.root / digest, parts)
            return
        self._unwritten[digest] = b"".join(parts)
        if sum(map(len, self._unwritten.values())) >= UNWRITTEN_BYTES:
            self.flush()

    def flush(self, only: Container[Digest] | None = None) -> None:
        """Write the blobs that wait in memory, or ``only`` these. Raises OSError."""
        for digest, data in [
            one for one in self._unwritten.copy().items() if only is None or one[0] in only
        ]:
            _write(self.root / digest, (data,))
            self._unwritten.pop(digest, None)

    def sync(self, *digests: Digest) -> None:
        """From now on these survive a power cut. Raises OSError."""
        self.flush(new := set(digests) - self._lasting)
        for digest in new:
            with (self.root / digest).open("rb") as file:
                sync(file.fileno())
        if new:
            sync_dir(self.root)
        self._lasting.update(digests)

    def has(self, digest: Digest) -> bool:
        """Whether the file is there, damaged or not."""
        return digest in self._unwritten or (self.root / digest).exists()

    def read(self, digest: Digest) -> bytes | None:
        """A whole file, verified; None where it is missing or damaged."""
        if not is_digest(digest):
            raise RejectedPayload(
                "malformed",
                f"expected a digest of 64 lower-case hex characters, got {digest[:80]!r}",
            )
        if (unwritten := self._unwritten.get(digest)) is not None:
            return unwritten
        for folder in (self.root, *self._also):
            try:
                data = (folder / digest).read_bytes()
            except FileNotFoundError:
                continue
            if digest_of(data) == digest:
                return data
        return None

    def pin(self, *digests: Digest, instead_of: Sequence[Digest] = ()) -> None:
        with self._lock:
            self._pins.update(digests)
            self._pins.subtract(instead_of)
            for digest in {one for one in instead_of if self._pins[one] <= 0}:
                del self._pins[digest]
                self._lasting.discard(digest)
                if self._unwritten.pop(digest, None) is None:
                    (self.root / digest).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Delete what was never pinned, and what a crash left half-written."""
        old_s = time.time() - FORGOTTEN_S
        for path in self.root.iterdir():
            with self._lock:
                if path.name not in self._pins and path.stat().st_mtime < old_s:
                    self._lasting.discard(Digest(path.name))
                    path.unlink()


def check_free_disk(folder: Path, num_bytes: int, what: str) -> None:
    """Raises ConfigError if the disk of a folder, which need not exist, lacks room for `what`."""
    wanted = folder.absolute()
    existing = next(path for path in (wanted, *wanted.parents) if path.is_dir())
    free_bytes = shutil.disk_usage(existing).free
    if num_bytes > free_bytes:
        raise ConfigError(
            f"{what} needs {num_bytes / 1e9:.2f} GB in {folder}, and {free_bytes / 1e9:.2f} GB "
            "are free there. Free some space, or use another disk"
        )


def _write(path: Path, parts: Sequence[Buffer], *, is_synced: bool = False) -> None:
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        # some are secret
        with open(temporary, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.writelines(parts)
            if is_synced:
                file.flush()
                sync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    if is_synced:
        sync_dir(path.parent)
