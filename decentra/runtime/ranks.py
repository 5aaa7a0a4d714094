"""Communication between the ranks of a distributed job that acts as a single peer.

Only rank 0 has a sidecar, so the ranks use these collectives to send it their weights and to
receive updates. All communication uses gloo and CPU memory, so it never waits for a device or
interferes with the training collectives. Nothing is pickled.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from decentra.errors import TrainingError

# torch requires a timeout, but a rank may take arbitrarily long to download, load or wait for other
# peers. If a rank dies, the launcher terminates the others.
RANK_TIMEOUT = timedelta(days=365)


@dataclass(frozen=True)
class Ranks:
    """One process's view of its distributed job. The defaults describe a single process.

    Every method is a collective call: all ranks must make it, in the same order. A method raises
    `TrainingError` if another rank has exited.
    """

    rank: int = 0
    num_ranks: int = 1
    group: dist.ProcessGroup | None = None

    @classmethod
    def connect(cls) -> Ranks:
        """Returns the ranks of torch's default process group, or one rank if there is none."""
        if not dist.is_available() or not dist.is_initialized() or dist.get_world_size() == 1:
            return cls()
        with _map_lost_rank_errors():
            group = dist.new_group(backend="gloo", timeout=RANK_TIMEOUT)
        assert isinstance(group, dist.ProcessGroup), "every rank is a member"
        return cls(dist.get_rank(), dist.get_world_size(), group)

    def disconnect(self) -> None:
        """Destroys this object's process group, without waiting for the other ranks.

        The caller must then release this object. gloo's threads run until the last reference is
        gone, and may abort a process that exits earlier.
        """
        if self.group is not None and dist.is_initialized():
            dist.destroy_process_group(self.group)

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0, which communicates with the other peers through its sidecar."""
        return self.rank == 0

    def broadcast(self, values: Tensor) -> None:
        """Overwrites a CPU tensor in place with the values from rank 0."""
        if self.group is not None:
            with _map_lost_rank_errors():
                dist.broadcast(values, 0, self.group)

    def broadcast_bytes(self, data: bytes) -> bytes:
        """Returns rank 0's bytes."""
        if self.group is None:
            return data
        length = torch.tensor([len(data)])
        self.broadcast(length)
        if not length:
            return b""
        buffer = bytearray(data) if self.is_first else bytearray(int(length))
        self.broadcast(torch.frombuffer(buffer, dtype=torch.uint8))
        return bytes(buffer)

    def is_true_on_any(self, flag: bool) -> bool:
        """Returns whether `flag` is true on at least one rank."""
        (is_false_on_all,) = self.minimum([not flag])
        return not is_false_on_all

    def minimum(self, values: Sequence[int]) -> list[int]:
        """Returns the element-wise minimum of `values` across all ranks."""
        return self._all_reduce(values, dist.ReduceOp.MIN)

    def total(self, values: Sequence[int]) -> list[int]:
        """Returns the element-wise sum of `values` across all ranks."""
        return self._all_reduce(values, dist.ReduceOp.SUM)

    def _all_reduce(self, values: Sequence[int], operation: dist.ReduceOp.RedOpType) -> list[int]:
        if self.group is None:
            return list(values)
        results = torch.tensor(values, dtype=torch.int64)
        with _map_lost_rank_errors():
            dist.all_reduce(results, operation, self.group)
        return results.tolist()

    def maximum(self, values: Sequence[int]) -> list[int]:
        """Returns the element-wise maximum of `values` across all ranks."""
        return [-value for value in self.minimum([-value for value in values])]

    def wait_for_all(self) -> None:
        """Blocks until all ranks have called it.

        Unlike the training collectives, which time out after minutes, it can wait indefinitely.
        """
        self.minimum([0])

    @contextmanager
    def first_rank_first(self) -> Iterator[None]:
        """Runs a block on rank 0 first, so that the other ranks can reuse its downloads.

        A node with a separate disk has to download the files again, so all ranks also wait for each
        other at the end of the block.
        """
        if not self.is_first:
            self.wait_for_all()
        yield
        if self.is_first:
            self.wait_for_all()
        self.wait_for_all()

    def assemble(self, parts_N: Tensor) -> None:
        """Gathers all ranks' parts into rank 0's vector, and leaves the other vectors undefined.

        Args:
            parts_N: This rank's copy of the vector, fp32 [N] on the CPU. Each rank fills in its own
                elements and leaves the others zero.
        """
        if self.group is not None:
            bits_N = parts_N.view(torch.int32)  # an integer sum preserves the exact bits
            with _map_lost_rank_errors():
                dist.reduce(bits_N, 0, group=self.group)


@contextmanager
def _map_lost_rank_errors() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise lost_rank_error(error) from error


def is_failed_collective(error: RuntimeError) -> bool:
    """Returns whether an error is a failed collective. gloo errors are matched by message."""
    return isinstance(error, dist.DistError) or "gloo" in str(error).lower()


def lost_rank_error(cause: RuntimeError) -> TrainingError:
    """Returns the error for a collective call that has failed."""
    reason = str(cause).partition("\n")[0][:300]
    return TrainingError(
        "another rank of this peer has exited or is unreachable, so the peer leaves the run; use "
        f"--max-restarts to restart it automatically ({reason})"
    )
