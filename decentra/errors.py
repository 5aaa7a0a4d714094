"""The exceptions that decentra raises, grouped by cause, and helpers for reporting errors.

Each exception class defines the exit code of a command that fails with that exception.
"""

import errno
import re
import traceback
from collections.abc import Iterator
from enum import IntEnum

_INVITE_OF_ANY_FORMAT = re.compile(r"decentra[0-9]{1,4}_[A-Za-z0-9_-]{40,}")
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # Excludes tab and line feed.


class ExitCode(IntEnum):
    """The exit codes of all decentra commands."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    REFUSED = 4
    INTEGRITY = 5
    VERSION = 6
    STOPPED = 7
    NO_RESULT = 8
    NO_MEMORY = 9
    PREEMPTED = 10


class DecentraError(Exception):
    """Base class for all decentra errors.

    A message should state what was expected, what was received and from where, and what to do.
    """

    exit_code: ExitCode = ExitCode.FAILED


# ---------------------------------------------------------------- local errors


class ConfigError(DecentraError):
    """A file, option or configuration key supplied by the local user is invalid."""

    exit_code = ExitCode.USAGE


class InviteError(ConfigError):
    """An invite is malformed, is incomplete or uses a newer format."""


class DataError(ConfigError):
    """The training data is missing, empty, binary or too short."""


class UnclearColumns(DataError):
    """The roles of a table's columns are ambiguous. `suggestion` is a proposed --columns value."""

    def __init__(self, message: str, suggestion: str) -> None:
        super().__init__(message)
        self.suggestion = suggestion


class NotEnoughMemory(ConfigError):
    """Too little memory is free at the moment, so a later attempt may succeed."""

    exit_code = ExitCode.NO_MEMORY


class PortTaken(ConfigError):
    """A port is already in use by another process."""


class TrainingError(DecentraError):
    """The trainer cannot continue, for example because its loss is no longer finite."""


class PlanFailed(TrainingError):
    """The device plan does not work on this machine, and the process needs another one.

    Attributes:
        remedy: How to plan next, as a word of `job.FALLBACK_VARIABLE`, or None if nothing helps.
    """

    def __init__(self, message: str, remedy: str | None) -> None:
        super().__init__(message)
        self.remedy = remedy


class OutOfMemory(PlanFailed):
    """The device ran out of memory with the chosen memory plan.

    Attributes:
        fallback: The index of the next plan to try, or None if there are no more plans.
    """

    def __init__(self, message: str, fallback: int | None) -> None:
        super().__init__(message, None if fallback is None else str(fallback))
        self.fallback = fallback


# ---------------------------------------------------------------- remote errors


class Unreachable(DecentraError):
    """A request to a bootstrap node, the averaging service or a peer timed out."""

    exit_code = ExitCode.UNREACHABLE


class HostBusy(Unreachable):
    """The host is running but cannot serve the request yet. The message contains the reason."""


class Refused(DecentraError):
    """The remote side received the request and rejected it."""

    exit_code = ExitCode.REFUSED


class RunOver(Refused):
    """The run has ended. Its model can still be pulled."""


class Revoked(Refused):
    """The organiser revoked this peer, or the invite that it joined with."""


class NotAdmitted(Refused):
    """The averaging service has no record of this peer.

    Either the peer never joined, or the host was restored from a backup made before the peer
    joined.
    """


class DuplicateProcess(Refused):
    """Another process with the same peer identity is connected to the run.

    If that process was killed, its connection expires within seconds.
    """


class LogBehind(Refused):
    """The averaging service is missing log entries that this peer has, and requests them."""


class StillStarting(Refused):
    """The averaging service is waiting for peers to connect before it starts its term."""


class Superseded(Refused):
    """A newer term has started, so this host process must stop writing to the log."""


class Expired(Refused):
    """Credentials or a signed organiser command have expired."""


# ---------------------------------------------------------------- outcomes of a run


class StoppedEarly(DecentraError):
    """The organiser stopped the run before it had used its budget."""

    exit_code = ExitCode.STOPPED


class NoResult(DecentraError):
    """The run has ended with a model that is untrained, has diverged or has not improved."""

    exit_code = ExitCode.NO_RESULT


# ---------------------------------------------------------------- integrity and version errors


class IntegrityError(DecentraError):
    """Data does not match its digest or signature, or a local result is not bit-identical."""

    exit_code = ExitCode.INTEGRITY


class LogForked(IntegrityError):
    """The averaging service signed two different log entries with the same term and number."""


class RejectedPayload(IntegrityError):
    """A delta, update, record or message from another machine failed validation.

    Attributes:
        reason: One of `digest`, `size`, `shape`, `codec`, `not-finite`, `norm` and `malformed`.
        detail: A description of what was expected and what was received.
        peer: The sender, or "?" if the sender is unknown.
    """

    def __init__(self, reason: str, detail: str, *, peer: str = "?") -> None:
        super().__init__(f"payload from {peer} refused ({reason}): {detail}")
        self.reason = reason
        self.detail = detail
        self.peer = peer


UPGRADE_HINT = "run 'pip install' with the organiser's decentra-*.whl, or with a newer one"


class VersionMismatch(DecentraError):
    """The two sides use different versions of the protocol."""

    exit_code = ExitCode.VERSION


class ManifestMismatch(DecentraError):
    """Two machines disagree on the manifest, or on something that the manifest specifies.

    Args:
        ours: The local value.
        theirs: The remote value.
        keys: The keys that differ, if known.
        what: The name of the item that differs.
        remedy: A sentence that explains how to fix the mismatch.
    """

    exit_code = ExitCode.VERSION

    def __init__(
        self,
        ours: str,
        theirs: str,
        keys: tuple[str, ...] = (),
        what: str = "manifest",
        remedy: str = "",
    ) -> None:
        message = f"{what} differs: ours is {ours}, theirs is {theirs}"
        if keys:
            message += f"; these keys differ: {', '.join(keys)}"
        super().__init__(f"{message}. {remedy}" if remedy else message)


def describe_error(error: BaseException | str) -> str:
    """Returns a non-empty user-facing message, even for errors without one, such as timeouts."""
    if isinstance(error, OSError) and error.filename:
        return f"{error.strerror}: {error.filename}"
    if str(error).strip():
        return str(error)
    if isinstance(error, TimeoutError):
        return "timed out while waiting for a response"
    return f"unknown error ({type(error).__name__})"


def without_invites(text: str) -> str:
    """Redacts invites in `text` by replacing each with "***", for logs and error messages."""
    return _INVITE_OF_ANY_FORMAT.sub("***", text)


def without_escapes(text: str) -> str:
    """Removes ANSI colour codes from untrusted text and replaces control characters with "?"."""
    stripped = _COLOUR.sub("", text).replace("\r\n", "\n")
    return _CONTROL.sub("?", stripped)


def iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields `error`, followed by its chain of `__cause__` or `__context__` exceptions."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def is_disk_full(error: BaseException) -> bool:
    """Returns whether `error` or one of its causes reports a full disk or an exceeded quota."""
    numbers = (errno.ENOSPC, errno.EDQUOT)
    for cause in iter_causes(error):
        if isinstance(cause, OSError) and cause.errno in numbers:
            return True
        # Rust libraries, such as safetensors, report the errno only in the message text.
        if any(f"(os error {number})" in str(cause) for number in numbers):
            return True
    return False


def is_raised_by_decentra(error: BaseException) -> bool:
    """Returns whether the innermost traceback frame is in decentra rather than in a library."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames:
        return False
    module = str(frames[-1].f_globals.get("__name__", ""))
    return module.startswith("decentra.")
