"""A greedy soup takes only the models that lower its loss."""

from __future__ import annotations

import torch

from decentra.models.checkpoints import StateDict
from decentra.tools.soup import select_greedy_soup


def test_a_greedy_soup_is_no_worse_than_its_best_ingredient() -> None:
    optimum = torch.tensor([1.0, 2.0, 3.0])
    errors = torch.tensor([[0.3, 0.0, 0.0], [-0.3, 0.1, 0.0], [5.0, 5.0, 5.0]])
    states = [{"w": optimum + error} for error in errors]

    def compute_loss(state: StateDict) -> float:
        return float((state["w"] - optimum).square().sum())

    soup = select_greedy_soup(states, compute_loss)
    assert soup.ingredients == (0, 1)
    assert soup.loss <= min(map(compute_loss, states))
