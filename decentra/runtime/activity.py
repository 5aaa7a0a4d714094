"""Tells the user what a slow command is doing, so that a terminal is never silent for 10 s.

Code at any level names its work with `step`, which prints nothing by itself. A command wraps its
work in `announce`, whose thread prints the innermost step with its elapsed time. So a script that
uses decentra as a library gets such lines only from `decentra.simulate`. Both also work as
decorators of plain functions.

A log needs no sign of life, so there the pause before a name doubles each time it is printed.

This module imports almost nothing, because it reports on the slow imports.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass

LOADING_LIBRARIES = "loading libraries"
FIRST_LINE_S = 3.0  # quicker steps are not worth a line
MAX_SILENCE_S = 9.0
MAX_LOG_SILENCE_S = 600.0
POLL_S = 0.25


@dataclass(eq=False)
class Step:
    """Work in progress.

    Attributes:
        name: Says what is being done, such as "loading the model". Empty for a pause.
        began_at: The `time.monotonic` of its start.
        is_announced: A line has named it.
        progress: How far it is, such as "3 of 8 files". Empty if that is unknown.
    """

    name: str
    began_at: float
    is_announced: bool = False
    progress: str = ""

    def describe(self, now: float) -> str:
        """Returns its name with its progress and the elapsed time."""
        minutes, seconds = divmod(int(now - self.began_at), 60)
        elapsed = f"{minutes} min {seconds} s" if minutes else f"{seconds} s"
        progress = f": {self.progress}" if self.progress else ""
        return f"{self.name}{progress} ({elapsed})"

    def is_due(self, now: float, silence_s: float, num_logged: int = 0) -> bool:
        """Returns whether to print it.

        Args:
            now: The `time.monotonic`.
            silence_s: The time since the last line.
            num_logged: How often a log has had this name, also from earlier steps.
        """
        if not self.name:
            return False
        if num_logged:
            return silence_s >= MAX_LOG_SILENCE_S or silence_s / MAX_SILENCE_S >= 2**num_logged
        if silence_s >= MAX_SILENCE_S:
            return True
        is_slow = min(silence_s, now - self.began_at) >= FIRST_LINE_S
        return is_slow and not self.is_announced


# No lock guards these, because a forked child could inherit it while it is held.
_steps: list[Step] = []  # the innermost is last
_printed_at = time.monotonic()  # before the first line: about when the command started
_is_muted = False


@contextmanager
def step(name: str) -> Iterator[None]:
    """Names the work of a block. The name must not contain text from a run or a peer."""
    entry = Step(name, time.monotonic())
    _steps.append(entry)
    try:
        yield
    finally:
        _steps.remove(entry)


def set_progress(progress: str) -> None:
    """Says how far the innermost step is. The text must not come from a run or a peer."""
    current = current_step()
    if current is not None:
        current.progress = progress


def pause() -> AbstractContextManager[None]:
    """Prints no steps during a block, for example while the user answers a question."""
    return step("")


def mute() -> None:
    """Makes `announce` print nothing in this process from now on."""
    global _is_muted
    _is_muted = True


def current_step() -> Step | None:
    """Returns the innermost step, or None if there is none."""
    try:
        return _steps[-1]
    except IndexError:
        return None


def print_line(line: str) -> None:
    """Prints a line of progress to stderr. It postpones the next line about the current step."""
    global _printed_at
    _printed_at = time.monotonic()
    with suppress(OSError):  # In a user's script, `sys.stderr` is not one of `runtime.streams`.
        print(line, file=sys.stderr, flush=True)


@contextmanager
def announce(name: str) -> Iterator[None]:
    """Is a `step` during which slow steps are printed to stderr. Do not nest it.

    Its thread ends with the block, so the process can fork a sidecar between two such blocks.
    """
    has_ended = threading.Event()
    thread = threading.Thread(target=_print_steps, args=(has_ended,), name="steps", daemon=True)
    with step(name):
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()


def _print_steps(has_ended: threading.Event) -> None:
    global _printed_at
    logged: Counter[str] = Counter()
    while not has_ended.wait(POLL_S):
        now = time.monotonic()
        current = current_step()
        if _is_muted or current is None:
            continue
        if not current.is_due(now, now - _printed_at, logged[current.name]):
            continue
        if not os.isatty(2):
            logged[current.name] += 1
        current.is_announced = True
        _printed_at = now
        # `sys.stderr` has a lock, and `hub.limits` forks while this thread runs.
        with suppress(OSError):  # a closed terminal must not end the command
            os.write(2, f"{current.describe(now)}\n".encode())


def can_ask() -> bool:
    """Returns whether a person at a terminal could answer a question."""
    return bool(sys.stdin) and sys.stdin.isatty() and sys.stderr.isatty()


def confirm(question: str) -> bool:
    """Asks the user, and returns whether the answer is yes. Without a terminal it is no."""
    if not can_ask():
        return False
    with pause():
        print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
        return sys.stdin.readline().strip().lower() in ("y", "yes")
