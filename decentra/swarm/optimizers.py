"""Finds the optimizers that train a model, through torch's hooks on all optimizers.

So a loop may have several, or make a new one in each epoch, without telling `Swarm`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from decentra.errors import ConfigError

_watches: list[OptimizerWatch] = []


@dataclass
class _Held:
    """The parameters of the model that an optimizer has.

    Attributes:
        ids: Their ids.
        num_groups: The optimizer's groups when they were listed.
        idle: Those that had no gradient at any of its steps so far.
    """

    ids: frozenset[int]
    num_groups: int
    idle: list[nn.Parameter]


class OptimizerWatch:
    """Calls back around each step of an optimizer that has parameters of the model.

    Args:
        model: The model.
        given: The optimizer that the user has named, if any.
        before_step: Is called before such a step.
        after_step: Gets the optimizer after it. A step within that of a wrapper is not reported.
        on_found: Gets each optimizer of this process before its first step.

    Attributes:
        has_stepped: There was such a step.

    Raises:
        ConfigError: The optimizer has no step hooks, or its own copy of the weights.
    """

    def __init__(
        self,
        model: nn.Module,
        given: Optimizer | None,
        before_step: Callable[[], None],
        after_step: Callable[[Optimizer], None],
        on_found: Callable[[Optimizer], None],
    ) -> None:
        self.given = given
        self.has_stepped = False
        self._model = model
        self._before_step = before_step
        self._after_step = after_step
        self._on_found = on_found
        self._found: WeakSet[Optimizer] = WeakSet()
        self._held: WeakKeyDictionary[Optimizer, _Held] = WeakKeyDictionary()
        self._trained_ids: set[int] = set()  # these had a gradient at a step
        self._stepping: Optimizer | None = None
        if given is not None:
            _check_optimizer(given)
            self._held_by(given)

    def __iter__(self) -> Iterator[Optimizer]:
        """Yields the given optimizer, and those of the model that have stepped and still exist."""
        return iter([optimizer for optimizer, held in self._held.items() if held.ids])

    def is_given_or_successor(self, optimizer: Optimizer) -> bool:
        """Returns whether an optimizer is the given one, or has some of its parameters."""
        if self.given is None or optimizer is self.given:
            return optimizer is self.given
        return not self._held_by(optimizer).ids.isdisjoint(self._held_by(self.given).ids)

    def is_trained(self, tensor: Tensor) -> bool:
        """Returns whether a tensor had a gradient at a step; before any, whether it may get one."""
        if self._trained_ids:
            return id(tensor) in self._trained_ids
        is_held = self.given is None or id(tensor) in self._held_by(self.given).ids
        return tensor.requires_grad and is_held

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Makes the calls during a block."""
        _register_global_hooks()
        _watches.append(self)
        try:
            yield
        finally:
            _watches.remove(self)

    def begin_step(self, optimizer: Optimizer) -> None:
        """Is called before the step of any optimizer in this process."""
        held = self._held_by(optimizer)
        if optimizer not in self._found:
            self._found.add(optimizer)
            self._on_found(optimizer)
        if not held.ids and optimizer is not self.given:
            return
        if held.idle:
            self._trained_ids.update(id(tensor) for tensor in held.idle if tensor.grad is not None)
            held.idle = [tensor for tensor in held.idle if tensor.grad is None]
        if self._stepping is None:
            self._stepping = optimizer
            self._before_step()

    def end_step(self, optimizer: Optimizer) -> None:
        """Is called after the step of any optimizer in this process."""
        if optimizer is self._stepping:
            self._stepping = None
            self.has_stepped = True
            self._after_step(optimizer)

    def _held_by(self, optimizer: Optimizer) -> _Held:
        held = self._held.get(optimizer)
        if held is None or held.num_groups != len(optimizer.param_groups):
            ids = {id(tensor) for group in optimizer.param_groups for tensor in group["params"]}
            parameters = [tensor for tensor in self._model.parameters() if id(tensor) in ids]
            if parameters:
                _check_optimizer(optimizer)
            held = _Held(frozenset(map(id, parameters)), len(optimizer.param_groups), parameters)
            self._held[optimizer] = held
        return held


@cache
def _register_global_hooks() -> None:
    """They stay for good, because torch iterates over its hooks while a step waits for a round."""

    def begin_step(optimizer: Optimizer, *_: object) -> None:
        for watch in tuple(_watches):
            watch.begin_step(optimizer)

    def end_step(optimizer: Optimizer, *_: object) -> None:
        for watch in tuple(_watches):
            watch.end_step(optimizer)

    untraced: Any = torch.compiler.disable  # a compiled optimizer step would trace the hooks
    register_optimizer_step_pre_hook(untraced(begin_step))
    register_optimizer_step_post_hook(untraced(end_step))


def _check_optimizer(optimizer: object) -> None:
    kind = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"{kind} is not a torch.optim.Optimizer. Leave it out: swarm.batches(loader) finds "
            "any number of optimizers, and swarm.step() counts a step of any other kind"
        )
    is_schedule_free = hasattr(optimizer, "train") and hasattr(optimizer, "eval")
    if is_schedule_free:
        raise ConfigError(
            f"{kind} trains a second copy of the weights, which an exchange would not move: "
            "use AdamW"
        )
