"""Utilities for accessing this rank's shard of an FSDP2 DTensor.

Only `gather_corner` performs collective communication.
"""

import sys
from dataclasses import dataclass
from math import ceil
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
lazy from torch.distributed.tensor import Shard

Box = tuple[slice, ...]  # one slice per leading dimension of a tensor


def is_sharded(tensor: Tensor) -> bool:
    """Returns whether `tensor` is a DTensor, avoiding the slow import of the DTensor class."""
    return hasattr(tensor, "device_mesh")


def local_part(tensor: Tensor) -> Tensor:
    """Returns a view of this rank's shard of a DTensor, or the tensor itself if not sharded."""
    sharded: Any = tensor
    return sharded.detach().to_local() if is_sharded(tensor) else tensor


def reshard(model: nn.Module) -> None:
    """Reshards all FSDP2 modules in a model.

    After a forward pass with no backward pass, FSDP2 leaves the parameters unsharded. Writes to the
    unsharded copies would be lost, and writes to the shards would not be visible to the model.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return
    for module in model.modules():
        if isinstance(module, fsdp.FSDPModule):
            module.reshard()


def describe_unsupported(tensor: Any) -> str:
    """Returns why a DTensor's layout is unsupported, or "" for FSDP2 or hybrid sharding."""
    splits = [placement for placement in tensor.placements if not placement.is_replicate()]
    if len(splits) > 1 or any(type(placement) is not Shard for placement in splits):
        return f"has the DTensor placements {tensor.placements}"
    if tensor.device_mesh.size() != dist.get_world_size():
        return f"is on only {tensor.device_mesh.size()} of {dist.get_world_size()} ranks"
    return ""


@dataclass(frozen=True)
class Overlap:
    """The possibly empty intersection of a DTensor region (a `Box`) with this rank's shard.

    Attributes:
        in_box: The intersection as slices relative to the start of the region.
        in_shard: The intersection as slices relative to the start of the shard.
    """

    in_box: Box
    in_shard: Box


def find_overlap(tensor: Any, box: Box) -> Overlap:
    """Returns the intersection of `tensor[box]` with this rank's shard."""
    in_box = []
    in_shard = []
    for dim, shard_size in enumerate(local_part(tensor).shape):
        requested = box[dim] if dim < len(box) else slice(None)
        box_start, box_end, _ = requested.indices(tensor.shape[dim])
        shard_start = _shard_start(tensor, dim)
        start = max(box_start, shard_start)
        end = max(start, min(box_end, shard_start + shard_size))
        in_box.append(slice(start - box_start, end - box_start))
        in_shard.append(slice(start - shard_start, end - shard_start))
    return Overlap(tuple(in_box), tuple(in_shard))


def _shard_start(tensor: Any, dim: int) -> int:
    """Returns the offset of this rank's shard along `dim`, following `torch.chunk` semantics."""
    mesh = tensor.device_mesh
    for mesh_dim, placement in enumerate(tensor.placements):
        if placement.is_shard(dim):
            shard_size: int = ceil(tensor.shape[dim] / mesh.size(mesh_dim))
            index: int = mesh.get_coordinate()[mesh_dim]
            return index * shard_size
    return 0


def copy_full_tensor(values: Tensor, tensor: Tensor) -> None:
    """Copies the full tensor `values` into `tensor`, or into this rank's shard of a DTensor."""
    if not is_sharded(tensor):
        tensor.copy_(values)
        return
    overlap = find_overlap(tensor, ())
    local_part(tensor)[overlap.in_shard].copy_(values[overlap.in_box])


def is_first_replica(tensor: Any) -> bool:
    """Returns whether this rank holds the first replica of its DTensor shard."""
    placements = zip(tensor.placements, tensor.device_mesh.get_coordinate(), strict=True)
    return all(index == 0 for placement, index in placements if placement.is_replicate())


def gather_corner(tensor: Tensor, size: int) -> Tensor:
    """Returns the first `size` entries in each dimension. This is a collective for DTensors."""
    box = (slice(size),) * tensor.ndim
    if not is_sharded(tensor):
        return tensor[box]
    shard = local_part(tensor)
    shape = [min(size, length) for length in tensor.shape]
    corner = torch.zeros(shape, dtype=torch.float32, device=shard.device)
    if is_first_replica(tensor):
        overlap = find_overlap(tensor, box)
        corner[overlap.in_box] = shard[overlap.in_shard]
    dist.all_reduce(corner)
    return corner
