"""The store of files that are named by their digest."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentra.ids import digest_of
from decentra.storage.files import BlobStore


def test_a_blob_that_cannot_be_written_is_written_later(tmp_path: Path) -> None:
    folder = tmp_path / "blobs"
    blobs = BlobStore(folder)
    digest = digest_of(b"update")
    blobs.put(digest, b"update")

    folder.rmdir()
    with pytest.raises(OSError):
        blobs.flush()

    folder.mkdir()
    blobs.flush()
    assert BlobStore(folder).read(digest) == b"update"
