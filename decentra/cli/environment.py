"""Sets up a command's process: arguments, thread pool, terminal output and home directory."""

import codecs
import errno
import fcntl
import json
import logging
import os
import re
import sys
import tempfile
import traceback
import warnings
from collections.abc import Sequence
from itertools import pairwise

lazy import platformdirs
lazy import psutil

from decentra.errors import without_escapes
from decentra.runtime.cgroups import cpu_quota
lazy from decentra.runtime.system import count_cores

HIDDEN_ARGUMENTS_VARIABLE = "DECENTRA_HIDDEN_ARGUMENTS"
OPENMP_VARIABLES = {"OMP_WAIT_POLICY": "PASSIVE"}
# The thread count for each process of a multi-GPU job. It is read at import time, because
# `configure_threads` may later set OMP_NUM_THREADS to a value that suits only a single process.
THREADS_PER_RANK = os.environ.get("OMP_NUM_THREADS", "1")
_INVITE_PREFIX = re.compile(r"decentra[0-9]{1,4}_")

# ---------------------------------------------------------------- Arguments


def hide_invites() -> None:
    """Re-executes this process with any invites removed from its command line.

    All users of a machine can read a command line, but only the owner can read the environment. The
    invites are therefore passed in an environment variable, and the new process restores them in
    `sys.argv`. Forked child processes then do not expose them either.
    """
    if HIDDEN_ARGUMENTS_VARIABLE in os.environ:
        hidden = json.loads(os.environ.pop(HIDDEN_ARGUMENTS_VARIABLE))
        sys.argv[:] = [hidden.get(argument, argument) for argument in sys.argv]
        return

    placeholders = {}
    for index, argument in enumerate(sys.argv[1:], start=1):
        if _INVITE_PREFIX.search(argument) and argument in sys.orig_argv:
            placeholders[argument] = f"INVITE-{index}"
    if not placeholders:
        return
    hidden = {placeholder: argument for argument, placeholder in placeholders.items()}
    arguments = [placeholders.get(argument, argument) for argument in sys.orig_argv[1:]]
    variables = {**os.environ, HIDDEN_ARGUMENTS_VARIABLE: json.dumps(hidden)}
    os.execve(sys.executable, [sys.executable, *arguments], variables)


# ---------------------------------------------------------------- CPU threads


def configure_threads() -> None:
    """Configures torch's thread pool for a shared machine. Call it before torch is imported.

    Idle threads sleep instead of spinning on cores that another peer needs. In a container, the
    pool is limited to the CPU quota, which torch ignores. The user's own variables take precedence.
    """
    for name, value in OPENMP_VARIABLES.items():
        os.environ.setdefault(name, value)
    if cpu_quota() is not None:
        num_threads = min(count_cores(), psutil.cpu_count(logical=False) or count_cores())
        os.environ.setdefault("OMP_NUM_THREADS", str(num_threads))


# ---------------------------------------------------------------- Proxies


def normalise_socks_proxy() -> None:
    """Rewrites the `socks://` that GNOME exports, which the Hub client's HTTP library rejects."""
    for name, url in os.environ.items():
        if name.lower().endswith("_proxy") and url.startswith("socks://"):
            os.environ[name] = url.replace("socks", "socks5", 1)


# ---------------------------------------------------------------- Terminal


def tolerate_non_utf8_terminal() -> None:
    """Makes stdout and stderr substitute ASCII for characters that they cannot encode."""
    codecs.register_error("decentra", _replace_with_ascii)
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.reconfigure(errors="decentra")  # type: ignore[union-attr]


def _replace_with_ascii(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    unencodable = error.object[error.start : error.end]
    return "".join(map(_ascii_substitute, unencodable)), error.end


def _ascii_substitute(char: str) -> str:
    if char == "\N{BOX DRAWINGS LIGHT HORIZONTAL}":
        return "-"
    if char == "\N{BOX DRAWINGS LIGHT VERTICAL}":
        return "|"
    is_box_drawing = "\u2500" <= char <= "\u257f"
    return "+" if is_box_drawing else "?"


def sanitise_warnings_and_logs() -> None:
    """Removes terminal escape sequences from warnings and logs.

    Libraries may quote untrusted model files in these messages. Warnings are also deduplicated,
    because Python shows a warning again whenever an import adds a warning filter.
    """
    printed: set[str] = set()

    def format_warning(message: object, *_: object) -> str:
        text = str(message)
        if text in printed:
            return ""
        printed.add(text)
        return without_escapes(f"{text}\n")

    warnings.formatwarning = format_warning  # type: ignore[assignment]
    # fla-core reports this on every machine without a GPU, where its kernels are not used.
    warnings.filterwarnings("ignore", "Triton is not supported on current platform")
    logging.setLogRecordFactory(_SanitisedLogRecord)


def sanitise_tracebacks() -> None:
    """Removes terminal escapes from the traceback of an uncaught exception."""
    sys.excepthook = _print_traceback


class _SanitisedLogRecord(logging.LogRecord):
    def getMessage(self) -> str:
        return without_escapes(super().getMessage())


def _print_traceback(_kind: object, error: BaseException, _traceback: object) -> None:
    sys.stderr.write(without_escapes("".join(traceback.format_exception(error))))


# ---------------------------------------------------------------- Home directory


def is_usable_home(home: str) -> bool:
    """Returns whether files can be written and locked in a directory.

    A container user may have no home directory, and some network file systems do not support locks.
    """
    if not os.path.isabs(home):
        return False
    try:
        with tempfile.TemporaryFile(dir=home) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def use_fallback_home(arguments: Sequence[str]) -> None:
    """Sets HOME to a fallback folder, which then holds the peer state and all library caches.

    Args:
        arguments: The command line. The fallback is its `--dir` if given, otherwise a folder in the
            temporary directory.

    Raises:
        PermissionError: The folder belongs to another user.
    """
    chosen_dir = _dir_option(arguments)
    temporary_dir = f"{tempfile.gettempdir()}/decentra-{os.getuid()}"
    home = os.path.abspath(temporary_dir if chosen_dir is None else chosen_dir)
    is_new = not os.path.exists(home)
    os.makedirs(home, mode=0o700, exist_ok=True)
    if os.stat(home).st_uid != os.getuid():
        reason = "belongs to another user; set HOME to a folder that you own"
        raise PermissionError(errno.EACCES, reason, home)
    if is_new and chosen_dir is None:
        print(
            f"the home directory is not usable, so state and caches are stored in {home}; use "
            "--dir to choose another folder",
            file=sys.stderr,
        )
    os.environ["HOME"] = home


def keep_compiled_kernels() -> None:
    """Moves the cache of `torch.compile` out of the temporary folder, which services empty.

    Call it after `use_fallback_home`, and before torch is imported.
    """
    folder = platformdirs.user_cache_path("decentra") / "torchinductor"
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(folder))


def _dir_option(arguments: Sequence[str]) -> str | None:
    for previous, argument in pairwise(arguments):
        if previous == "--dir" or argument.startswith("--dir="):
            return argument.removeprefix("--dir=")
    return None
