"""What a person sees of the log, and what a program does."""

from __future__ import annotations

import pytest

from decentra.monitoring.logs import LogEvents, set_up_logging


@pytest.mark.parametrize(
    ("is_verbose", "is_json", "num_lines"), [(False, False, 2), (True, False, 4), (False, True, 4)]
)
def test_people_see_one_line_for_a_recovered_model_and_every_failure(
    is_verbose: bool, is_json: bool, num_lines: int, capsys: pytest.CaptureFixture[str]
) -> None:
    set_up_logging(is_verbose=is_verbose, is_json=is_json)
    events = LogEvents(peer="host")
    for fragment in ("expert.0/0", "dense/0", "dense/1"):
        events.emit("recovered", fragment=fragment, height=1)
    events.emit("operation-failed", fragment="expert.0/0", reason="a full disk")
    said = capsys.readouterr().err
    assert len(said.splitlines()) == num_lines
    assert "a full disk" in said
