"""Lines that say the same again are left out while a state lasts."""

from __future__ import annotations

from typing import Any

import structlog

from decentra.monitoring.logs import REMIND_S, Repeats


class Log:
    """At times that the test sets."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.repeats = Repeats(lambda: self.now_s)

    def say(self, event: str, **fields: Any) -> bool:
        """Whether it is logged."""
        try:
            self.repeats(None, "info", {"event": event, **fields})
        except structlog.DropEvent:
            return False
        return True


def test_a_night_without_the_host_is_a_line_an_hour_and_its_end_is_news() -> None:
    log, num_lines = Log(), 0
    for second in range(0, 8 * 3600, 5):
        log.now_s = second
        num_lines += log.say("service-away", reason=f"no answer for {second} s", retry_s=second)
    assert num_lines == 8 * 3600 / REMIND_S
    assert log.say("service-connected")
    assert log.say("service-away", reason="no answer for 1 s"), "it is away again"


def test_another_reason_is_news() -> None:
    log = Log()
    assert [
        log.say("operation-failed", reason=reason)
        for reason in ("no space left", "no space left", "the disk fails")
    ] == [True, False, True]
    assert [log.say("round-merged", round=number) for number in (1, 2)] == [True, True]
