"""Keeps a checkpoint that a loop loads in a run from undoing the other peers' work.

Whatever a loop writes into a shared tensor is its training, with one exception: a call of
`load_state_dict` that overwrites parameters which the loop trains. Its hook copies the earlier
values to host memory, and they are put back before the next step or exchange. So no training is
lost, and these go unnoticed:

| the loop | because |
|---|---|
| loads an average, evaluates, and returns to its own weights | nothing differs in the end |
| loads its network into a target network | that one gets no gradients |

Until the next step, a load takes host memory for a copy of the layers that it overwrites.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from math import ceil
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.unshared import describe_names
from decentra.ids import DENSE
from decentra.models.sharing import sharding
from decentra.models.sharing.changes import ChangeWatch, has_equal_values
from decentra.models.sharing.shared import SharedTensor
from decentra.swarm.hooks import hidden_hooks

# This sample is taken after every step.
NUM_SAMPLED_PARAMETERS = 4
NUM_SAMPLED_VALUES = 64

# A module that copies itself, as a parametrised one does, copies its hooks. Those find no guard.
_guards: WeakKeyDictionary[nn.Module, CheckpointGuard] = WeakKeyDictionary()


@dataclass(frozen=True)
class _Load:
    """The state of a module before the first load that is still open.

    Attributes:
        values: This rank's part of each shared tensor of the module, in host memory.
        left_states: Samples of the loop's own weights that it had overwritten by hand before.
    """

    values: dict[str, Tensor]
    left_states: list[ChangeWatch]


class CheckpointGuard:
    """Watches the calls of `load_state_dict` on a model and on its submodules.

    Args:
        model: The model.
        shared: Its shared tensors.
        is_trained: Returns whether the loop trains a tensor.
    """

    def __init__(
        self,
        model: nn.Module,
        shared: Mapping[str, SharedTensor],
        is_trained: Callable[[Tensor], bool],
    ) -> None:
        self._model = model
        self._shared = shared
        self._is_trained = is_trained
        self._loads: dict[nn.Module, _Load] = {}
        names = [name for name, entry in shared.items() if entry.module == DENSE]
        names = [name for name in names if shared[name].tensor.requires_grad] or names
        sampled = names[:: -ceil(len(names) / NUM_SAMPLED_PARAMETERS)]
        self._sampled = {name: shared[name] for name in sampled}
        self._last_step = self._sample()
        self._last_state: ChangeWatch | None = None  # at the first `state_dict` since that step

    def register(self, hooks: ExitStack) -> None:
        """Hooks into the model until `hooks` is closed."""
        modules: list[Any] = list(self._model.modules())
        handles = []
        for module in modules:
            if not isinstance(module, torch.jit.ScriptModule):  # it takes no hooks
                _guards[module] = self
                hooks.callback(_guards.pop, module, None)
                handles.append(module.register_load_state_dict_pre_hook(_before_load))
                handles.append(module.register_load_state_dict_post_hook(_after_load))
                handles.append(module.register_state_dict_pre_hook(_before_state_dict))
        hooks.enter_context(hidden_hooks(self._model, handles))

    def remember_weights(self) -> None:
        """Samples the weights. Call it after each step and each exchange."""
        self._last_step.remember()
        self._last_state = None

    def is_written(self) -> bool:
        """Returns whether the sampled weights have changed since `remember_weights`."""
        return bool(self._last_step.find_changed())

    def is_written_by_hand(self) -> bool:
        """Returns whether all the sampled weights have changed, and not by a load."""
        return not self._loads and len(self._last_step.find_changed()) == len(self._last_step)

    def undo_checkpoints(self) -> None:
        """Takes back each load that has overwritten trained parameters, and warns of it."""
        earlier: dict[str, Tensor] = {}
        for module, load in list(self._loads.items()):
            if any(self._is_trained(self._shared[name].tensor) for name in load.values):
                earlier = self._loads.pop(module).values | earlier  # the first load counts
        replaced = self._find_differing(earlier)
        for name in replaced:
            # Through `data`, since a backward pass may still need this tensor's version.
            sharding.local_part(self._shared[name].tensor).data.copy_(earlier[name])
        if replaced:
            warnings.warn(
                f"the loop has loaded other weights into {describe_names(replaced, self._shared)}. "
                "That would undo the other peers' work, so the model has its earlier weights "
                "again. Load a checkpoint before or after the block. If the values are this "
                "peer's training, write them with copy_ instead of load_state_dict",
                stacklevel=2,
            )

    def forget_loads(self) -> None:
        """Lets the remaining loads count as training. An exchange makes their copies stale."""
        self._loads.clear()

    def before_state_dict(self) -> None:
        """The first state dict after a step may be the backup for a swap, with later writes."""
        if self._last_state is None and not self._loads:
            self._last_state = self._sample()

    def before_load(self, module: nn.Module, prefix: str) -> None:
        """Copies a module's shared tensors, unless this is part of a load into a larger module."""
        is_outermost = not prefix or module is self._model
        if not is_outermost or module in self._loads:
            return
        owners = set(module.modules())
        values = {}
        for name, entry in self._shared.items():
            if entry.owner in owners:
                values[name] = sharding.local_part(entry.tensor).detach().to("cpu", copy=True)
        own_states = filter(None, (self._last_step, self._last_state))
        left_states = [state for state in own_states if state.find_changed()]
        self._loads[module] = _Load(values, left_states)

    def after_load(self, module: nn.Module) -> None:
        """Closes a load that leaves the module as it was before, or with the loop's own weights."""
        load = self._loads.get(module)
        if load is None:
            return
        is_back = any(not state.find_changed() for state in load.left_states)
        if is_back or not self._find_differing(load.values):
            del self._loads[module]

    def _sample(self) -> ChangeWatch:
        return ChangeWatch(self._sampled, lambda _tensor: NUM_SAMPLED_VALUES)

    def _find_differing(self, values: Mapping[str, Tensor]) -> list[str]:
        differing = []
        for name, earlier in values.items():
            present = sharding.local_part(self._shared[name].tensor).detach()
            if not has_equal_values(earlier.to(present), present):
                differing.append(name)
        return differing


def _before_state_dict(module: nn.Module, *_: Any) -> None:
    if module in _guards:
        _guards[module].before_state_dict()


def _before_load(module: nn.Module, _state: object, prefix: str, *_: Any) -> None:
    if module in _guards:
        _guards[module].before_load(module, prefix)


def _after_load(module: nn.Module, _incompatible_keys: object) -> None:
    if module in _guards:
        _guards[module].after_load(module)
