"""The inner optimizer of runs from scratch: torch's AdamW, with nearly orthogonal steps.

Shapes: B blocks that are processed together, R rows of a block, N its columns, V vocabulary,
D hidden.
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

# These three were chosen in trials: tests/bench/LOG.md, "orthogonal inner steps".
PERIOD_STEPS = 4
STEP_LENGTH_FACTOR = 2.5
BLOCK_ROWS = 32
NEWTON_SCHULZ_STEPS = 2
HEAD_MOMENT_FLOOR = 0.1  # tests/bench/LOG.md, "a language at each peer"
MUON_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
CPU_BATCH_ELEMENTS = 1 << 16  # few enough to stay in the cache
DEVICE_BATCH_ELEMENTS = 1 << 22

# Squares of values below 1e-19 underflow in fp32, so a computed norm below this may be far too
# small. The iteration diverges if a matrix is divided by less than its norm.
_MIN_NORM = 1e-12


class _RowBlock(NamedTuple):
    """Some rows of a matrix, with their state in AdamW."""

    num_steps: Tensor
    weights_RN: Tensor
    exp_avg_RN: Tensor
    exp_avg_sq_RN: Tensor


def make_optimizer(
    model: Any, arguments: Mapping[str, Any], *, is_orthogonal: bool
) -> torch.optim.AdamW:
    """Returns AdamW (arXiv 1711.05101) for all parameters that have `requires_grad`.

    That includes frozen experts, which get state only once they have a gradient. Matrices decay;
    norms and biases do not. Each step frees the gradients.

    Args:
        model: The model to train.
        arguments: Of `SFTConfig`: the rate, the decay, and those of Adam.
        is_orthogonal: Add `BlockOrthogonalizer` and `raise_head_moments` to each step.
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
    # This hook runs before the swarm's, whose exchange reuses the memory of the gradients.
    optimizer.register_step_post_hook(lambda *_: optimizer.zero_grad())
    return optimizer


def has_overflowed(optimizer: torch.optim.Optimizer) -> bool:
    """Returns, inside a step hook, whether this step is skipped because its gradients overflowed.

    A `GradScaler` does not call other optimizers then. It does call a fused one, and with that its
    hooks, and tells it through this attribute to change nothing.
    """
    return bool(getattr(optimizer, "found_inf", False))


@torch.no_grad()
def raise_head_moments(index: int, optimizer: torch.optim.Optimizer, *_: object) -> None:
    """A hook after the step of AdamW that slows down the output head's rows of unseen tokens.

    Such a row has a tiny but steady gradient, which AdamW scales up to a full step. So all peers
    that lack a language push its tokens down, and outvote the peer that has it. Here each row's
    second moment also gets a part of the mean over the vocabulary:

        v_ij <- beta2 v_ij + (1 - beta2) (g_ij^2 + HEAD_MOMENT_FLOOR * mean over i of g_ij^2)

    Coupled Adam (arXiv 2502.08441) takes only that mean, which costs peers with equal data 1.5 %.

    Args:
        index: The head's place in the optimizer's first group. FSDP2 replaces the matrix itself.
        optimizer: AdamW, whose gradients are still there.
    """
    group = optimizer.param_groups[0]
    head_VD = group["params"][index]
    if head_VD.grad is None or has_overflowed(optimizer):
        return
    _, beta2 = group["betas"]
    squares_D = head_VD.grad.square().mean(dim=0)
    optimizer.state[head_VD]["exp_avg_sq"].add_(squares_D, alpha=(1 - beta2) * HEAD_MOMENT_FLOOR)


class BlockOrthogonalizer:
    """A hook after the step of AdamW that makes the steps of hidden matrices nearly orthogonal.

    It replaces a matrix's last `PERIOD_STEPS` steps, as the moments estimate them, by an orthogonal
    step that is `STEP_LENGTH_FACTOR` times as long. Muon (kellerjordan.github.io/posts/muon)
    orthogonalises whole matrices in every step. Here matrices take turns, in blocks of
    `BLOCK_ROWS`, so the cost of a parameter does not grow with the width of the model.

    Args:
        names: Those of the optimizer's first group. FSDP2 replaces the matrices themselves.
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
    """Each rank takes its own rows of a sharded matrix."""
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
    change_BRN = orthogonal_BRN.sub_(step_BRN)  # AdamW has already made its own steps
    for block, change_RN in zip(blocks, change_BRN, strict=True):
        block.weights_RN.sub_(change_RN, alpha=group["lr"] * PERIOD_STEPS)


def _newton_schulz(matrices_BRN: Tensor) -> Tensor:
    """Returns about U V^T for each matrix U S V^T, times its mean singular value.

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
