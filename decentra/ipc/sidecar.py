"""Starts and manages the sidecar, the process that handles a trainer's networking.

In a custom training loop, `decentra.Swarm` spawns `decentra join --attach` as its sidecar. The
built-in training script (`decentra join`) forks its sidecar instead, so that both processes share
one copy of the torch library in memory. On macOS, where forking is unsafe, it spawns one too. In
all cases, the sidecar inherits two file descriptors: a socket and the shared memory.
"""

import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn

import torch
from torch import Tensor

from decentra.config.peer import PeerConfig, SidecarOptions
from decentra.errors import DecentraError, ExitCode, TrainingError, describe_error
from decentra.ipc.installation import CODE_CHECKSUM
from decentra.ipc.messages import (
    FilesFetched,
    SidecarEnded,
    SidecarGone,
    SidecarMessage,
    TrainerMessage,
    decode_sidecar_message,
    encode_line,
    send_to_trainer,
)
from decentra.ipc.shared_memory import allocate_memory, create_memory
from decentra.protocol.auth.invite import is_invite
from decentra.runtime.shared_memory import as_shared_memory_error
from decentra.runtime.system import count_oom_kills

DEFAULT_NAME = "peer"  # A placeholder for the name of the user or the machine.
ABORT_TIMEOUT_S = 5.0  # How long a sidecar may take to exit after its trainer has failed.
EXIT_POLL_S = 0.02
RECEIVE_BYTES = 1 << 16
KILLED_NOTICE = (
    "decentra: this peer was probably killed because the system ran out of memory. Close other "
    "programs, or join again with shorter sequences (--sft max_length=N)"
)

SidecarMain = Callable[[Sequence[int]], object]

# The latest sidecar that this process has started for each (invite, peer name) pair.
_sidecars: dict[tuple[str, str], SidecarProcess] = {}


