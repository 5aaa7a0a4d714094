"""Files, processes, threads and memory, and what Linux and macOS do differently with them."""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import random
import resource
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

NUM_OPEN_FILES = 1 << 15  # every connection and every stream between peers is a socket


def sync(file: int) -> None:
    """Make what was written to this descriptor survive a power cut; on macOS fsync leaves it in the
    disk's own memory.
    """
    if sys.platform == "darwin":
        with suppress(OSError):  # network disks do not know it
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
            return
    os.fsync(file)


def sync_dir(path: Path) -> None:
    """Names of files in this folder survive a power cut from now on."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(fd)
    finally:
        os.close(fd)


def raise_file_limit() -> int:
    """Raises this process's limit of open files towards `NUM_OPEN_FILES`, and returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = NUM_OPEN_FILES if hard == resource.RLIM_INFINITY else min(NUM_OPEN_FILES, hard)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError):
        return soft
    return wanted


def shell(*words: object) -> str:
    """A command for people to copy, with quotes where a shell needs them."""
    return shlex.join(map(str, words))


def backoff(first_s: float, max_s: float, jitter: random.Random | None = None) -> Iterator[float]:
    """Yields the seconds to wait before each next attempt, doubling from `first_s` to `max_s`.

    Args:
        first_s: The first pause.
        max_s: The longest pause.
        jitter: Shortens each pause by up to half, so that peers do not all retry at one moment.
    """
    pause_s = first_s
    while True:
        yield pause_s if jitter is None else pause_s * jitter.uniform(0.5, 1.0)
        pause_s = min(max_s, 2 * pause_s)


class Events(Protocol):
    """Where events go for people: logs and progress."""

    def emit(self, event: str, **fields: Any) -> None: ...


LARGE_BLOCK_BYTES = 16 << 20
# getting freed pages back cost about 6 % of a merge's CPU time
TRIM_EVERY_S, LARGE_TRIM_EVERY_S = 60.0, 5.0


class Worker:
    """One thread for blocking work: encoding, decoding, hashing, writing. Never in the event loop,
    and never twice at once.
    """

    def __init__(self, name: str = "tensors", *, is_large: bool = False) -> None:
        set_allocator()
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)
        self._trimmed_at, self._trim_every_s = (
            time.monotonic(),
            LARGE_TRIM_EVERY_S if is_large else TRIM_EVERY_S,
        )

    async def __call__(self, job: Callable[..., Any], *args: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._pool, self._run, job, *args)

    def _run(self, job: Callable[..., Any], *args: Any) -> Any:
        try:
            return job(*args)
        finally:
            if time.monotonic() > self._trimmed_at + self._trim_every_s:
                give_back_memory()
                self._trimmed_at = time.monotonic()

    def close(self) -> None:
        self._pool.shutdown(wait=True, cancel_futures=True)


def set_allocator() -> None:
    """Ask glibc for one arena that all threads share, and for large blocks outside of it; elsewhere
    does nothing.

    With an arena for each thread, none of which ever shrinks, a peer of 44 M parameters grew to 7
    GB.
    """
    if (mallopt := _glibc("mallopt")) is None:
        return
    m_trim_threshold, m_mmap_threshold, m_arena_max = -1, -3, -8  # glibc's malloc.h
    mallopt(m_arena_max, 1)
    mallopt(m_mmap_threshold, LARGE_BLOCK_BYTES)
    mallopt(m_trim_threshold, 128 << 20)


def give_back_memory() -> None:
    """Free pages between blocks that are in use go back to the system; glibc by itself gives back
    only those at the arena's end.
    """
    if (malloc_trim := _glibc("malloc_trim")) is not None:
        malloc_trim(0)


def _glibc(name: str) -> Callable[..., int] | None:
    return getattr(ctypes.CDLL(None), name, None) if sys.platform == "linux" else None
