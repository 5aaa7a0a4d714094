"""Ctrl-C, SIGTERM and a closed terminal end a command: it cleans up, says one line, and its exit
code is 130.

Imports next to nothing, so that it listens before the libraries are loaded. What a peer or a host
does at Ctrl-C instead is in ``running.py``.
"""

from __future__ import annotations

import _thread
import os
import signal
import sys
import time
from typing import Any, NoReturn

SIGNALS = {signal.SIGINT: "Ctrl-C", signal.SIGTERM: "SIGTERM", signal.SIGHUP: "the terminal closed"}
EXIT_CODE = 130
# then the process ends whatever it does: a library may have swallowed the interrupt, or a thread
# may still compute
CLEAN_UP_S = 1.5

came = False  # whether one of the signals came


def listen() -> None:
    """From now on each of the signals raises KeyboardInterrupt in the main thread."""
    for number in heard():
        signal.signal(number, _interrupt)


def heard() -> dict[signal.Signals, str]:
    """The signals that end this process, in words; under nohup a closed terminal does not."""
    always = (signal.SIGINT, signal.SIGTERM)
    return {
        number: word
        for number, word in SIGNALS.items()
        if number in always or signal.getsignal(number) is not signal.SIG_IGN
    }


def listen_no_more() -> None:
    """The command is done: what follows is Python's own end, which a signal may cut short."""
    for number in heard():
        signal.signal(number, signal.SIG_DFL)


def end() -> NoReturn:
    """The last word of an interrupted command. Waits for no thread."""
    os.write(2, b"decentra: interrupted\n")
    os._exit(EXIT_CODE)


def _interrupt(_number: int, _frame: Any) -> None:
    global came
    if came:
        end()
    came = True
    # raised inside a destructor the interrupt would be shown with its traceback
    sys.unraisablehook = lambda _: None
    _thread.start_new_thread(_insist, ())
    raise KeyboardInterrupt


def _insist() -> None:
    time.sleep(CLEAN_UP_S)
    end()
