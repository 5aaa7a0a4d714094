"""Muon's update of hidden matrices, batched over matrices of the same shape.

The arithmetic is that of `torch.optim.Muon` with `nesterov=True` and
`adjust_lr_fn="match_rms_adamw"` (arXiv 2502.16982). That class launches about 25 kernels per
matrix, which is too slow for a model with hundreds of expert matrices.

Shapes: B matrices per batch, O outputs (rows), I inputs (columns), M = min(O, I).
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from functools import cache
from typing import Any, cast

import torch
from torch import Tensor
lazy from torch.distributed.tensor import DTensor, Shard

from decentra.models.sharing.sharding import is_sharded, local_part
from decentra.runtime import devices

MUON_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
NEWTON_SCHULZ_STEPS = 5
MIN_NORM = 1e-7
UPDATE_RMS = 0.2  # the typical RMS of AdamW's update, so that both can share a learning rate
CPU_BATCH_ELEMENTS = 1 << 18  # small enough to fit in the CPU cache
DEVICE_BATCH_ELEMENTS = 1 << 23  # large enough to hide the kernel launches


def muon_step(
    matrices: Sequence[Tensor],
    gradients: Sequence[Tensor],
    momenta: Sequence[Tensor],
    *,
    lr: float,
    momentum: float,
    weight_decay: float,
    update_scale: float = 1.0,
    num_fused: int = 1,
) -> None:
    """Updates the matrices and their momenta in place, and overwrites the gradients.

    With FSDP2, this is a collective call, and all ranks must pass the same matrices.

    Args:
        matrices: The weights, each [O, I].
        gradients: Their gradients.
        momenta: The moving averages of their gradients.
        lr: The learning rate, on the scale of AdamW's.
        momentum: The decay of the moving averages.
        weight_decay: The decoupled weight decay.
        update_scale: Multiplies the orthogonal update, but not the weight decay.
        num_fused: The number of projections whose rows each matrix concatenates. They are
            orthogonalised separately.
    """
    weights, directions, averages = (
        list(map(local_part, tensors)) for tensors in (matrices, gradients, momenta)
    )
    torch._foreach_lerp_(averages, directions, 1 - momentum)
    torch._foreach_lerp_(directions, averages, momentum)  # Nesterov
    torch._foreach_mul_(weights, 1 - lr * weight_decay)
    for batch in _batches(matrices):
        first = matrices[batch[0]]
        updates_BOI = torch.stack([directions[index] for index in batch])
        if is_sharded(first):
            updates_BOI = _orthogonalize_shards(updates_BOI, first, num_fused)
        else:
            _orthogonalize_fused(updates_BOI, num_fused)
        width = max(first.shape[0] // num_fused, first.shape[1])
        step_size = lr * update_scale * UPDATE_RMS * math.sqrt(width)
        updated = [weights[index] for index in batch]
        torch._foreach_add_(updated, updates_BOI.unbind(), alpha=-step_size)


def orthogonalize(matrices_BOI: Tensor) -> Tensor:
    """Overwrites each matrix U S V^T with an approximation of U V^T, and returns the batch.

    This is the Newton-Schulz iteration of Muon (kellerjordan.github.io/posts/muon):

        G = X X^T,    X <- a X + (b G + c G G) X
    """
    a, b, c = MUON_COEFFICIENTS
    is_wide = matrices_BOI.shape[1] <= matrices_BOI.shape[2]  # otherwise, X^T X is smaller
    norms_B11 = torch.linalg.vector_norm(matrices_BOI, dim=(1, 2), keepdim=True)
    dtype = iteration_dtype(matrices_BOI.device)
    x_BOI = matrices_BOI.div_(norms_B11.clamp_min_(MIN_NORM)).to(dtype)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram_BMM = torch.bmm(x_BOI, x_BOI.mT) if is_wide else torch.bmm(x_BOI.mT, x_BOI)
        polynomial_BMM = torch.baddbmm(gram_BMM, gram_BMM, gram_BMM, beta=b, alpha=c)
        factors = (polynomial_BMM, x_BOI) if is_wide else (x_BOI, polynomial_BMM)
        x_BOI = torch.baddbmm(x_BOI, *factors, beta=a)
    return matrices_BOI.copy_(x_BOI)


def count_flops(num_rows: int, num_columns: int) -> int:
    """Returns the FLOPs of `orthogonalize` for one matrix."""
    min_dim, max_dim = sorted((num_rows, num_columns))
    return NEWTON_SCHULZ_STEPS * 2 * min_dim**2 * (2 * max_dim + min_dim)


@cache
def iteration_dtype(device: torch.device) -> torch.dtype:
    """Returns the dtype in which the Newton-Schulz iteration is fastest on a device.

    torch uses bf16, which GPUs before Ampere and most CPUs emulate slowly. Every GPU has fp16. Its
    range suffices, because the singular values of a normalised matrix stay below 1.3.
    """
    if device.type != "cpu":
        return torch.float16
    return torch.bfloat16 if devices.cpu_has_bf16() else torch.float32


def _orthogonalize_fused(matrices_BOI: Tensor, num_fused: int) -> Tensor:
    num_matrices, num_rows, num_columns = matrices_BOI.shape
    orthogonalize(matrices_BOI.view(num_matrices * num_fused, num_rows // num_fused, num_columns))
    return matrices_BOI


def _orthogonalize_shards(shards_BOI: Tensor, reference: Any, num_fused: int) -> Tensor:
    """Returns this rank's shards of the orthogonalised matrices, sharded like `reference`.

    The iteration needs whole matrices. The ranks exchange their shards so that each receives a
    part of the batch, and then exchange the results. No matrix is computed twice.
    """
    full_meta = torch.empty(len(shards_BOI), *reference.shape, device="meta")
    matrix_placements = [
        Shard(placement.dim + 1) if placement.is_shard() else placement
        for placement in reference.placements
    ]
    batch_placements = [
        Shard(0) if placement.is_shard() else placement for placement in reference.placements
    ]

    def exchange(local_BOI: Tensor, source: list[Any], target: list[Any]) -> Tensor:
        batch = DTensor.from_local(
            local_BOI,
            reference.device_mesh,
            source,
            shape=full_meta.shape,
            stride=full_meta.stride(),
        )
        return batch.redistribute(placements=target).to_local().contiguous()

    local_BOI = exchange(shards_BOI, matrix_placements, batch_placements)
    return exchange(_orthogonalize_fused(local_BOI, num_fused), batch_placements, matrix_placements)


def _batches(matrices: Sequence[Tensor]) -> Iterator[list[int]]:
    """Yields the indices of matrices that can be stacked, in batches of bounded size per rank."""
    indices_by_kind = defaultdict[Hashable, list[int]](list)
    for index, matrix in enumerate(matrices):
        placements = getattr(matrix, "placements", None)
        indices_by_kind[matrix.shape, matrix.device, placements].append(index)
    for indices in indices_by_kind.values():
        first = matrices[indices[0]]
        max_elements = CPU_BATCH_ELEMENTS if first.is_cpu else DEVICE_BATCH_ELEMENTS
        num_ranks = cast(Any, first).device_mesh.size() if is_sharded(first) else 1
        batch_size = num_ranks * max(1, max_elements // first.numel())
        for start in range(0, len(indices), batch_size):
            yield indices[start : start + batch_size]
