"""The ``decentra`` command: runs it and maps every error to its exit code. Imports what it needs
after it listens for Ctrl-C.
"""

from __future__ import annotations

import codecs
import errno
import fcntl
import gc
import json
import logging
import os
import re
import sys
import tempfile
import traceback
import warnings
from itertools import pairwise

from decentra.errors import ConfigError, DecentraError, without_escapes
from decentra.runtime import interrupts

HIDDEN_VARIABLE = "DECENTRA_HIDDEN_ARGUMENTS"


def main() -> None:
    """Entry point of the process."""
    hide_invites()
    interrupts.listen()
    codecs.register_error("decentra", in_ascii)
    for stream in filter(None, (sys.stdout, sys.stderr)):
        stream.reconfigure(errors="decentra")  # type: ignore[union-attr]
    # with Python's own 700, looking through all that is imported would take half a second of a
    # start
    gc.set_threshold(50_000)
    try:
        code = run()
    except BaseException:
        if not interrupts.came:
            raise
        code = interrupts.EXIT_CODE
    # also where a library made another error of it, or none
    if interrupts.came or code == interrupts.EXIT_CODE:
        interrupts.end()
    interrupts.listen_no_more()
    # the collector would walk all of torch and sympy once more at exit, a second of CPU after the
    # last word
    gc.freeze()
    sys.exit(code)


def hide_invites() -> None:
    """Starts this process again without the invites in its arguments, which all users can read.

    They travel in the environment, which only this user can read, and return to ``sys.argv``. So
    they are not on the command line of the forked sidecar either.
    """
    if HIDDEN_VARIABLE in os.environ:
        hidden = json.loads(os.environ.pop(HIDDEN_VARIABLE))
        sys.argv[:] = [hidden.get(word, word) for word in sys.argv]
        return
    placeholders = {
        word: f"INVITE-{index}"
        for index, word in enumerate(sys.argv[1:], 1)
        if re.search(r"decentra[0-9]{1,4}_", word) and word in sys.orig_argv
    }
    if not placeholders:
        return
    hidden = {placeholder: word for word, placeholder in placeholders.items()}
    words = [placeholders.get(word, word) for word in sys.orig_argv[1:]]
    environment = {**os.environ, HIDDEN_VARIABLE: json.dumps(hidden)}
    os.execve(sys.executable, [sys.executable, *words], environment)


def run() -> int:
    """Run the command of ``sys.argv``, say what went wrong in one clear line, and return the exit
    code.
    """
    # the p2p daemon is started with exec; gRPC would warn about the fork before it
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # else it prints each connection that breaks, as after a laptop slept
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # Libraries quote a model's files in their warnings, logs and exceptions.
    _print_warnings_once()
    logging.setLogRecordFactory(_RecordWithoutEscapes)
    from decentra.cli.commands import app
    from decentra.cli.output import fail

    try:
        if not is_usable(os.path.expanduser("~")):
            use_other_home(sys.argv)
        # typer.Exit comes back as a value here
        code = app(prog_name="decentra", standalone_mode=False)
        return code if isinstance(code, int) else 0
    except (DecentraError, OSError) as error:
        return fail(error, as_json="--json" in sys.argv)
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] != "hivemind":
            raise
        what = ConfigError(
            "this command needs hivemind, which is not installed here: use Linux, WSL2 or a Mac with Apple's processor"
        )
        return fail(what, as_json="--json" in sys.argv)
    except Exception as error:
        if not hasattr(error, "format_message"):
            raise
        usage = ConfigError(f"{error.format_message().rstrip('.')}; see 'decentra --help'")
        return fail(usage, as_json="--json" in sys.argv)
    finally:
        sys.excepthook = _print_traceback  # only now, because Typer sets its own


class _RecordWithoutEscapes(logging.LogRecord):
    def getMessage(self) -> str:
        return without_escapes(super().getMessage())


def _print_traceback(_kind: object, error: BaseException, _traceback: object) -> None:
    sys.stderr.write(without_escapes("".join(traceback.format_exception(error))))


def _print_warnings_once() -> None:
    """Prints each warning as one line. Python repeats them whenever an import adds a filter."""
    seen: set[str] = set()

    def format_warning(message: object, *_: object) -> str:
        is_new = str(message) not in seen
        seen.add(str(message))
        return without_escapes(f"{message}\n") if is_new else ""

    warnings.formatwarning = format_warning  # type: ignore[assignment]


def in_ascii(error: UnicodeError) -> tuple[str, int]:
    """An error handler of codecs, for terminals that are not UTF-8: frames of tables and pictures
    in ASCII, for other characters a question mark.
    """
    assert isinstance(error, UnicodeEncodeError)
    shown = {"\u2500": "-", "\u2502": "|"}
    text = error.object[error.start : error.end]
    return "".join(
        shown.get(char, "+" if "\u2500" <= char <= "\u257f" else "?") for char in text
    ), error.end


def is_usable(home: str) -> bool:
    """Whether files can be written and locked there. Users of containers may have no home
    directory, and some network disks no locks.
    """
    if not os.path.isabs(home):
        return False
    try:
        with tempfile.TemporaryFile(dir=home) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def use_other_home(arguments: list[str]) -> None:
    """For state, and for the caches of all libraries: what ``--dir`` names, else a folder of this
    user's among temporary files.
    """
    given = [
        two.removeprefix("--dir=")
        for one, two in pairwise(arguments)
        if one == "--dir" or two.startswith("--dir=")
    ]
    home = os.path.abspath(given[0] if given else f"{tempfile.gettempdir()}/decentra-{os.getuid()}")
    is_new = not os.path.exists(home)
    os.makedirs(home, mode=0o700, exist_ok=True)
    if os.stat(home).st_uid != os.getuid():
        raise PermissionError(
            errno.EACCES, "belongs to another user; set HOME to a folder of yours", home
        )
    if is_new and not given:
        print(
            f"this user's home directory cannot be used: state and caches are in {home}; --dir names another folder",
            file=sys.stderr,
        )
    os.environ["HOME"] = home


if __name__ == "__main__":
    main()
