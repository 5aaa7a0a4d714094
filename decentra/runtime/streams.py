"""Output streams that silently drop text when a write fails.

A full disk, a closed pipe or a lost terminal must not terminate a long-running process. The streams
are replaced at the lowest level, so this also covers the messages of other libraries.
"""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress
from typing import Any, TextIO


class _LossyFile(io.FileIO):
    """A file whose writes never fail. Each write is attempted, so output resumes after a fault."""

    def write(self, data: Any) -> int:
        with suppress(OSError):
            # A non-blocking file returns None if it is full.
            return super().write(data) or len(data)
        return len(data)


def tolerate_stderr_failures() -> None:
    """Makes `sys.stderr` drop the messages that cannot be written."""
    sys.stderr = _make_lossy(sys.stderr, descriptor=2)


def tolerate_stdout_failures() -> None:
    """Makes `sys.stdout` lossy too. Only servers call this, because they print no result."""
    sys.stdout = _make_lossy(sys.stdout, descriptor=1)


def _make_lossy(stream: TextIO | Any, descriptor: int) -> TextIO:
    """Returns a line-buffered stream that writes to the same file as `stream`."""
    if stream is None:
        # The descriptor was closed at startup. A socket or a database must not reuse it.
        os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
        return open(descriptor, "w", errors="replace", closefd=False)
    try:
        file = _LossyFile(stream.fileno(), "w", closefd=False)
    except io.UnsupportedOperation:  # An in-memory stream cannot fail.
        return stream
    buffer = io.BufferedWriter(file)
    return io.TextIOWrapper(buffer, stream.encoding, stream.errors, line_buffering=True)
