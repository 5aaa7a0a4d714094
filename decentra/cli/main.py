"""The entry point of the `decentra` command. It maps every error to a message and an exit code.

The commands are imported only after the handler for Ctrl-C is installed.
"""

import atexit
import gc
import multiprocessing
import os
import shlex
import sys
from contextlib import suppress

from decentra.cli import environment
from decentra.errors import (
    ConfigError,
    DataError,
    DecentraError,
    UnclearColumns,
    is_disk_full,
    without_invites,
)
from decentra.runtime import interrupts, job, streams
from decentra.runtime.shared_memory import as_shared_memory_error
from decentra.runtime.triton import hide_unusable_triton

# With Python's default of 700, garbage collection during imports adds half a second to startup.
GC_THRESHOLD = 50_000


def main() -> None:
    """Runs the command in `sys.argv` and exits the process."""
    environment.hide_invites()
    streams.open_closed_streams()
    streams.tolerate_stderr_failures()
    interrupts.listen()
    environment.tolerate_non_utf8_terminal()
    gc.set_threshold(GC_THRESHOLD)
    # Triton reports the objects that `gc.freeze` keeps alive as leaks, after all exit handlers.
    # This handler is registered first, so it runs last.
    atexit.register(streams.discard_stderr)
    try:
        exit_code = run()
    except BaseException:
        if not interrupts.was_received:
            raise
        exit_code = interrupts.EXIT_CODE
    # A library may have suppressed the interrupt, or converted it to another exception.
    if interrupts.was_received or exit_code == interrupts.EXIT_CODE:
        interrupts.end()
    interrupts.restore_default_handlers()
    # Otherwise the garbage collector scans all torch and sympy objects at exit, which takes 1 s.
    gc.freeze()
    sys.exit(exit_code)


def run() -> int:
    """Runs the command in `sys.argv`, prints an error as one line, and returns the exit code."""
    # The p2p daemon is started with fork and exec, and gRPC would warn about the fork.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Otherwise gRPC logs every broken connection, for example after a laptop wakes from sleep.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # Some architectures use operators that Apple's GPUs lack. torch reads this when it is imported.
    os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")
    # Keeps fused multiply-adds in compiled kernels. Triton warns if this is not set.
    os.environ.setdefault("TRITON_DEFAULT_FP_FUSION", "1")
    # hivemind creates locks at import time. With any other start method they are named semaphores,
    # which Python reports as leaked if the process ends with `os._exit` or a signal.
    multiprocessing.set_start_method("fork", force=True)
    job.normalise_environment()
    environment.configure_threads()
    environment.normalise_socks_proxy()
    environment.sanitise_warnings_and_logs()
    hide_unusable_triton()

    from decentra.cli.commands import app
    from decentra.cli.output import print_error

    try:
        if not environment.is_usable_home(os.path.expanduser("~")):
            environment.use_fallback_home(sys.argv)
        environment.keep_compiled_kernels()
        # In this mode, Typer returns the code of a `typer.Exit`.
        result = app(prog_name="decentra", standalone_mode=False)
        streams.flush_stdout()
        return result if isinstance(result, int) else 0
    except Exception as error:
        expected = _as_expected_error(error)
        if expected is None:
            raise
        return print_error(expected, as_json="--json" in sys.argv)
    finally:
        with suppress(OSError):
            streams.flush_stdout()
        environment.sanitise_tracebacks()  # must come last, because Typer installs its own hook


def _as_expected_error(error: Exception) -> DecentraError | OSError | None:
    """Returns the error to show to the user, or None for a bug, which should print a traceback."""
    if isinstance(error, UnclearColumns):
        return DataError(_with_corrected_command(error))
    if isinstance(error, DecentraError):
        return error
    if shared_memory_error := as_shared_memory_error(error):
        return shared_memory_error
    if is_disk_full(error):
        path = getattr(error, "filename", None)
        disk = f"the disk containing {path}" if path else "the disk that this command writes to"
        return DecentraError(f"{disk} is full. Free some space and try again")
    if isinstance(error, OSError):
        return error
    if isinstance(error, ModuleNotFoundError) and str(error.name).split(".")[0] == "hivemind":
        return ConfigError(
            "this command requires hivemind, which is not installed; use Linux, WSL2 or a Mac with "
            "Apple silicon"
        )
    # Detect Click's usage errors by attribute, because some Typer versions vendor Click's classes.
    if hasattr(error, "format_message"):
        return ConfigError(f"{error.format_message().rstrip('.')}; see 'decentra --help'")
    return None


def _with_corrected_command(error: UnclearColumns) -> str:
    """Returns the error message, followed by the user's command with the suggested `--columns`."""
    words = ["decentra", *sys.argv[1:]]
    end_of_options = words.index("--") if "--" in words else len(words)
    words[end_of_options:end_of_options] = ["--columns", error.suggestion]
    command = shlex.join(words)
    # Invites and unprintable characters are masked in errors, which would break the command.
    if without_invites(command) != command or not command.isprintable():
        return f"{error}\nAdd this option to your command, and run it again."
    return f"{error}:\n{command}"


if __name__ == "__main__":
    main()
