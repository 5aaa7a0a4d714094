"""Rejects an optimizer that keeps its own copy of the weights.

`Swarm` applies each round's update to the model's parameters in place. Some optimizers, such as
those with master weights, recompute the parameters from an internal copy, which undoes the update.

Two checks use samples of a few parameters:

- During the first steps, the optimizers' tensors are compared with the weights. This finds an exact
  copy, usually before the first round.
- After the first updates, the next step must not move the weights back to where they were. This
  finds a copy that is flattened, scaled or stored elsewhere, if each step overwrites the weights.

Shapes: K sampled values.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from typing import NoReturn

import torch
from torch import Tensor
from torch.optim import ASGD, Optimizer

from decentra.errors import ConfigError
from decentra.ids import DENSE
from decentra.models.sharing import sharding
from decentra.models.sharing.changes import take_sample
from decentra.models.sharing.shared import SharedTensor
from decentra.swarm.allowances import how_to_allow

NUM_SAMPLED_PARAMETERS = 4
NUM_SAMPLED_VALUES = 64
MAX_WATCHED_STEPS = 32  # enough for Lookahead, which creates its copy after five or six steps
MAX_WATCHED_UPDATES = 8
MIN_UPDATED_VALUES = 16  # with fewer, a step could undo an update by chance
# A step undoes an update if it leaves less than this fraction of the update's norm.
MIN_REMAINING_FRACTION = 0.5
# After a shorter round, an update is about as large as a step, so any optimizer may undo it.
MIN_STEPS_PER_UPDATE = 3


class WeightCopyWatch:
    """Checks that the optimizers train the model's weights, and not a copy of them.

    Args:
        shared: The tensors that are averaged across peers, before the run's weights are loaded. If
            there are none, nothing is checked.
        optimizers: The optimizers that were passed to `Swarm`.
    """

    def __init__(self, shared: Mapping[str, SharedTensor], optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._own_ids = {id(entry.tensor) for entry in shared.values()}
        trained = [
            each for each in shared.values() if each.module == DENSE and each.tensor.requires_grad
        ]
        matrices = [entry for entry in trained if entry.tensor.ndim > 1] or trained
        self._sampled = matrices[:: ceil(len(matrices) / NUM_SAMPLED_PARAMETERS) or 1]
        self._at_creation = self._sample_all()
        self._before_step = self._at_creation
        self._num_steps = 0
        self._num_updates = 0
        self._updated_at = -MIN_STEPS_PER_UPDATE  # the step count at the previous update
        self._before_update_K: Tensor | None = None
        self._after_update_K = torch.empty(0)
        self._trained_ids = {id(each) for one in optimizers for each in _parameters_of(one)}
        # The optimizers of torch update their parameters in place.
        is_torch = all(type(each).__module__.startswith("torch.optim.") for each in optimizers)
        is_in_place = is_torch and all(id(one.tensor) in self._trained_ids for one in self._sampled)
        self._max_updates = 0 if is_in_place or not self._sampled else MAX_WATCHED_UPDATES

    @property
    def is_active(self) -> bool:
        """Whether any parameter is checked."""
        return bool(self._sampled)

    def before_step(self) -> None:
        """Samples the weights before the next step."""
        if self._num_steps < MAX_WATCHED_STEPS:
            self._before_step = self._sample_all()

    def before_update(self) -> None:
        """Samples the weights before the run changes them. Several updates may precede a step."""
        if self._num_updates < self._max_updates and self._before_update_K is None:
            self._before_update_K = self._sample_joined()

    def after_update(self) -> None:
        """Samples the weights after the run has changed them."""
        if self._before_update_K is not None:
            self._after_update_K = self._sample_joined()

    def after_step(self) -> None:
        """Raises ConfigError if an optimizer has a copy, or if the step has undone an update."""
        for optimizer in self._optimizers if self._num_steps < MAX_WATCHED_STEPS else ():
            for index, entry in enumerate(self._sampled):
                if any(self._is_copy(each, index) for each in self._candidates(optimizer, entry)):
                    _reject(f"{type(optimizer).__name__} keeps its own copy of the weights")
        if self._before_update_K is not None:
            before_K, self._before_update_K = self._before_update_K, None
            self._check_update(before_K, self._after_update_K)
        self._num_steps += 1

    def _candidates(self, optimizer: Optimizer, entry: SharedTensor) -> list[Tensor]:
        """Returns the optimizer's tensors that could be a copy of a parameter."""
        parameter = entry.tensor
        # If the parameter itself is trained, equal parameters belong to a second model.
        is_trained = id(parameter) in self._trained_ids
        candidates = [
            each
            for each in _parameters_of(optimizer)
            if not is_trained or each.dtype != parameter.dtype
        ]
        if not isinstance(optimizer, ASGD):  # ASGD's steps never read its averaged copy
            candidates += _tensors_in(optimizer.state.get(parameter))
        attributes = [value for key, value in vars(optimizer).items() if key != "state"]
        candidates += [
            each for each in _tensors_in(attributes) if id(each) not in self._trained_ids
        ]
        return [each for each in candidates if id(each) not in self._own_ids]

    def _is_copy(self, candidate: Tensor, index: int) -> bool:
        parameter = self._sampled[index].tensor
        if candidate.numel() != parameter.numel() or not candidate.is_floating_point():
            return False
        if sharding.local_part(candidate).data_ptr() == sharding.local_part(parameter).data_ptr():
            return False  # a view receives the updates
        copy_K = _sample(candidate).to(parameter.dtype)
        known = (self._at_creation[index], self._before_step[index], _sample(parameter))
        is_equal = any(torch.equal(copy_K, weights_K.to(copy_K)) for weights_K in known)
        return is_equal and bool(copy_K.diff().any())  # zeros or step counts can match by chance

    def _check_update(self, before_K: Tensor, after_K: Tensor) -> None:
        now_K = self._sample_joined()
        if not before_K.shape == after_K.shape == now_K.shape:
            return  # an expert was frozen or unfrozen
        is_compared_K = (after_K != before_K) & (now_K != 0)  # pruning restores zeros on purpose
        if is_compared_K.sum() < MIN_UPDATED_VALUES:
            return
        is_short_round = self._num_steps - self._updated_at < MIN_STEPS_PER_UPDATE
        self._updated_at = self._num_steps
        self._num_updates += 1
        remaining = (now_K - before_K)[is_compared_K].norm()
        update = (after_K - before_K)[is_compared_K].norm()
        if remaining < MIN_REMAINING_FRACTION * update and not is_short_round:
            _reject(
                "this step has undone the run's update, so the loop probably keeps its own copy of "
                "the weights"
            )

    def _sample_all(self) -> list[Tensor]:
        return [_sample(entry.tensor) for entry in self._sampled]

    def _sample_joined(self) -> Tensor:
        return torch.cat([each.float().cpu() for each in self._sample_all()])


def _reject(problem: str) -> NoReturn:
    raise ConfigError(
        f"{problem}. The run cannot update such a copy, so the steps would overwrite the other "
        "peers' training. Use an optimizer that updates the weights in place, such as AdamW or "
        "SGD. For mixed precision, keep the weights in fp32 and use torch.autocast. If the weights "
        f"are never computed from a copy, use {how_to_allow('weight_copies')}"
    )


def _parameters_of(optimizer: Optimizer) -> Iterator[Tensor]:
    return _tensors_in([group["params"] for group in optimizer.param_groups])


def _sample(tensor: Tensor) -> Tensor:
    return take_sample(sharding.local_part(tensor).detach(), NUM_SAMPLED_VALUES).flatten()


def _tensors_in(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if not value.is_sparse:
            yield value
    elif isinstance(value, Mapping):
        yield from _tensors_in(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _tensors_in(item)
