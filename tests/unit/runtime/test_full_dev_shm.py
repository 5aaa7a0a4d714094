"""A full /dev/shm is named as such, and is not blamed for a full disk."""

import errno

from decentra.runtime import shared_memory
from decentra.runtime.shared_memory import as_shared_memory_error

NO_SPACE = OSError(errno.ENOSPC, "No space left on device")


def test_it_is_named_only_if_it_is_full_and_the_error_names_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_memory, "FOLDER", str(tmp_path))
    assert as_shared_memory_error(NO_SPACE) is None

    monkeypatch.setattr(shared_memory, "MIN_FREE_BYTES", 1 << 62)
    assert f"{tmp_path} is full" in str(as_shared_memory_error(NO_SPACE))
    assert as_shared_memory_error(OSError(errno.ENOSPC, "No space", "run/log.db")) is None
