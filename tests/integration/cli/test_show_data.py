"""`decentra show --data` reads people's files with nothing but the run's folder."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.in_process import decentra
from tests.unit.pretrained import pretrained


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder of a run that has never had a host."""
    root = tmp_path_factory.mktemp("show")
    folder = str(root / "our run")
    assert decentra("init", folder, "--model", str(pretrained(root / "base"))).code == 0
    return folder


def test_the_first_row_is_printed_before_the_end_is_read(run: str, tmp_path: Path) -> None:
    line = json.dumps({"instruction": "a dog?", "output": "lazy"}) + "\n"
    path = tmp_path / "rows.jsonl"
    path.write_bytes(line.encode() * 600 + b"\xff")
    result = decentra("show", run, "--data", str(path))
    assert "[[lazy<|eot|>]]" in result.out
    assert "line 601 is binary" in result.error_line()
