"""Formats a run's progress and its time left for people. No I/O."""

from __future__ import annotations

BAR_WIDTH = 20


def format_bar(progress: float | None, time_left_s: float | None) -> str:
    """Returns a line such as "[#####---------------] 25%, 3 min left"; "" without a budget."""
    if progress is None:
        return ""
    bar = "#" * int(progress * BAR_WIDTH)
    return f"[{bar:-<{BAR_WIDTH}}] {format_progress(progress, time_left_s)}"


def format_progress(progress: float | None, time_left_s: float | None) -> str:
    """Returns the text beside the bar."""
    if progress is None:
        return ""
    if time_left_s is None:
        return f"{progress:.0%}"
    return f"{progress:.0%}, {_format_duration(time_left_s)} left"


def _format_duration(duration_s: float) -> str:
    for unit, unit_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {unit}"
    return f"{duration_s:.0f} s"
