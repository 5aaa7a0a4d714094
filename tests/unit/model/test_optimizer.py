"""AdamW, and hidden matrices that get as far in rare directions as in common ones."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from decentra.config import TrainSpec
from decentra.model.optimizer import EVERY, AdamW

PLAIN = TrainSpec(weight_decay=0.0)


def moved(rows: int, columns: int, *, is_hidden: bool, num_steps: int = 10 * EVERY) -> Tensor:
    """The sum of steps along one gradient with a strong direction and weaker ones, and noise."""
    draw = torch.Generator().manual_seed(0)
    u, _, v = torch.linalg.svd(torch.randn(rows, columns, generator=draw), full_matrices=False)
    gradient = u * torch.logspace(0, -1, len(v)) @ v
    matrix = nn.Parameter(torch.zeros(rows, columns))
    optimizer = AdamW([matrix], PLAIN, [matrix] if is_hidden else [])
    for _ in range(num_steps):
        matrix.grad = gradient + 0.3 * torch.randn(rows, columns, generator=draw)
        optimizer.step(1e-3)
    assert (matrix * gradient).sum() < 0, "downhill"
    return matrix.detach()


def test_a_hidden_matrix_goes_further_in_all_directions_alike() -> None:
    for rows, columns in ((32, 48), (64, 32), (45, 20)):
        plain, even = (
            torch.linalg.svdvals(moved(rows, columns, is_hidden=one)) for one in (False, True)
        )
        assert even.max() / even.mean() < plain.max() / plain.mean(), (rows, columns)
        assert 1.5 < even.mean() / plain.mean() < 4, (rows, columns)


def test_steps_are_as_long_from_the_start() -> None:
    """With any ``beta2``: moments begin at zero."""
    gradient = torch.randn(32, 32, generator=torch.Generator().manual_seed(0))
    for beta2 in (0.95, 0.999):
        far = []
        for hidden in (False, True):
            matrix = nn.Parameter(torch.zeros(32, 32))
            optimizer = AdamW(
                [matrix], PLAIN.model_copy(update={"beta2": beta2}), [matrix] if hidden else []
            )
            for _ in range(EVERY):
                matrix.grad = gradient.clone()
                optimizer.step(1e-3)
            far.append(matrix.norm().item())
        assert 1.5 < far[1] / far[0] < 3.5, beta2


def test_a_matrix_without_a_gradient_stays() -> None:
    """An expert that no token reached in this step."""
    used, unused = nn.Parameter(torch.ones(8, 8)), nn.Parameter(torch.ones(8, 8))
    optimizer = AdamW([used, unused], PLAIN, [used, unused])
    for _ in range(2 * EVERY):
        used.grad = torch.ones(8, 8)
        optimizer.step(1e-3)
    assert not torch.equal(used, unused)
    assert torch.equal(unused, torch.ones(8, 8))
