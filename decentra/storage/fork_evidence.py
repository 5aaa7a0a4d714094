"""The files in which a peer keeps the evidence of forks, one for each kind. Blocking."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from decentra.errors import IntegrityError
from decentra.protocol import serialization
from decentra.protocol.forks import Fork, ForkKind
from decentra.storage.files import Folder

FORK_FILES = {kind: f"fork-{kind}.json" for kind in ForkKind}
MAX_FORK_BYTES = 32 << 20


def write_fork(folder: Folder, kind: ForkKind, fork: Fork) -> None:
    """Replaces the evidence of one kind. Raises `OSError` if the disk is full."""
    folder.replace(FORK_FILES[kind], serialization.to_bytes(fork))


def read_forks(folder: Folder, check: Callable[[Fork], ForkKind]) -> dict[ForkKind, Fork]:
    """Returns the evidence in a folder that passes `check`, which raises `IntegrityError`."""
    forks = {}
    for name in FORK_FILES.values():
        data = folder.read(name)
        if data is None:
            continue
        with suppress(IntegrityError):  # a damaged file proves nothing, and neighbours replace it
            fork = serialization.from_bytes(Fork, data, max_bytes=MAX_FORK_BYTES)
            forks[check(fork)] = fork
    return forks
