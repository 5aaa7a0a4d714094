"""Which events are printed, which are dropped as repeats, and what the log file keeps."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import structlog

from decentra.runtime.logs import (
    MAX_LOG_BYTES,
    REMINDER_INTERVAL_S,
    LogEvents,
    LogFile,
    RepeatFilter,
    TrainerLogRenderer,
    set_up_logging,
    set_up_plain_logging,
)


@pytest.fixture(autouse=True)
def default_logging() -> Iterator[None]:
    """Later tests must not log to a stream that `capsys` has closed."""
    yield
    structlog.reset_defaults()


def passes(repeat_filter: RepeatFilter, event: str, **fields: Any) -> bool:
    try:
        repeat_filter(None, "info", {"event": event, **fields})
    except structlog.DropEvent:
        return False
    return True


@pytest.mark.parametrize(
    ("is_verbose", "is_json", "num_lines"),
    [(False, False, 2), (True, False, 4), (False, True, 4)],
)
def test_people_see_one_line_for_a_recovered_model_and_every_failure(
    is_verbose: bool, is_json: bool, num_lines: int, capsys: pytest.CaptureFixture[str]
) -> None:
    set_up_logging(is_verbose=is_verbose, is_json=is_json)
    events = LogEvents(peer="host")
    for fragment in ("expert.0/0", "dense/0", "dense/1"):
        events.emit("weights-fetched", fragment=fragment, height=1)
    events.emit("operation-failed", fragment="expert.0/0", reason="a full disk")
    stderr = capsys.readouterr().err
    assert len(stderr.splitlines()) == num_lines
    assert "a full disk" in stderr


def test_a_short_command_prints_sentences(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_plain_logging()
    events = LogEvents(run="12345678")
    events.emit("reading-folder", reason="no host answers \x1b[2J")
    events.emit("fetching-model", file="model.safetensors", part="1 of 2")
    events.emit("operation-failed", what="reading the losses", reason="a timeout")
    assert capsys.readouterr().err.splitlines() == [
        "no host answers ?[2J",
        "downloading model.safetensors: part 1 of 2",
        "error while reading the losses: a timeout",
    ]


def test_a_long_outage_is_logged_once_an_hour_and_a_new_one_at_once() -> None:
    outage_s = 8 * 3600
    now_s = 0
    repeat_filter = RepeatFilter(lambda: now_s)
    num_lines = 0
    while now_s < outage_s:
        if passes(repeat_filter, "service-away", reason=f"no answer for {now_s} s", retry_s=now_s):
            num_lines += 1
        now_s += 5
    assert num_lines == outage_s / REMINDER_INTERVAL_S

    now_s = outage_s - 5  # no reminder is due yet
    assert passes(repeat_filter, "service-connected")
    assert passes(repeat_filter, "service-away", reason="no answer for 1 s")


def test_a_different_reason_is_no_repeat() -> None:
    repeat_filter = RepeatFilter(lambda: 0.0)
    assert passes(repeat_filter, "operation-failed", reason="no space left")
    assert not passes(repeat_filter, "operation-failed", reason="no space left")
    assert passes(repeat_filter, "operation-failed", reason="the disk fails")


def test_events_without_a_reason_are_never_repeats() -> None:
    repeat_filter = RepeatFilter(lambda: 0.0)
    assert passes(repeat_filter, "round-merged", round=1)
    assert passes(repeat_filter, "round-merged", round=2)


def test_a_trainer_prints_its_share() -> None:
    fields = {"event": "share", "peer": "anna", "reason": "trains experts 0-7"}
    assert TrainerLogRenderer()(None, "info", fields) == "decentra: anna: trains experts 0-7"


def test_the_log_file_hides_secrets_and_waits_for_its_folder(tmp_path: Path) -> None:
    path = tmp_path / "anna" / "log"
    log_file = LogFile(path)
    fields = {"event": "training", "token": "hidden", "round": 7}
    log_file(None, "info", fields)  # the folder does not exist yet
    path.parent.mkdir()
    assert log_file(None, "info", fields) is fields
    (line,) = path.read_text().splitlines()
    assert json.loads(line).items() >= {"event": "training", "token": "***", "round": 7}.items()


def test_the_log_file_is_bounded(tmp_path: Path) -> None:
    log_file = LogFile(tmp_path / "log")
    for _ in range(30):
        log_file(None, "info", {"event": "x" * (MAX_LOG_BYTES // 10)})
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 2 * MAX_LOG_BYTES


def test_failures_that_take_turns_are_each_printed_once() -> None:
    render = TrainerLogRenderer()
    lines = []
    for what in ["writing the audit log", "offer"] * 5:
        with suppress(structlog.DropEvent):
            fields = {"event": "operation-failed", "what": what, "reason": f"{what}: no space"}
            lines.append(render(None, "info", fields))
    assert len(lines) == 2
