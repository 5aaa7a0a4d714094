"""Small services of the operating system, and what Linux and macOS do differently in them."""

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
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol, TypeVar

from decentra.runtime.cgroups import cpu_quota

PRIVATE_DIR_MODE = 0o700
T = TypeVar("T")
Result = TypeVar("Result")

NUM_OPEN_FILES = 1 << 15  # every connection and every stream between peers is a socket

# Smaller blocks are reused. A usual fragment's vector has 16 MiB, and new pages for it cost more
# than the arithmetic on it. This is the most that all versions of glibc accept.
MMAP_THRESHOLD_BYTES = 32 << 20
TRIM_THRESHOLD_BYTES = 128 << 20
# Trimming after every job cost about 6 % of a round's CPU time, for getting the pages back.
TRIM_INTERVAL_S = 60.0
LARGE_MODEL_TRIM_INTERVAL_S = 5.0

# From glibc's malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8


class EventSink(Protocol):
    """Receives the events that a process reports to people, as logs or progress."""

    def emit(self, event: str, **fields: Any) -> None:
        """Reports one event."""


class DiscardedEvents:
    """The `EventSink` of a temporary part, whose failures reach the user as errors of calls."""

    def emit(self, event: str, **fields: Any) -> None:
        """Does nothing."""


def sync_file(file: int) -> None:
    """Makes what was written to this descriptor survive a power cut."""
    if sys.platform == "darwin":  # there, fsync leaves the data in the disk's cache
        with suppress(OSError):  # network disks do not support it
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
            return
    os.fsync(file)


def sync_dir(path: Path) -> None:
    """Makes the names of the files in this folder survive a power cut."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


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


def shell_command(*words: object) -> str:
    """Returns a command line for people to copy, with quotes where a shell needs them."""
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


class Worker:
    """Runs blocking jobs, such as encoding, hashing and writing, one at a time in its own thread.

    Args:
        name: The name of the thread.
        is_large: The jobs work on a large model, so freed memory is given back more often.
    """

    def __init__(self, name: str = "tensors", *, is_large: bool = False) -> None:
        _tune_allocator()
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)
        self._trim_interval_s = LARGE_MODEL_TRIM_INTERVAL_S if is_large else TRIM_INTERVAL_S
        self._trimmed_at = time.monotonic()

    async def __call__(self, job: Callable[..., Any], *args: Any) -> Any:
        """Returns `job(*args)`, which runs after all earlier jobs."""
        return await asyncio.get_running_loop().run_in_executor(self._pool, self._run, job, *args)

    def close(self) -> None:
        """Waits for the running job, and cancels the others."""
        self._pool.shutdown(wait=True, cancel_futures=True)

    def _run(self, job: Callable[..., Any], *args: Any) -> Any:
        try:
            return job(*args)
        finally:
            if time.monotonic() > self._trimmed_at + self._trim_interval_s:
                trim_memory()
                self._trimmed_at = time.monotonic()


def map_in_threads(
    job: Callable[[T], Result], items: Sequence[T], num_threads: int
) -> list[Result]:
    """Returns `job` of each item, with `num_threads` at once. None outlasts this call."""
    if min(num_threads, len(items)) <= 1:
        return [job(item) for item in items]
    with ThreadPoolExecutor(num_threads, thread_name_prefix="fragments") as pool:
        return list(pool.map(job, items))


def count_cores() -> int:
    """Returns the number of cores that this process may use, within its container's CPU quota."""
    num_visible = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return min(num_visible, cpu_quota() or num_visible)


def trim_memory() -> None:
    """Returns all free pages to the system. By itself, glibc returns only the end of its heap."""
    malloc_trim = _glibc_function("malloc_trim")
    if malloc_trim is not None:
        malloc_trim(0)


def _tune_allocator() -> None:
    """Asks glibc for one arena that all threads share, and for large blocks outside of it.

    With an arena for each thread, none of which shrinks, a peer of 44 M parameters grew to 7 GB.
    """
    mallopt = _glibc_function("mallopt")
    if mallopt is None:
        return
    mallopt(_M_ARENA_MAX, 1)
    mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
    mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def _glibc_function(name: str) -> Callable[..., int] | None:
    if sys.platform != "linux":
        return None
    return getattr(ctypes.CDLL(None), name, None)


def create_private_dir(path: Path) -> None:
    """Creates a directory and its missing parents with mode 700. Existing ones keep their mode.

    Raises:
        OSError: It cannot be created.
    """
    missing_parents = [parent for parent in path.parents if not parent.exists()]
    for directory in (*reversed(missing_parents), path):
        directory.mkdir(mode=PRIVATE_DIR_MODE, exist_ok=True)


def count_oom_kills() -> int:
    """Returns how many processes Linux has killed for lack of memory; 0 on other systems."""
    try:
        lines = Path("/proc/vmstat").read_text().splitlines()
    except OSError:
        return 0
    counters = dict(map(str.split, lines))
    return int(counters.get("oom_kill", 0))
