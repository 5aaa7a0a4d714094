"""The exceptions that decentra raises on purpose, sorted by whose fault they are.

Each exception carries the exit code of the command that it ends.
"""

from __future__ import annotations

import errno
import re
import traceback
from collections.abc import Iterator
from enum import IntEnum

_INVITE_OF_ANY_FORMAT = re.compile(r"decentra[0-9]{1,4}_[A-Za-z0-9_-]{40,}")
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # all except tab and line feed


class ExitCode(IntEnum):
    """The exit codes of all decentra commands."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    REFUSED = 4
    INTEGRITY = 5
    VERSION = 6


class DecentraError(Exception):
    """The base class. A message says what was expected, what came, from whom, and what to do."""

    exit_code: ExitCode = ExitCode.FAILED


# ---------------------------------------------------------------- this machine


class ConfigError(DecentraError):
    """A file, option or key of the local user cannot be used as given."""

    exit_code = ExitCode.USAGE


class InviteError(ConfigError):
    """An invite is malformed, incomplete or of a newer format."""


class DataError(ConfigError):
    """Training text is missing, empty, binary or too short."""


class UnclearColumns(DataError):
    """A table does not say what the model should learn. `suggestion` is a value for --columns."""

    def __init__(self, message: str, suggestion: str) -> None:
        super().__init__(message)
        self.suggestion = suggestion


class PortTaken(ConfigError):
    """Another process already listens on a port."""


class TrainingError(DecentraError):
    """The trainer cannot continue, for example because its loss is no longer finite."""


class OutOfMemory(TrainingError):
    """A plan did not fit its device. `fallback` is the number of the next one, if there is any."""

    def __init__(self, message: str, fallback: int | None) -> None:
        super().__init__(message)
        self.fallback = fallback


# ---------------------------------------------------------------- the other side


class Unreachable(DecentraError):
    """A bootstrap node, the averaging service or a peer did not answer in time."""

    exit_code = ExitCode.UNREACHABLE


class HostBusy(Unreachable):
    """The host cannot serve a request yet, and has said why. That is a sign of life."""


class Refused(DecentraError):
    """The other side answered, and refused the request."""

    exit_code = ExitCode.REFUSED


class RunOver(Refused):
    """The run has ended. Its model can still be pulled."""


class Revoked(Refused):
    """The organiser revoked this peer, or the invite that it joined with."""


class NotAdmitted(Refused):
    """The service does not know this peer.

    The peer never joined, or the host was restored from a copy that lacks its admission.
    """


class DuplicateProcess(Refused):
    """Another process with this identity is in the run.

    If that process was killed, the service forgets it within seconds.
    """


class LogBehind(Refused):
    """The service wants this peer's log, which may have entries that its own lacks."""


class StillStarting(Refused):
    """The service waits for its peers before it begins its term."""


class Superseded(Refused):
    """A later term has begun, so this process of the host must not write any more."""


class Expired(Refused):
    """Credentials or an order are no longer valid."""


# ---------------------------------------------------------------- the data


class IntegrityError(DecentraError):
    """Bytes do not match their digest or signature, or this machine computes different bits."""

    exit_code = ExitCode.INTEGRITY


class LogForked(IntegrityError):
    """The service has signed two different entries with the same term and number."""


class RejectedPayload(IntegrityError):
    """A packet, record or message from another machine failed a check.

    Attributes:
        reason: One of `digest`, `signature`, `signer`, `purpose`, `run`, `expired`, `expiry`,
            `relabelled`, `replayed`, `size`, `shape`, `codec`, `not-finite`, `norm`, `rate` and
            `malformed`.
        detail: What was expected, and what came.
        peer: The sender, if it is known.
    """

    def __init__(self, reason: str, detail: str, *, peer: str = "?") -> None:
        super().__init__(f"payload from {peer} refused ({reason}): {detail}")
        self.reason = reason
        self.detail = detail
        self.peer = peer


class VersionMismatch(DecentraError):
    """The two sides use different versions of the protocol."""

    exit_code = ExitCode.VERSION


class ManifestMismatch(DecentraError):
    """The two sides disagree about the manifest, or about something that it names.

    Args:
        ours: The value on this side.
        theirs: The value on the other side.
        keys: The keys that differ, if they are known.
        what: The thing that differs.
        remedy: A sentence that says what to do.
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
    """Returns an error's message for the user. It is never empty, unlike that of a timeout."""
    if isinstance(error, OSError) and error.filename:
        return f"{error.strerror}: {error.filename}"
    if str(error).strip():
        return str(error)
    if isinstance(error, TimeoutError):
        return "an answer did not come in time"
    return f"an error without a message ({type(error).__name__})"


def without_invites(text: str) -> str:
    """Returns the text with three stars in place of each invite, for logs and error messages."""
    return _INVITE_OF_ANY_FORMAT.sub("***", text)


def without_escapes(text: str) -> str:
    """Returns untrusted text without the characters that a terminal takes for commands."""
    plain = _COLOUR.sub("", text).replace("\r\n", "\n")
    return _CONTROL.sub("?", plain)


def causes_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yields an error, and then the errors that led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def is_disk_full(error: BaseException) -> bool:
    """Returns whether a full disk or quota caused an error, even if a library wrapped it."""
    numbers = (errno.ENOSPC, errno.EDQUOT)
    for cause in causes_of(error):
        if isinstance(cause, OSError) and cause.errno in numbers:
            return True
        # Libraries in Rust, such as safetensors, pass on the text alone.
        if any(f"(os error {number})" in str(cause) for number in numbers):
            return True
    return False


def is_raised_by_decentra(error: BaseException) -> bool:
    """Returns whether the innermost frame of an exception is in decentra, not in a library."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not frames:
        return False
    module = str(frames[-1].f_globals.get("__name__", ""))
    return module.startswith("decentra.")
