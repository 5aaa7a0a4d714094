"""Runs one asyncio main under uvloop: Ctrl-C asks it to stop, a second one ends the process at
once.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import gc
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import uvloop
from filelock import FileLock, Timeout

from decentra.errors import ConfigError, DecentraError
from decentra.runtime import interrupts
from decentra.runtime.system import Events

T = TypeVar("T")
LEAVING_S = 1.0  # an end that takes longer is explained


class StopRequest:
    """Set by the first Ctrl-C or SIGTERM, or by ``set``."""

    def __init__(self) -> None:
        self.event, self.reason = asyncio.Event(), ""
        self._leave: Callable[[str], object] = lambda _why: None

    def on_stop(self, leave: Callable[[str], object]) -> None:
        """Call ``leave`` with the reason, in the event loop, instead of what was to be called
        before.
        """
        self._leave = leave
        if self.event.is_set():
            leave(self.reason)

    def set(self, reason: str) -> None:
        """The first reason counts."""
        if not self.event.is_set():
            self.reason = reason
            self.event.set()
            self._leave(reason)


def run_main(main: Callable[[StopRequest], Awaitable[T]]) -> T:
    """Run ``main``, which leaves by itself when it is asked to stop, to its end."""

    async def whole() -> T:
        stop, loop = StopRequest(), asyncio.get_running_loop()

        def interrupted(word: str) -> None:
            if stop.event.is_set():
                # the second time is at once; the p2p daemon ends by itself
                os._exit(interrupts.EXIT_CODE)
            stop.set(word)
            loop.call_later(
                LEAVING_S,
                partial(
                    print, "still leaving; Ctrl-C ends it at once", file=sys.stderr, flush=True
                ),
            )

        for number, word in interrupts.heard().items():
            loop.add_signal_handler(number, interrupted, word)
        return await main(stop)

    try:
        return run_once(whole)
    finally:
        interrupts.listen()


def run_once(job: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run ``job`` to its end; Ctrl-C interrupts it. Errors inside a TaskGroup come out as the first
    DecentraError among them.
    """
    gc.freeze()  # what was imported stays; to look through it again and again takes long
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().set_exception_handler(_report)
            return runner.run(job())
    except BaseExceptionGroup as group:
        raise _first_of_ours(group) from None


def die_with_parent() -> None:
    """Run in a child, also between fork and exec: the kernel sends SIGTERM when the parent ends,
    however it ends. Linux alone can.
    """
    if sys.platform == "linux":
        pr_set_pdeathsig = 1  # linux/prctl.h
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, int(signal.SIGTERM))


def _report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """The loop's last resort. hivemind's DHT drops waiting ``Event.wait()`` tasks when a store is
    cancelled; that is no news to a user.
    """
    task = context.get("task")
    if isinstance(task, asyncio.Task) and "destroyed but it is pending" in str(
        context.get("message")
    ):
        code = getattr(task.get_coro(), "cr_code", None)
        if code is not None and code.co_qualname == "Event.wait":
            return
    loop.default_exception_handler(context)


def _first_of_ours(group: BaseExceptionGroup[BaseException]) -> BaseException:
    ours = group.subgroup((DecentraError, OSError))
    error: BaseException = ours if ours is not None else group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def run_beside(stack: AsyncExitStack, job: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Runs a job until the stack is closed. The caller has to look at the task's result."""
    task = asyncio.create_task(job)
    stack.push_async_callback(lambda: asyncio.gather(task, return_exceptions=True))
    stack.callback(task.cancel)
    return task


def run_chore(
    stack: AsyncExitStack, job: Coroutine[Any, Any, None], events: Events
) -> asyncio.Task[None]:
    """Runs a job that the process can go on without. If it fails, `events` gets the reason."""

    async def run_and_report() -> None:
        try:
            await job
        except Exception as error:  # task boundary
            reason = f"{type(error).__name__}: {error}; it does not run again in this process"
            name = getattr(job, "__name__", "a chore").strip("_")
            events.emit("operation-failed", what=name, reason=reason)

    stack.callback(job.close)  # if the task is cancelled before it has begun
    return run_beside(stack, run_and_report())


@contextmanager
def locked_dir(
    path: Path, taken: str = "another process works here; give this one another --dir"
) -> Iterator[None]:
    """Hold a state directory for this process alone. Raises ConfigError; ``taken``: what that
    means.
    """
    lock = FileLock(path / "lock")
    try:
        path.mkdir(parents=True, exist_ok=True)
        lock.acquire(blocking=False)
    except Timeout:
        raise ConfigError(
            f"{taken} (state directory {path} is in use by another process)"
        ) from None
    except OSError as error:
        # some network disks have no locks; the service refuses a second peer
        if error.errno in (errno.ENOLCK, errno.EOPNOTSUPP):
            yield
            return
        raise ConfigError(
            f"state directory {path}: {error.strerror}; choose another with --dir"
        ) from None
    try:
        yield
    finally:
        lock.release()
