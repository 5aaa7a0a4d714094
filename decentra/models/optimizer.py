"""The inner optimizer for training from scratch: AdamW with approximately orthogonalised updates.

As in DiLoCo, the inner optimizer performs each peer's local steps between synchronisations. This
module extends `torch.optim.AdamW` with two optional post-step hooks. `BlockOrthogonalizer` is a
cheaper approximation of Muon, and `raise_head_moments` damps output head updates for unseen tokens.

Shapes: B blocks per batch, R rows per block, N columns per block, V vocabulary, D hidden.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix
from decentra.models.sharing.sharding import local_part

# The next three constants were tuned empirically (tests/bench/LOG.md, "orthogonal inner steps").
PERIOD_STEPS = 4
STEP_LENGTH_FACTOR = 2.5
BLOCK_ROWS = 32
NEWTON_SCHULZ_STEPS = 2
HEAD_MOMENT_FLOOR = 0.1  # weight of the vocabulary-wide mean in `raise_head_moments`
MUON_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
CPU_BATCH_ELEMENTS = 1 << 16  # small enough to fit in the CPU cache
DEVICE_BATCH_ELEMENTS = 1 << 22

# Squares of values below 1e-19 underflow in fp32, so a norm below this threshold may be severely
# underestimated. Newton-Schulz iteration diverges if a matrix is divided by less than its norm.
_MIN_NORM = 1e-12


class _RowBlock(NamedTuple):
    """A block of rows from a weight matrix, with the corresponding AdamW state."""

    num_steps: Tensor
    weights_RN: Tensor
    exp_avg_RN: Tensor
    exp_avg_sq_RN: Tensor


def make_optimizer(
    model: Any, arguments: Mapping[str, Any], *, is_orthogonal: bool
) -> torch.optim.AdamW:
    """Returns an AdamW optimizer (arXiv 1711.05101) for all parameters with `requires_grad`.

    Frozen experts are included, but their optimizer state is allocated only once they receive a
    gradient. Weight decay applies to matrices but not to normalisation weights or biases.
    Gradients are freed after each step.

    Args:
        model: The model to train.
        arguments: The `SFTConfig` values for the learning rate, weight decay, betas and epsilon.
        is_orthogonal: Whether to register `BlockOrthogonalizer` and `raise_head_moments` as step
            hooks.
    """
    trainable = {name: value for name, value in model.named_parameters() if value.requires_grad}
    matrices = {name: value for name, value in trainable.items() if value.ndim >= 2}
    vectors = [value for value in trainable.values() if value.ndim < 2]
    groups = [
        {"params": list(matrices.values()), "weight_decay": arguments["weight_decay"]},
        {"params": vectors, "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(
        groups,
        lr=arguments["learning_rate"],
        betas=(arguments["adam_beta1"], arguments["adam_beta2"]),
        eps=arguments["adam_epsilon"],
        fused=True,
    )
    if is_orthogonal:
        optimizer.register_step_post_hook(BlockOrthogonalizer(list(matrices)))
        head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
        for index, matrix in enumerate(matrices.values()):
            if head is not None and matrix is head.weight:
                optimizer.register_step_post_hook(partial(raise_head_moments, index))
    # Free the gradients before `decentra.Swarm` synchronises in its own step hook, so that
    # synchronisation can reuse their memory.
    optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad())
    return optimizer


def has_overflowed(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the current step is skipped due to gradient overflow. Call from a step hook.

    On overflow, `GradScaler` does not call `step` on non-fused optimizers. It still calls `step`
    on a fused optimizer, which runs the hooks, and sets `found_inf` to make the step a no-op.
    """
    return bool(getattr(optimizer, "found_inf", False))


@torch.no_grad()
def raise_head_moments(index: int, optimizer: torch.optim.Optimizer, *_: object) -> None:
    """AdamW post-step hook that damps updates to the output head rows of unseen tokens.

    These rows have a tiny but consistent gradient, which AdamW normalises to a full-size step. For
    example, if only one peer has German data, all other peers lower the logits of German tokens,
    and their deltas outweigh that peer's. To prevent this, the hook adds a fraction of the mean
    squared gradient over the vocabulary to each row's second moment:

        v_ij <- beta2 v_ij + (1 - beta2) (g_ij^2 + HEAD_MOMENT_FLOOR * mean over i of g_ij^2)

    Coupled Adam (arXiv 2502.08441) uses only the mean. That performs 1.5 % worse when peers have
    identically distributed data.

    Args:
        index: The index of the output head in the first parameter group. An index is used because
            FSDP2 replaces the parameter objects.
        optimizer: The AdamW optimizer, before its gradients are cleared.
    """
    group = optimizer.param_groups[0]
    head_VD = group["params"][index]
    if head_VD.grad is None or has_overflowed(optimizer):
        return
    _, beta2 = group["betas"]
    squares_D = head_VD.grad.square().mean(dim=0)
    optimizer.state[head_VD]["exp_avg_sq"].add_(squares_D, alpha=(1 - beta2) * HEAD_MOMENT_FLOOR)


