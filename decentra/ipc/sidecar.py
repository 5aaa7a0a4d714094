"""The process beside the training loop, ``decentra join``: a socket to it, and memory for vectors
that both have mapped. Messages: ``ipc/trainer_proxy.py``.
"""

from __future__ import annotations

import json
import mmap
import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentra.auth.invite import is_invite

LEAVING_S = 100.0  # a peer hands in its version
# ranks wait for the first one, which may stay until others are done; one that dies is noticed at
# once
MAX_WAIT = timedelta(days=365)
# beside loops of this process, by invite and name
processes: dict[tuple[str, str], SidecarProcess] = {}


class SidecarProcess:
    """``memory``: descriptor of the shared memory, which is mapped once the loop begins."""

    def __init__(self, line: socket.socket, memory: int, process: Any = None) -> None:
        self._line, self._memory, self._process, self._received = line, memory, process, b""
        self._is_mapped = self._is_closed = False
        self._poll = select.poll()
        self._poll.register(line, select.POLLIN)

    @classmethod
    def start(
        cls, invite: str, name: str, num_experts: int | None, options: Sequence[str]
    ) -> SidecarProcess:
        """Takes one that waits for a loop. Ends one that had a loop, which ended with an error in a
        notebook.
        """
        if (known := processes.get((invite, name))) is not None:
            if not known._is_mapped:
                return known
            known.close(LEAVING_S)
        line, theirs = socket.socketpair()
        fds = theirs.fileno(), shared_memory()
        # other users of the machine can read the arguments of a process
        secret = invite if is_invite(invite) else ""
        command = [
            sys.executable,
            "-P",
            "-m",
            "decentra.cli.main",
            "join",
            "/dev/stdin" if secret else invite,
        ]
        command += ["--attach", f"{fds[0]},{fds[1]}"]
        # else it is called as its user or machine
        command += ["--name", name] if name != "peer" else []
        command += [] if num_experts is None else ["--num-experts", str(num_experts)]
        env = {**os.environ, "OMP_NUM_THREADS": "1"}
        # a session of its own: Ctrl-C is not for it
        process = subprocess.Popen(
            [*command, *options],
            pass_fds=fds,
            stdin=subprocess.PIPE,
            start_new_session=True,
            env=env,
            text=True,
        )
        assert process.stdin is not None
        with suppress(BrokenPipeError), process.stdin:
            process.stdin.write(secret)
        theirs.close()
        made = processes[invite, name] = cls(line, fds[1], process)
        return made

    def map_memory(self, num_elements: int) -> Tensor:
        """The shared memory, fp32 [num_elements]."""
        self._is_mapped = True
        os.ftruncate(self._memory, 4 * num_elements)
        mapped = mmap.mmap(self._memory, 4 * num_elements)
        os.close(self._memory)
        return torch.frombuffer(mapped, dtype=torch.float32)

    def say(self, **message: object) -> None:
        """Whether it still hears is found out by ``hear``."""
        with suppress(OSError):
            self._line.sendall(json.dumps(message).encode() + b"\n")

    def hear(self, timeout_s: float = 0.0) -> dict[str, Any] | None:
        """The next message; None where none comes in that time. ``{"gone": true}`` once the process
        has ended.
        """
        if self._is_closed:  # by ``start``
            return {"over": "this peer began again in the same process"}
        while b"\n" not in self._received:
            if not self._poll.poll(None if timeout_s == float("inf") else 1000 * timeout_s):
                return None
            data = b""
            with suppress(ConnectionError):
                data = self._line.recv(1 << 16)
            if not data:
                return {"gone": True}
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        message: dict[str, Any] = json.loads(line)
        return message

    def close(self, patience_s: float = 0.0) -> None:
        """It leaves the run at once; ``patience_s``: how long to wait for its end."""
        if not self._is_closed:
            self._is_closed = True
            with suppress(OSError):
                self._line.shutdown(socket.SHUT_RDWR)  # forked data workers also hold it open
            self._line.close()
        if self._process is not None and patience_s:
            try:
                self._process.wait(patience_s)
            except (subprocess.TimeoutExpired, TimeoutError):
                self._process.kill()


class SidecarChannel:
    """Messages to and from the process beside the loop. In a distributed job the first rank has
    that process, and all ranks hear the same.
    """

    def __init__(self, timeout_s: float) -> None:
        """``timeout_s``: longest silence of the run's host while the loop waits."""
        self.timeout_s, self.num_ranks, self.floats_N, self.is_closed = (
            timeout_s,
            1,
            torch.empty(0),
            False,
        )
        self._beside: SidecarProcess | None = None
        self._group: Any = None

    def open(self, start: Callable[[], SidecarProcess], num_elements: int) -> None:
        """Start the process. ``floats_N``: memory for vectors."""
        if (
            self._group is None
            and dist.is_available()
            and dist.is_initialized()
            and dist.get_world_size() > 1
        ):
            self._group, self.num_ranks = (
                dist.new_group(backend="gloo", timeout=MAX_WAIT),
                dist.get_world_size(),
            )
        if self.num_ranks == 1 or dist.get_rank() == 0:
            self._beside = start()
        self.floats_N = (
            torch.empty(num_elements)
            if self._beside is None
            else self._beside.map_memory(num_elements)
        )

    def say(self, **message: object) -> None:
        if self._beside is not None:
            self._beside.say(**message)

    def hear(
        self, wait_s: float, own: dict[str, Any] | None, heard_s: float = float("inf")
    ) -> dict[str, Any] | None:
        """The next message, or the first rank's ``own``; None where none comes in ``wait_s``.
        ``heard_s``: when the last one came, if it has to answer.
        """
        box: list[dict[str, Any] | None] = [None]
        if self._beside is not None:
            box = [own or self._beside.hear(wait_s)]
            if box[0] is None and time.monotonic() > heard_s + self.timeout_s:
                box = [
                    {
                        "over": f"no answer from the run's host for {self.timeout_s:g} s; does 'decentra host' run?"
                    }
                ]
        if self._group is not None:
            dist.broadcast_object_list(box, 0, self._group)
        return box[0]

    def share(self, vector_N: Tensor) -> None:
        """Give all ranks the first one's values."""
        if self._group is not None:
            dist.broadcast(vector_N, 0, self._group)

    def close(self, patience_s: float) -> None:
        if self._beside is not None:
            self._beside.close(patience_s)
        self._beside, self.floats_N, self.is_closed = None, torch.empty(0), True


def shared_memory() -> int:
    """A descriptor of memory that another process can map, once it has a size."""
    if hasattr(os, "memfd_create"):  # not /dev/shm, which containers limit to 64 MB
        return os.memfd_create("decentra")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
