"""Chooses which of several fine-tuned models to average (model soups, arXiv 2203.05482). No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence


def select_greedy_soup(
    num_models: int, compute_loss: Callable[[Sequence[int]], float]
) -> list[int]:
    """Returns the indices of the ingredients, the best model first (recipe 1 of the paper).

    The models are tried from the best to the worst, and each stays if the mean with it is no worse.
    So on the held-out rows the soup is no worse than the best model.

    Args:
        num_models: At least one.
        compute_loss: Returns the held-out loss of the mean of the models with these indices.
    """
    own_losses = [compute_loss([index]) for index in range(num_models)]
    best, *others = sorted(range(num_models), key=own_losses.__getitem__)
    ingredients = [best]
    loss = own_losses[best]
    for index in others:
        trial_loss = compute_loss([*ingredients, index])
        if trial_loss <= loss:
            ingredients.append(index)
            loss = trial_loss
    return ingredients
