"""Recognises a full /dev/shm, whose errors look like those of a full disk."""

import os
import shutil

from decentra.errors import DecentraError, is_disk_full

FOLDER = "/dev/shm"  # hivemind creates semaphores here when it is imported
MIN_FREE_BYTES = 64 << 10


def as_shared_memory_error(error: BaseException) -> DecentraError | None:
    """Returns an error that names /dev/shm if `error` names no file and that folder is full."""
    is_suspect = is_disk_full(error) and not getattr(error, "filename", None)
    if is_suspect and os.path.isdir(FOLDER) and shutil.disk_usage(FOLDER).free < MIN_FREE_BYTES:
        return DecentraError(
            f"{FOLDER} is full, and decentra needs a few kilobytes there. Delete unused files in "
            "it, or enlarge it (in Docker: --shm-size)"
        )
    return None
