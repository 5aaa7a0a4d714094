"""Connects a process started by torchrun to the other ranks of its job.

A job is a group of training processes (ranks) that acts as a single peer. torchrun's environment
variables describe the job. torch is imported lazily, because CLI commands read these variables
before they fork their networking process.
"""

import os
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

lazy import torch
lazy import torch.distributed as dist
lazy from torch.distributed import PrefixStore, rendezvous  # type: ignore[attr-defined]

from decentra.errors import ConfigError, DecentraError
from decentra.runtime import activity
lazy from decentra.runtime.ranks import RANK_TIMEOUT, Ranks, lost_rank_error

# The private directory of a job started by `decentra join`. The ranks rendezvous through a file in
# this directory instead of a TCP port.
FOLDER_VARIABLE = "DECENTRA_JOB_FOLDER"
# Ranks pass messages ("notes") to their launcher as files in that directory. After a device plan
# has failed, this note contains the next value of `FALLBACK_VARIABLE`.
FALLBACK_NOTE = "fallback"
FALLBACK_VARIABLE = "DECENTRA_FALLBACK"  # tells a restarted process what to avoid; see `Fallback`
UNCOMPILED = "uncompiled"
FP32 = "fp32"
PREEMPTED_NOTE = "preempted"  # SIGTERM has ended the peer before its work was done
MEETING_POLL_S = 0.05
DISCONNECT_TIMEOUT_S = 10.0
# Each of these makes a process a rank for `accelerate.PartialState` or for this module.
_RANK_VARIABLES = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "PMI_SIZE",
    "OMPI_COMM_WORLD_SIZE",
    "MV2_COMM_WORLD_SIZE",
)


def is_rank() -> bool:
    """Returns whether torchrun, or a launcher with the same variables, started this process.

    Job scripts often export some of these variables. Unless they say where to meet the other
    ranks, they describe no job.
    """
    if not all(os.environ.get(name, "").isdecimal() for name in ("RANK", "WORLD_SIZE")):
        return False
    has_rendezvous = bool(os.environ.get("MASTER_ADDR") and os.environ.get("MASTER_PORT"))
    return is_under_torchrun() or (has_rendezvous and int(os.environ["WORLD_SIZE"]) > 1)


def is_under_torchrun() -> bool:
    """Returns whether torchrun or the launcher of `decentra join` started this process."""
    return "TORCHELASTIC_RUN_ID" in os.environ


def normalise_environment(*, is_alone: bool = False) -> None:
    """Changes the environment so that accelerate and transformers agree with `is_rank`.

    accelerate would take a task of srun or mpirun for a rank, and wait for the other tasks.

    Args:
        is_alone: Whether to train without other ranks even if the variables describe a job.
    """
    if is_rank() and not is_alone:
        os.environ.setdefault("LOCAL_RANK", "0")  # otherwise accelerate ignores the other ranks
        return
    for name in _RANK_VARIABLES:
        os.environ.pop(name, None)


def rank() -> int:
    """Returns the global rank of this process."""
    return int(os.environ["RANK"]) if is_rank() else 0


def num_ranks() -> int:
    """Returns the total number of processes across all nodes (the world size)."""
    return int(os.environ["WORLD_SIZE"]) if is_rank() else 1


def local_rank() -> int:
    """Returns the rank of this process within its node."""
    return int(os.environ.get("LOCAL_RANK", "0"))


def num_local_ranks() -> int:
    """Returns the number of processes on this node."""
    return int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


class Fallback(NamedTuple):
    """What earlier processes have learnt from failed device plans.

    Attributes:
        number: The `DevicePlan.fallback` of the last plan that ran out of memory.
        is_uncompiled: Whether `torch.compile` has failed.
        is_fp32: Whether the model overflows in fp16.
    """

    number: int | None = None
    is_uncompiled: bool = False
    is_fp32: bool = False


def fallback() -> Fallback:
    """Parses `FALLBACK_VARIABLE`, which lists the remedies so far, such as "uncompiled,2".

    Raises:
        ConfigError: The variable has an unknown word.
    """
    words = _remedies()
    numbers = [word for word in words if word not in (UNCOMPILED, FP32)]
    for number in numbers:
        if not number.isdecimal() or int(number) == 0:
            raise ConfigError(
                f"{FALLBACK_VARIABLE}: expected a positive integer, {UNCOMPILED} or {FP32}, "
                f"got {number[:40]!r}"
            )
    return Fallback(max(map(int, numbers), default=None), UNCOMPILED in words, FP32 in words)


