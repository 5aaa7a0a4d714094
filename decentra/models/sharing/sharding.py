"""Finds the part of a sharded tensor that this rank has. FSDP2 makes such tensors, DTensors.

Only `gather_corner` communicates.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from math import ceil
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

Box = tuple[slice, ...]  # a range in each of a tensor's first dimensions


def is_sharded(tensor: Tensor) -> bool:
    """Returns whether this is a DTensor, without the slow import of that class."""
    return hasattr(tensor, "device_mesh")


def local_part(tensor: Tensor) -> Tensor:
    """Returns this rank's values of a tensor as a view: its shard, or else all of it."""
    sharded: Any = tensor
    return sharded.detach().to_local() if is_sharded(tensor) else tensor


def reshard(model: nn.Module) -> None:
    """Puts the shards back into a model of FSDP2.

    After a forward pass without a backward pass, FSDP2 leaves gathered copies in their place.
    What is written to those is lost, and what is written to the shards would go unnoticed.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return
    for module in model.modules():
        if isinstance(module, fsdp.FSDPModule):
            module.reshard()


def describe_unsupported(tensor: Any) -> str:
    """Returns why a DTensor cannot be shared, or "" for one of FSDP2, with or without replicas."""
    from torch.distributed.tensor import Shard

    splits = [placement for placement in tensor.placements if not placement.is_replicate()]
    if len(splits) > 1 or any(type(placement) is not Shard for placement in splits):
        return f"has the placements {tensor.placements}, of which only one may be a Shard"
    if tensor.device_mesh.size() != dist.get_world_size():
        return f"lies on {tensor.device_mesh.size()} of the job's {dist.get_world_size()} ranks"
    return ""


@dataclass(frozen=True)
class Overlap:
    """Where a box of a DTensor meets this rank's shard. It may be empty.

    Attributes:
        in_box: The common elements, counted from the start of the box.
        in_shard: The same elements, counted from the start of the shard.
    """

    in_box: Box
    in_shard: Box


def find_overlap(tensor: Any, box: Box) -> Overlap:
    """Returns the elements of `tensor[box]` that this rank has."""
    in_box = []
    in_shard = []
    for dim, shard_size in enumerate(local_part(tensor).shape):
        wanted = box[dim] if dim < len(box) else slice(None)
        box_start, box_end, _ = wanted.indices(tensor.shape[dim])
        shard_start = _shard_start(tensor, dim)
        start = max(box_start, shard_start)
        end = max(start, min(box_end, shard_start + shard_size))
        in_box.append(slice(start - box_start, end - box_start))
        in_shard.append(slice(start - shard_start, end - shard_start))
    return Overlap(tuple(in_box), tuple(in_shard))


def _shard_start(tensor: Any, dim: int) -> int:
    """Shards are cut as by `torch.chunk`, so the last ones may be shorter or empty."""
    mesh = tensor.device_mesh
    for mesh_dim, placement in enumerate(tensor.placements):
        if placement.is_shard(dim):
            shard_size: int = ceil(tensor.shape[dim] / mesh.size(mesh_dim))
            index: int = mesh.get_coordinate()[mesh_dim]
            return index * shard_size
    return 0


def copy_whole(values: Tensor, tensor: Tensor) -> None:
    """Copies the values of a whole tensor into this rank's part of it."""
    if not is_sharded(tensor):
        tensor.copy_(values)
        return
    overlap = find_overlap(tensor, ())
    local_part(tensor)[overlap.in_shard].copy_(values[overlap.in_box])


def is_first_replica(tensor: Any) -> bool:
    """Returns whether this rank is the first of those that have the same shard of a DTensor."""
    places = zip(tensor.placements, tensor.device_mesh.get_coordinate(), strict=True)
    return all(index == 0 for placement, index in places if placement.is_replicate())


def gather_corner(tensor: Tensor, size: int) -> Tensor:
    """Returns the first `size` entries in each dimension. For a DTensor, all ranks must call it."""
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
