"""Chooses which of several fine-tuned models to average (model soups, arXiv 2203.05482). No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from decentra.errors import ConfigError
from decentra.models.checkpoints import StateDict
from decentra.tools.merge_methods import weighted_mean


@dataclass(frozen=True)
class Soup:
    """The mean of some models.

    Attributes:
        state: Its tensors.
        ingredients: The indices of its models, in the order in which they were added.
        loss: Its held-out loss.
        trial_losses: For each model's index, the loss of the soup when that model was tried in it.
    """

    state: StateDict
    ingredients: tuple[int, ...]
    loss: float
    trial_losses: dict[int, float]


def select_greedy_soup(
    states: Sequence[StateDict],
    compute_loss: Callable[[StateDict], float],
    log: Callable[[str], None] = lambda _: None,
) -> Soup:
    """Returns the greedy soup of some models (recipe 1 of the paper).

    The models are tried from the best to the worst, and each stays if the mean with it is no worse.
    So on the held-out text the soup is no worse than the best model.

    Args:
        states: The tensors of models that have a common base.
        compute_loss: Returns a model's loss on held-out text.
        log: Gets a line of progress for each model after the best.

    Raises:
        ConfigError: `states` is empty.
    """
    if not states:
        raise ConfigError("a soup needs at least one model")
    own_losses = [compute_loss(state) for state in states]
    best, *others = sorted(range(len(states)), key=lambda index: own_losses[index])

    ingredients = [best]
    state = dict(states[best])
    loss = own_losses[best]
    trial_losses = {best: loss}
    for index in others:
        trial_state = _average([states[ingredient] for ingredient in [*ingredients, index]])
        trial_loss = compute_loss(trial_state)
        trial_losses[index] = trial_loss
        log(
            f"model {index + 1}: {own_losses[index]:.4f} alone, "
            f"{trial_loss:.4f} in the soup of {len(ingredients)}"
        )
        if trial_loss <= loss:
            ingredients.append(index)
            state = trial_state
            loss = trial_loss
    return Soup(state, tuple(ingredients), loss, trial_losses)


def _average(states: Sequence[StateDict]) -> StateDict:
    weights = [1.0] * len(states)
    average = {}
    for name in states[0]:
        average[name] = weighted_mean([state[name] for state in states], weights)
    return average
