"""Checks that this release understands a state directory, before a process writes to it.

A host or peer deletes the files that no index lists. If it ran on the directory of a newer release,
it could delete files that it does not know to be needed. Damaged files are left to their readers,
which can recover from most damage. All I/O is blocking and read-only.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from decentra.config.parse import manifest_from_bytes
from decentra.errors import ConfigError, IntegrityError
from decentra.protocol.serialization import from_index
from decentra.storage.files import Folder, blob_path
from decentra.storage.fragment_files import MAX_INDEX_BYTES, OptimizerIndex, RoundIndex
from decentra.storage.replica_state import read_replica_state
from decentra.storage.slices import parse_slice


def check_understood(root: Path, manifest_file: str, blob_folder: str) -> None:
    """Raises VersionMismatch if a state directory has an intact file that cannot be read.

    Args:
        root: The state directory of a host or a peer. It need not exist.
        manifest_file: The name of the directory's copy of the manifest.
        blob_folder: The subdirectory with the checkpoints and updates.
    """
    if not root.is_dir():
        return
    for path, parse in _indexes(root, manifest_file, blob_folder):
        with suppress(OSError, IntegrityError, ConfigError):
            parse(path.read_bytes(), str(path))


def _indexes(
    root: Path, manifest_file: str, blob_folder: str
) -> Iterator[tuple[Path, Callable[[bytes, str], object]]]:
    """Yields each file that describes other files, with its parser."""
    yield root / manifest_file, manifest_from_bytes
    with suppress(OSError, IntegrityError):
        state = read_replica_state(Folder(root))
        for checkpoint in state.checkpoints if state else ():
            path = blob_path(root / blob_folder, checkpoint.index)
            yield path, partial(from_index, RoundIndex, max_bytes=MAX_INDEX_BYTES)
    for path in root.glob("optimizer-*.json"):
        yield path, partial(from_index, OptimizerIndex)
    for path in root.glob("slice-*"):
        yield path, parse_slice
