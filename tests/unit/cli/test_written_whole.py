"""A folder that is written whole: as it was until everything is there, and never the place of a
file.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from decentra.cli.pull import written_whole
from decentra.errors import ConfigError


def test_what_was_there_stays_until_the_new_files_are_whole(tmp_path: Path) -> None:
    target = tmp_path / "model"
    target.mkdir()
    (target / "old").write_text("old")
    with suppress(KeyboardInterrupt), written_whole(target) as folder:
        (folder / "old").write_text("half")
        raise KeyboardInterrupt
    assert (target / "old").read_text() == "old"
    with written_whole(target) as folder:
        assert folder.is_relative_to(target), (
            "on the same disk, also where that is another one than its parent's"
        )
        (folder / "new").write_text("new")
    assert sorted(p.name for p in target.iterdir()) == ["new", "old"]
    assert [p.name for p in tmp_path.iterdir()] == ["model"]


def test_a_file_is_no_place_for_a_model(tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(ConfigError, match="is a file"), written_whole(tmp_path / "notes"):
        raise AssertionError
