"""Soups: which of several models of one ancestor to average, judged on held-out text (arXiv
2203.05482). Pure; losses come from a callable.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.parts import State
from decentra.tools.merge_methods import Recipe, merge_tensors

Judge = Callable[[State], float]  # loss on the selection text: lower is better


@dataclass(frozen=True)
class Soup:
    """A mean, its ingredients in the order in which they were added, its loss on the selection
    text, and what was tried.
    """

    state: State
    ingredients: tuple[int, ...]
    loss: float
    tried: tuple[tuple[int, float], ...]  # (ingredient, loss of the soup with it)


def mean_of(states: Sequence[Mapping[str, Tensor]]) -> State:
    """The mean of models; of equal ones exactly that model."""
    return {
        name: merge_tensors(name, [state[name] for state in states], None, Recipe())
        for name in states[0]
    }


def greedy_soup(
    states: Sequence[Mapping[str, Tensor]],
    judge: Judge,
    say: Callable[[str], None] = lambda _: None,
) -> Soup:
    """Best first; each next one joins when the mean with it is no worse. So the soup is no worse
    than its best ingredient, on the selection text.
    """
    if not states:
        raise ConfigError("a soup needs a model or more")
    losses = [judge(dict(s)) for s in states]
    order = sorted(range(len(states)), key=lambda i: (losses[i], i))
    chosen, loss = [order[0]], losses[order[0]]
    state, tried = dict(states[order[0]]), [(order[0], loss)]
    for number in order[1:]:
        candidate = mean_of([states[i] for i in [*chosen, number]])
        with_it = judge(candidate)
        tried.append((number, with_it))
        say(
            f"model {number + 1}: {losses[number]:.4f} alone, {with_it:.4f} in the soup of {len(chosen)}"
        )
        if with_it <= loss:
            chosen, loss, state = [*chosen, number], with_it, candidate
    return Soup(state, tuple(chosen), loss, tuple(tried))
