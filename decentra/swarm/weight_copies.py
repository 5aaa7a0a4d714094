"""Warns if an optimizer keeps its own copy of the weights.

`Swarm` applies each round's update to the model's parameters in place. Some optimizers, such as
Lookahead, recompute the parameters from an internal copy, which undoes the update.

To detect a copy, this module samples a few parameters and compares them with the optimizer's
tensors. It misses:
- Copies that are scaled, shifted, quantized or concatenated.
- Copies that a wrapper stores outside `state` and `param_groups`.
- Copies that are created after the first round or after `MAX_WATCHED_STEPS` steps.

Shapes: K sampled values.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil

import torch
from torch import Tensor
from torch.optim import ASGD, Optimizer

from decentra.ids import DENSE
from decentra.models.sharing import sharding
from decentra.models.sharing.changes import take_sample
from decentra.models.sharing.shared import SharedTensor

NUM_SAMPLED_PARAMETERS = 4
NUM_SAMPLED_VALUES = 64
MAX_WATCHED_STEPS = 32  # enough for Lookahead, which creates its copy after five or six steps


class WeightCopyWatch:
    """Compares the optimizers' tensors with the weights during the first steps.

    Args:
        shared: The tensors that are averaged across peers, before the run's weights are loaded.
        optimizers: The optimizers that were passed to `Swarm`.

    Attributes:
        is_watching: Whether the check is active. The caller clears it after the first round.
    """

    def __init__(self, shared: Mapping[str, SharedTensor], optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self.is_watching = True
        self._own_ids = {id(entry.tensor) for entry in shared.values()}
        trained = [
            each for each in shared.values() if each.module == DENSE and each.tensor.requires_grad
        ]
        matrices = [entry for entry in trained if entry.tensor.ndim > 1] or trained
        self._sampled = matrices[:: ceil(len(matrices) / NUM_SAMPLED_PARAMETERS) or 1]
        self._at_creation = self._sample_all()
        self._before_step = self._at_creation
        self._num_steps = 0

    def before_step(self) -> None:
        """Samples the weights before the next step."""
        if self.is_watching:
            self._before_step = self._sample_all()

    def after_step(self) -> None:
        """Warns if an optimizer's state or master weights equal the model's weights."""
        self._num_steps += 1
        self.is_watching &= self._num_steps <= MAX_WATCHED_STEPS
        for optimizer in self._optimizers if self.is_watching else ():
            trained = list(_tensors_in(optimizer.param_groups))
            others = [each for each in trained if id(each) not in self._own_ids]
            has_own = len(others) < len(trained)  # if so, `others` may belong to a second model
            for index, entry in enumerate(self._sampled):
                copies = [
                    each for each in others if not has_own or each.dtype != entry.tensor.dtype
                ]
                if not isinstance(optimizer, ASGD):  # ASGD's steps never read its averaged copy
                    copies += _tensors_in(optimizer.state.get(entry.tensor))
                self._compare(optimizer, index, copies)

    def _compare(self, optimizer: Optimizer, index: int, candidates: Iterable[Tensor]) -> None:
        parameter = self._sampled[index].tensor
        for candidate in candidates:
            if candidate.numel() != parameter.numel() or not candidate.is_floating_point():
                continue
            copy_K = _sample(candidate).to(parameter.dtype)
            known = (self._at_creation[index], self._before_step[index], _sample(parameter))
            is_copy = any(torch.equal(copy_K, weights_K.to(copy_K)) for weights_K in known)
            is_constant = not copy_K.diff().any()  # zeros or step counts can match by chance
            if is_copy and not is_constant and self.is_watching:
                self.is_watching = False
                warnings.warn(
                    f"{type(optimizer).__name__} keeps its own copy of the weights, which the run "
                    "does not update. If it computes the weights from that copy, its steps "
                    "overwrite the other peers' updates. Use an optimizer that updates the weights "
                    "in place, such as AdamW or SGD. For mixed precision, keep the weights in fp32 "
                    "and use torch.autocast",
                    stacklevel=2,
                )

    def _sample_all(self) -> list[Tensor]:
        return [_sample(entry.tensor) for entry in self._sampled]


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
