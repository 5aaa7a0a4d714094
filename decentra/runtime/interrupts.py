"""Handles Ctrl-C, SIGTERM and a closed terminal: the command cleans up and exits with code 130.

This module has almost no imports, so its handlers are installed before large libraries load. Peers
and hosts replace the handlers in order to leave a run gracefully; see `event_loop.run_main`.
"""

import _thread
import os
import signal
import sys
import time
from contextlib import suppress
from typing import NoReturn

SIGTERM_NAME = "SIGTERM"
SIGNAL_NAMES = {
    signal.SIGINT: "Ctrl-C",
    signal.SIGTERM: SIGTERM_NAME,
    signal.SIGHUP: "the terminal closed",
}
EXIT_CODE = 130
# The process is forced to exit after this time, because a library may have swallowed the interrupt,
# or a thread may still be computing.
CLEAN_UP_S = 1.5

was_received = False  # whether one of the signals has arrived
exit_code = EXIT_CODE  # the code for the signal that has arrived
_sigterm_exit_code = EXIT_CODE


def listen() -> None:
    """Makes each of the signals raise `KeyboardInterrupt` in the main thread."""
    for number in handled_signals():
        signal.signal(number, _on_signal)


def set_sigterm_exit_code(code: int) -> None:
    """Gives SIGTERM its own exit code, for a command that a scheduler should start again."""
    global _sigterm_exit_code
    _sigterm_exit_code = code


def note_signal(number: int) -> None:
    """Selects the exit code of `end`. Every handler of these signals calls this."""
    global exit_code
    exit_code = _sigterm_exit_code if number == signal.SIGTERM else EXIT_CODE


def restore_default_handlers() -> None:
    """Restores the default actions, so that a signal can cut Python's own shutdown short."""
    for number in handled_signals():
        signal.signal(number, signal.SIG_DFL)


def handled_signals() -> dict[signal.Signals, str]:
    """Returns the signals that end this process, with their names for the user."""
    signals = dict(SIGNAL_NAMES)
    is_under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    if is_under_nohup:
        del signals[signal.SIGHUP]
    return signals


def end() -> NoReturn:
    """Prints that the command was interrupted, and exits without waiting for any thread."""
    with suppress(OSError):
        os.write(2, b"decentra: interrupted\n")
    os._exit(exit_code)


def _on_signal(number: int, _frame: object) -> None:
    global was_received
    note_signal(number)
    if was_received:
        end()
    was_received = True
    # If the interrupt is raised inside a destructor, Python would print its traceback.
    sys.unraisablehook = lambda _: None
    _thread.start_new_thread(_end_after_clean_up, ())
    raise KeyboardInterrupt


def _end_after_clean_up() -> None:
    time.sleep(CLEAN_UP_S)
    end()