class BlockOrthogonalizer:
    """AdamW post-step hook that approximately orthogonalises the updates of hidden matrices.

    The hook estimates a matrix's last `PERIOD_STEPS` updates from the Adam moments and replaces
    them with an orthogonalised update scaled by `STEP_LENGTH_FACTOR`. Muon
    (kellerjordan.github.io/posts/muon) orthogonalises whole matrices in every step. This hook
    instead processes matrices round-robin, in blocks of `BLOCK_ROWS` rows, so the cost per
    parameter does not grow with the model width.

    Args:
        names: The parameter names in the optimizer's first group. Names are stored instead of
            parameters because FSDP2 replaces the parameter objects.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._num_steps = 0

    @torch.no_grad()
    def __call__(self, optimizer: torch.optim.Optimizer, *_step_arguments: object) -> None:
        if has_overflowed(optimizer):
            return
        self._num_steps += 1
        blocks_by_shape = defaultdict[torch.Size, list[_RowBlock]](list)
        turn = self._num_steps % PERIOD_STEPS
        matrices = list(zip(self._names, optimizer.param_groups[0]["params"], strict=True))
        for name, matrix in matrices[turn::PERIOD_STEPS]:
            if matrix.grad is not None and is_hidden_matrix(name, matrix.shape):
                for block in _split_into_blocks(matrix, optimizer.state[matrix]):
                    blocks_by_shape[block.weights_RN.shape].append(block)

        for shape, blocks in blocks_by_shape.items():
            is_on_cpu = blocks[0].weights_RN.is_cpu
            batch_elements = CPU_BATCH_ELEMENTS if is_on_cpu else DEVICE_BATCH_ELEMENTS
            batch_size = max(1, batch_elements // shape.numel())
            for first in range(0, len(blocks), batch_size):
                _orthogonalize(blocks[first : first + batch_size], optimizer.param_groups[0])


def _split_into_blocks(matrix: Tensor, state: dict[str, Tensor]) -> list[_RowBlock]:
    """Splits a matrix, or this rank's shard of it, into row blocks with their optimizer state."""
    tensors = [local_part(each) for each in (matrix.data, state["exp_avg"], state["exp_avg_sq"])]
    if not tensors[0].numel():
        return []
    pieces = (torch.split(tensor, BLOCK_ROWS) for tensor in tensors)
    return [_RowBlock(state["step"], *rows) for rows in zip(*pieces, strict=True)]


def _orthogonalize(blocks: list[_RowBlock], group: dict[str, Any]) -> None:
    beta1, beta2 = group["betas"]
    num_steps_B11 = torch.stack([block.num_steps for block in blocks])[:, None, None]
    bias_correction_B11 = (1 - beta2**num_steps_B11).sqrt() / (1 - beta1**num_steps_B11)
    exp_avg_BRN = torch.stack([block.exp_avg_RN for block in blocks])
    exp_avg_sq_BRN = torch.stack([block.exp_avg_sq_RN for block in blocks])
    denominator_BRN = exp_avg_sq_BRN.sqrt_().add_(group["eps"])
    step_BRN = exp_avg_BRN.mul_(bias_correction_B11).div_(denominator_BRN)
    orthogonal_BRN = _newton_schulz(step_BRN).mul_(STEP_LENGTH_FACTOR)
    change_BRN = orthogonal_BRN.sub_(step_BRN)  # undo the updates that AdamW already applied
    for block, change_RN in zip(blocks, change_BRN, strict=True):
        block.weights_RN.sub_(change_RN, alpha=group["lr"] * PERIOD_STEPS)


def _newton_schulz(matrices_BRN: Tensor) -> Tensor:
    """Approximates U V^T for each matrix U S V^T, scaled by the matrix's mean singular value.

    This is the Newton-Schulz iteration of Muon (kellerjordan.github.io/posts/muon):

        G = X X^T,    X <- a X + (b G + c G G) X
    """
    num_rows, num_columns = matrices_BRN.shape[1:]
    if num_rows > num_columns:  # G is smaller for the transpose
        return _newton_schulz(matrices_BRN.mT).transpose(1, 2)

    a, b, c = MUON_COEFFICIENTS
    norms_B11 = matrices_BRN.norm(dim=(1, 2), keepdim=True)
    x_BRN: Tensor = matrices_BRN / norms_B11.clamp_min(_MIN_NORM)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram_BRR = x_BRN @ x_BRN.mT
        polynomial_BRR = torch.baddbmm(gram_BRR, gram_BRR, gram_BRR, beta=b, alpha=c)
        x_BRN = torch.baddbmm(x_BRN, polynomial_BRR, x_BRN, beta=a)

    # For X = U V^T, the projection <X, M> / <X, X> is the mean singular value of M.
    products_B11 = (x_BRN * matrices_BRN).sum((1, 2), keepdim=True)
    squares_B11 = x_BRN.square().sum((1, 2), keepdim=True)
    return x_BRN.mul_(products_B11 / squares_B11.clamp_min(_MIN_NORM**2))
