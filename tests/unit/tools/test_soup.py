"""Soups by a judge."""

from __future__ import annotations

import torch

from decentra.tools import soup


def test_a_greedy_soup_is_no_worse_than_its_best_ingredient() -> None:
    target = torch.tensor([1.0, 2.0, 3.0])
    states = [
        {"w": target + d}
        for d in (
            torch.tensor([0.3, 0.0, 0.0]),
            torch.tensor([-0.3, 0.1, 0.0]),
            torch.tensor([5.0, 5.0, 5.0]),
        )
    ]

    def judge(state: soup.State) -> float:
        return float((state["w"] - target).square().sum())

    made = soup.greedy_soup(states, judge)
    assert made.ingredients == (0, 1)
    assert made.loss <= min(map(judge, states))
