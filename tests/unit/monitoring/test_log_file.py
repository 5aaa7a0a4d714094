"""The log that a peer keeps beside its few lines for people."""

from __future__ import annotations

import json
from pathlib import Path

from decentra.monitoring.logs import MAX_LOG_BYTES, LogFile


def test_it_has_all_events_and_no_secret(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "anna" / "log")
    fields = {"event": "training", "token": "hidden", "round": 7}
    log(None, "info", fields)  # its folder is not there yet
    (tmp_path / "anna").mkdir()
    assert log(None, "info", fields) is fields
    (line,) = (tmp_path / "anna" / "log").read_text().splitlines()
    assert json.loads(line).items() >= {"event": "training", "token": "***", "round": 7}.items()


def test_it_does_not_grow_for_ever(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "log")
    for _ in range(30):
        log(None, "info", {"event": "x" * (MAX_LOG_BYTES // 10)})
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 2 * MAX_LOG_BYTES
