"""Decentra processes without their first seconds: each is forked from one that has imported torch
and hivemind already. Linux only.

``fork`` gives a process of its own session with its own command line, whose parent is the caller:
it can be waited for, killed and frozen like any other. What a command does before its imports are
done, such as hearing Ctrl-C early, is tested with processes that start from nothing.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from typing import Any

from decentra.runtime.event_loop import die_with_parent

PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
CLONE_NEWNET = 0x40000000  # linux/sched.h
MAX_REQUEST_BYTES = 1 << 16
TITLE_BYTES = 8192  # room for the command line of a process
START_S = 60.0
LOADED = (
    "cli.commands",
    "ipc.sidecar",
    "gossip.node",
    "host.app",
    "peer.app",
    "monitoring.page",
    "runs.fetch",
    "recipes.pretrain",
)


class Forked:
    """The part of ``subprocess.Popen`` that tests need."""

    def __init__(self, pid: int) -> None:
        self.pid, self.returncode = pid, None
        self.returncode: int | None

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        deadline = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0.0)
            time.sleep(0.02)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def fork(
    args: Sequence[str],
    out: int,
    err: int,
    env: Mapping[str, str],
    limits: Mapping[int, int] = {},
    namespace: str = "",
) -> Forked | None:
    """``decentra ARGS`` in the current directory; ``out`` and ``err`` are file descriptors. None
    where processes cannot be forked: start one from nothing.

    ``namespace``: of the network that it sees, by its name.
    """
    request = json.dumps(
        {
            "args": list(args),
            "env": dict(env),
            "cwd": os.getcwd(),
            "limits": list(limits.items()),
            "namespace": namespace,
            "parent": os.getpid(),
        }
    )
    if (line := _nursery(os.getpid())) is None:
        return None
    socket.send_fds(line, [request.encode()], [out, err])
    return Forked(int(line.recv(64)))


@cache
def _nursery(_pid: int) -> socket.socket | None:
    """The line to this process's nursery, which ends with it."""
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        return None
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    env = {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
        "PYTHONUNBUFFERED": "1",
        "GRPC_ENABLE_FORK_SUPPORT": "0",
    }
    subprocess.Popen(
        [sys.executable, __file__, str(theirs.fileno()), "-" * TITLE_BYTES],
        env=env,
        pass_fds=[theirs.fileno()],
        preexec_fn=die_with_parent,
    )
    theirs.close()
    ours.settimeout(START_S)
    return ours if ours.recv(64) == b"ready" else None


# ---------------------------------------------------------------- in the nursery


def _serve(line: socket.socket) -> None:
    for module in LOADED:
        import_module(f"decentra.{module}")
    import_module("transformers.models.qwen3_moe.modeling_qwen3_moe")  # the default model
    if len(os.listdir("/proc/self/task")) > 1:
        return None  # a library started threads, which would not be in the fork
    gc.freeze()  # the collector would touch, and so copy, every page
    line.send(b"ready")
    while True:
        data, fds, *_ = socket.recv_fds(line, MAX_REQUEST_BYTES, 2)
        if not data:
            return None
        # it ends at once, so that the caller becomes the parent of what it leaves
        if not (between := os.fork()):
            if os.fork():
                os._exit(0)
            request = json.loads(data)
            while os.getppid() != request["parent"]:
                time.sleep(0.001)
            line.send(str(os.getpid()).encode())
            line.close()
            return _become(request, fds)
        os.waitpid(between, 0)
        for fd in fds:
            os.close(fd)


def _become(request: dict[str, Any], fds: Sequence[int]) -> None:
    """Run the command; how it ends is how this process ends."""
    os.setsid()
    die_with_parent()
    for fd, target in zip((os.open(os.devnull, os.O_RDONLY), *fds), (0, 1, 2), strict=True):
        os.dup2(fd, target)
        os.close(fd)
    for kind, most in request["limits"]:
        resource.setrlimit(kind, (most, most))
    if request["namespace"]:
        with open(f"/run/netns/{request['namespace']}") as namespace:
            assert not ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET), "no such network"
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = ["decentra", *request["args"]]
    _set_title([sys.executable, "-m", "decentra.cli.main", *request["args"]])
    from decentra.cli.main import main

    main()


def _set_title(args: Sequence[str]) -> None:
    """Write the command line where the kernel reads it: over the nursery's own."""
    fields = open("/proc/self/stat").read().rpartition(")")[2].split()  # noqa: SIM115
    start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end, proc(5)
    title = b"\0".join(arg.encode() for arg in args)[: end - start - 1]
    ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
