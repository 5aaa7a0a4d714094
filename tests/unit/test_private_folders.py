"""Other users of the machine cannot look into state directories."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from decentra.protocol.auth.keys import load_or_create_key
from decentra.runtime.event_loop import locked_dir
from decentra.storage.files import Folder


@pytest.fixture(autouse=True)
def _usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_new_folders_and_their_new_parents_are_private(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    Folder(tmp_path / "a" / "peer")
    load_or_create_key(tmp_path / "b" / "peer" / "identity.key")
    with locked_dir(tmp_path / "c" / "peer"):
        pass
    assert {mode_of(path) for path in tmp_path.rglob("*") if path.is_dir()} == {0o700}
    assert mode_of(tmp_path) == 0o755


def test_an_existing_folder_becomes_private_only_as_a_state_directory(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    Folder(tmp_path)
    assert mode_of(tmp_path) == 0o755
    with locked_dir(tmp_path):
        assert mode_of(tmp_path) == 0o700