class _ForkedProcess:
    """The part of `subprocess.Popen` that `SidecarProcess` needs."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._has_exited = False

    def wait(self, timeout_s: float | None) -> None:
        started_at = time.monotonic()
        while not self._has_exited:
            pid, _ = os.waitpid(self._pid, os.WNOHANG)
            if pid:
                self._has_exited = True
            elif timeout_s is not None and time.monotonic() > started_at + timeout_s:
                raise subprocess.TimeoutExpired("the sidecar", timeout_s)
            else:
                time.sleep(EXIT_POLL_S)

    def kill(self) -> None:
        if not self._has_exited:
            os.kill(self._pid, signal.SIGKILL)


class SidecarProcess:
    """The trainer's handle to one sidecar.

    Args:
        connection: The trainer's end of the socket.
        memory_fd: The file descriptor of the shared memory, which is empty until `map_memory` is
            called.
        process: The process that `close` waits for, if there is one.

    Attributes:
        is_used: Whether a training loop has claimed this sidecar. A sidecar serves only one loop.
    """

    def __init__(
        self,
        connection: socket.socket,
        memory_fd: int,
        process: subprocess.Popen[str] | _ForkedProcess | None = None,
    ) -> None:
        self.is_used = False
        self._is_mapped = False
        self._connection = connection
        self._memory_fd = memory_fd
        self._process = process
        self._is_closed = False
        self._lines: deque[bytes] = deque()
        self._partial_line = bytearray()
        self._poll = select.poll()
        self._poll.register(connection, select.POLLIN)

    def map_memory(self, num_elements: int) -> Tensor:
        """Returns the shared memory, fp32 [num_elements]."""
        self._is_mapped = True
        return allocate_memory(self._memory_fd, num_elements)

    def send(self, message: TrainerMessage) -> None:
        """Sends a message. If the sidecar has exited, the next `receive` reports that."""
        with suppress(OSError):
            self._connection.sendall(encode_line(message))

    def receive(self, timeout_s: float | None = 0.0) -> SidecarMessage | SidecarGone | None:
        """Returns the next message, or None after `timeout_s`. A timeout of None waits forever."""
        if self._is_closed:  # `launch_sidecar` closed it on behalf of another `Swarm`.
            return SidecarEnded("this peer was restarted in the same process")
        timeout_ms = None if timeout_s is None else 1000 * timeout_s
        while not self._lines:
            if not self._poll.poll(timeout_ms):
                return None
            try:
                data = self._connection.recv(RECEIVE_BYTES)
            except ConnectionError:
                return SidecarGone()
            if not data:
                return SidecarGone()
            self._split_lines(data)
        return decode_sidecar_message(self._lines.popleft())

    def _split_lines(self, data: bytes) -> None:
        *line_ends, rest = data.split(b"\n")
        for line_end in line_ends:
            self._lines.append(bytes(self._partial_line) + line_end)
            self._partial_line.clear()
        self._partial_line += rest

    def wait_for_files(self) -> FilesFetched:
        """Waits until the sidecar of `join` has fetched the run's files, and returns its message.

        Raises:
            DecentraError: The sidecar exited before it fetched the files.
        """
        message = self.receive(timeout_s=None)
        if isinstance(message, SidecarEnded):
            raise message.as_error()
        if not isinstance(message, FilesFetched):
            raise DecentraError(
                "the sidecar (networking) process exited; see its output for the reason"
            )
        return message

    def close(self, timeout_s: float | None = 0.0) -> None:
        """Closes the socket, which makes the sidecar leave the run.

        Args:
            timeout_s: How long to wait for the process to exit before killing it. With 0, the
                process is neither awaited nor killed. With None, it may take as long as it needs to
                save its state.
        """
        if not self._is_closed:
            self._is_closed = True
            with suppress(OSError):
                # Closing is not enough: forked data workers also hold the socket open.
                self._connection.shutdown(socket.SHUT_RDWR)
            self._connection.close()
            if not self._is_mapped:
                os.close(self._memory_fd)
        if self._process is None or timeout_s == 0:
            return
        try:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout_s)
        finally:
            self._process.kill()  # No-op if it has exited. This also runs after Ctrl-C.


def launch_sidecar(
    invite: str, name: str, num_experts: int | None, options: SidecarOptions
) -> SidecarProcess:
    """Returns the unused sidecar that `join` has started if there is one, or spawns a new one.

    If an earlier training loop left a sidecar for the same peer running, that sidecar is shut down
    first. This happens when a notebook cell is rerun after an error.

    Args:
        invite: The invite, or the path of a file that contains it.
        name: The peer's name.
        num_experts: How many experts the peer trains; None for the run's default.
        options: The sidecar's remaining settings.
    """
    existing = _sidecars.get((invite, name))
    if existing is not None:
        if not existing.is_used:
            return existing
        existing.close(timeout_s=None)

    sidecar = _spawn(invite, _as_arguments(name, num_experts, options))
    _sidecars[invite, name] = sidecar
    return sidecar


def _as_arguments(name: str, num_experts: int | None, options: SidecarOptions) -> list[str]:
    values = {
        "--name": None if name == DEFAULT_NAME else name,
        "--num-experts": num_experts,
        "--dir": options.dir,
        "--experts": None if options.experts is None else ",".join(map(str, options.experts)),
        "--up": options.up,
        "--wait": options.wait_s,
    }
    flags = {
        "--outbound-only": not options.listen,
        "--through-host": options.through_host,
        "--verbose": options.verbose,
        "--log-json": options.log_json,
    }
    return [
        *(f"{option}={value}" for option, value in values.items() if value is not None),
        *(flag for flag, is_set in flags.items() if is_set),
        *(f"--listen={address}" for address in options.listen),
        *(f"--announce={address}" for address in options.announce),
    ]


def _spawn(invite: str, arguments: Sequence[str]) -> SidecarProcess:
    trainer_end, sidecar_end = socket.socketpair()
    memory_fd = create_memory()
    # Other users of the machine can read a process's arguments, so an invite goes through a pipe.
    is_secret = is_invite(invite)
    command = [sys.executable, "-P", "-m", "decentra.cli.main", "join"]
    command.append("/dev/stdin" if is_secret else invite)
    command += ["--attach", f"{sidecar_end.fileno()},{memory_fd},{CODE_CHECKSUM}", *arguments]
    process = subprocess.Popen(
        command,
        pass_fds=(sidecar_end.fileno(), memory_fd),
        stdin=subprocess.PIPE,
        start_new_session=True,  # Only the trainer should receive the terminal's Ctrl-C.
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        text=True,
    )
    assert process.stdin is not None
    with suppress(BrokenPipeError), process.stdin:
        process.stdin.write(invite if is_secret else "")
    sidecar_end.close()
    return SidecarProcess(trainer_end, memory_fd, process)


def can_fork() -> bool:
    """Returns whether a forked child may use the system's network libraries.

    On macOS, such a child aborts if its parent has ever had a second thread.
    """
    return sys.platform != "darwin"


def spawn_recipe_sidecar(
    invite: str, encoded_invite: str, config: PeerConfig, options: SidecarOptions
) -> SidecarProcess:
    """Spawns the sidecar of `decentra join`, which the next `Swarm` of this peer will use.

    Args:
        invite: The invite, exactly as it will be passed to `Swarm`.
        encoded_invite: The invite's text. `invite` may be a pipe that has already been read.
        config: The peer's settings.
        options: The sidecar's remaining settings.
    """
    name = config.name or DEFAULT_NAME
    arguments = _as_arguments(name, config.num_experts, options)
    arguments += ["--for-recipe", *(f"--data={path}" for path in config.data)]
    sidecar = _spawn(encoded_invite, arguments)
    _sidecars[invite, name] = sidecar
    return sidecar


def fork_sidecar(invite: str, name: str, main: SidecarMain) -> SidecarProcess:
    """Forks a sidecar, which the next `Swarm` with this invite and name will use.

    Call it before this process starts threads or uses CUDA.

    Args:
        invite: The invite, exactly as it will be passed to `Swarm`.
        name: The peer's name, exactly as it will be passed to `Swarm`.
        main: Runs in the child, with the descriptors of the socket and of the shared memory.
    """
    trainer_end, sidecar_end = socket.socketpair()
    memory_fd = create_memory()
    pid = os.fork()
    if pid == 0:
        trainer_end.close()
        _run_child(main, (sidecar_end.detach(), memory_fd))
    sidecar_end.close()
    sidecar = SidecarProcess(trainer_end, memory_fd, _ForkedProcess(pid))
    _sidecars[invite, name] = sidecar
    return sidecar


def _run_child(main: SidecarMain, descriptors: Sequence[int]) -> NoReturn:
    """Runs `main` and exits. The child must never return into its parent's code."""
    exit_code = int(ExitCode.FAILED)
    trainer_pid = os.getppid()
    num_oom_kills = count_oom_kills()
    try:
        os.setsid()  # Only the trainer should receive the terminal's Ctrl-C.
        torch.set_num_threads(1)
        main(descriptors)
        exit_code = int(ExitCode.OK)
    except SystemExit as request:
        exit_code = int(request.code or 0)
    except DecentraError as error:
        # Exit silently. The trainer has already ended and prints its own error.
        exit_code = int(error.exit_code)
    except BaseException:
        traceback.print_exc()
    finally:
        if os.getppid() != trainer_pid and count_oom_kills() > num_oom_kills:
            with suppress(OSError):
                print(KILLED_NOTICE, file=sys.stderr, flush=True)
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(exit_code)


@contextmanager
def forward_errors(socket_fd: int) -> Iterator[None]:
    """Forwards a sidecar error to the trainer, which raises it, and then exits the sidecar.

    This is needed because notebook users do not see the sidecar's output. If the trainer has
    already exited, the error is raised in the sidecar instead.
    """
    duplicate_fd = os.dup(socket_fd)  # `TrainerProxy` closes the original
    try:
        yield
    except (DecentraError, OSError) as error:
        exit_code = error.exit_code if isinstance(error, DecentraError) else ExitCode.FAILED
        is_training_error = isinstance(error, TrainingError)
        reason = describe_error(as_shared_memory_error(error) or error)
        ended = SidecarEnded(reason, exit_code, is_training_error=is_training_error)
        try:
            send_to_trainer(duplicate_fd, ended)
        except OSError:
            raise error from None
        raise SystemExit(int(exit_code)) from None
    finally:
        os.close(duplicate_fd)