def add_remedy(remedy: str) -> str:
    """Returns the value of `FALLBACK_VARIABLE` for the next process.

    An earlier number is dropped, because it belongs to the plans from before the remedy.
    """
    return ",".join([*(word for word in _remedies() if not word.isdecimal()), remedy])


def _remedies() -> list[str]:
    return os.environ.get(FALLBACK_VARIABLE, "").replace(",", " ").split()


def write_note(name: str, text: str) -> bool:
    """Writes a note for the `decentra join` launcher. Returns False if there is no launcher."""
    folder = os.environ.get(FOLDER_VARIABLE)
    if folder is None:
        return False
    draft = Path(folder, f"{name}.{rank()}")  # a rank may be killed while it writes
    draft.write_text(text)
    draft.replace(Path(folder, name))
    return True


def read_note(folder: str, name: str) -> str | None:
    """Returns the note with this name from a job's directory, or None if no rank wrote it."""
    path = Path(folder, name)
    return path.read_text() if path.exists() else None


@activity.step("waiting for the other ranks")
def connect(device: str = "auto") -> Ranks:
    """Initialises torch's default process group if necessary, and waits for all ranks.

    Args:
        device: The value of `--device`. With "cpu", no accelerator backend is initialised.

    Raises:
        TrainingError: Another rank has exited.
    """
    if num_ranks() == 1 or dist.is_initialized():
        return Ranks.connect()
    backend = "gloo"
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if device != "cpu" and accelerator is not None:
        default_backend = dist.get_default_backend_for_device(accelerator)
        backend = f"cpu:gloo,{accelerator.type}:{default_backend}"
    try:
        store = _open_store()
        dist.init_process_group(
            backend, store=store, rank=rank(), world_size=num_ranks(), timeout=RANK_TIMEOUT
        )
    except RuntimeError as error:
        raise lost_rank_error(error) from error
    return Ranks.connect()


def disconnect(timeout_s: float = DISCONNECT_TIMEOUT_S) -> None:
    """Destroys the process groups, whose threads could otherwise abort the process at exit.

    NCCL may block here until the other ranks also disconnect. After an error, however, those ranks
    are stuck in a training collective until this process exits, so the wait has a timeout.
    """
    if not is_rank() or not dist.is_initialized():
        return
    ending = threading.Thread(target=dist.destroy_process_group, daemon=True)
    ending.start()
    ending.join(timeout_s)


def _open_store() -> Any:
    """Returns an empty view of the rendezvous store.

    torchrun reuses its store when it restarts a job, so the store may contain the addresses of dead
    ranks. Rank 0 therefore chooses a new key prefix, and every other rank requests the prefix under
    a unique random key.
    """
    folder = os.environ.get(FOLDER_VARIABLE)
    url = "env://" if folder is None else f"file://{folder}/store"
    store, _, _ = next(rendezvous(url, rank(), num_ranks(), timeout=RANK_TIMEOUT))
    store.set_timeout(RANK_TIMEOUT)
    name = uuid.uuid4().hex
    if rank() == 0:
        _broadcast_prefix(store, name)
        return PrefixStore(name, store)

    store.set(f"decentra/asks/{rank()}", name)
    prefix = store.get(f"decentra/prefix/{name}").decode()
    store.set(f"{prefix}/came/{rank()}", name)
    return PrefixStore(prefix, store)


def _broadcast_prefix(store: Any, prefix: str) -> None:
    for other in range(1, num_ranks()):
        while not store.check([f"{prefix}/came/{other}"]):
            if store.check([f"decentra/asks/{other}"]):
                name = store.get(f"decentra/asks/{other}").decode()
                store.set(f"decentra/prefix/{name}", prefix)
            time.sleep(MEETING_POLL_S)


@contextmanager
def silenced() -> Iterator[None]:
    """Discards Python's output within a block, because rank 0 prints the same lines.

    The message of a `DecentraError` raised in the block is prefixed with this process's rank.
    """
    streams = (sys.stdout, sys.stderr)
    devnull = open(os.devnull, "w")  # noqa: SIM115  (log handlers keep it)
    sys.stdout = sys.stderr = devnull
    activity.mute()
    try:
        yield
    except DecentraError as error:
        error.args = (f"rank {rank()}: {error}",)
        raise
    finally:
        sys.stdout, sys.stderr = streams
