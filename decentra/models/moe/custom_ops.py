"""Custom operators through which `torch.compile` calls the grouped matmuls of `grouped.py`.

The operators hide everything that would break a graph or make it compile again: the device sync of
`Loop`, the choice of grouping, which experts are trained, and the storage of the frozen ones.
Operators take only tensors and scalars, so they find those objects through a `Handle`.

Shapes: S rows, E experts, O outputs, I inputs, N experts that have fp32 weights, M = N * O.
"""

from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from decentra.models.moe.grouped import Grouped, Grouping, Loop, RowLayout, Tiles

_GROUPINGS: tuple[type[Grouping], ...] = (Loop, Tiles, Grouped)


class Handle:
    """Refers to a Python object from a compiled graph.

    The reference is the value of a tensor. An int would become a constant of the graph, so that
    each layer would need its own.
    """

    _instances = WeakValueDictionary[int, "Handle"]()

    def __init__(self, target: Any) -> None:
        self.target = target
        self.key = torch.tensor(id(self), device="cpu")
        self._instances[id(self)] = self

    def __getstate__(self) -> Any:
        return self.target

    def __setstate__(self, target: Any) -> None:
        """Gives a copy its own key, so that a copied model does not use the original's weights."""
        Handle.__init__(self, target)

    @classmethod
    def resolve(cls, key: Tensor) -> Any:
        """Returns the target of the handle with this key."""
        return cls._instances[int(key)].target


class TracedGrouping:
    """Takes the place of a `Grouping` while a graph is traced.

    Args:
        layer: The handle of an object whose `choose_grouping(x_SI)` returns a `Grouping` class.
        x_SI: The rows, sorted by expert.
        expert_S: The expert index of each row.
        counts_E: The number of rows per expert.
    """

    def __init__(self, layer: Handle, x_SI: Tensor, expert_S: Tensor, counts_E: Tensor) -> None:
        self.expert_S = expert_S
        self.counts_E = counts_E
        self._choice = _choose_grouping(layer.key, x_SI.detach(), expert_S, counts_E)

    def linear(
        self, x_SI: Tensor, exact_MI: Tensor, projection: Handle, role: str, num_outputs: int
    ) -> Tensor:
        """Computes `Grouping.linear`.

        Args:
            x_SI: The rows.
            exact_MI: The result of `Stack.gather`, with its first two dimensions merged. A graph
                would be specialised to a dimension of size one.
            projection: The handle of an object whose `get_stack(role)` returns the `Stack`.
            role: Selects the stack.
            num_outputs: O.
        """
        groups = [self.expert_S, self.counts_E, *self._choice]
        y_SO: Tensor = _linear(x_SI, exact_MI, groups, projection.key, role, num_outputs)
        return y_SO


@torch.library.custom_op("decentra::choose_grouping", mutates_args=())
def _choose_grouping(
    layer: Tensor, x_SI: Tensor, expert_S: Tensor, counts_E: Tensor
) -> list[Tensor]:
    """Returns the index of the layer's grouping on the CPU, followed by its `RowLayout`."""
    grouping_type = Handle.resolve(layer).choose_grouping(x_SI)
    index = torch.tensor(_GROUPINGS.index(grouping_type), device="cpu")
    return [index, *grouping_type(expert_S, counts_E).layout]


@_choose_grouping.register_fake
def _(layer: Tensor, x_SI: Tensor, expert_S: Tensor, counts_E: Tensor) -> list[Tensor]:
    return [torch.empty_like(layer), *RowLayout.empty(expert_S, counts_E)]


def _restore_grouping(groups: list[Tensor]) -> Grouping:
    expert_S, counts_E, index, *layout = groups
    return _GROUPINGS[int(index)](expert_S, counts_E, RowLayout(*layout))


@torch.library.custom_op("decentra::grouped_linear", mutates_args=())
def _linear(
    x_SI: Tensor, exact_MI: Tensor, groups: list[Tensor], projection: Tensor, role: str, width: int
) -> Tensor:
    stack = Handle.resolve(projection).get_stack(role)
    exact_NOI = exact_MI.view(len(stack.exact), *stack.shape)
    return _restore_grouping(groups).output(x_SI, stack, exact_NOI).contiguous()


@torch.library.custom_op("decentra::grouped_input_gradient", mutates_args=())
def _input_gradient(
    grad_SO: Tensor, exact_MI: Tensor, groups: list[Tensor], projection: Tensor, role: str
) -> Tensor:
    stack = Handle.resolve(projection).get_stack(role)
    exact_NOI = exact_MI.view(len(stack.exact), *stack.shape)
    return _restore_grouping(groups).input_gradient(grad_SO, stack, exact_NOI).contiguous()


@torch.library.custom_op("decentra::grouped_weight_gradient", mutates_args=())
def _weight_gradient(
    grad_SO: Tensor,
    x_SI: Tensor,
    exact_MI: Tensor,
    groups: list[Tensor],
    projection: Tensor,
    role: str,
) -> Tensor:
    stack = Handle.resolve(projection).get_stack(role)
    grad_NOI = _restore_grouping(groups).weight_gradient(grad_SO, x_SI, stack)
    return grad_NOI.contiguous().view(exact_MI.shape)


@_linear.register_fake
def _(x_SI: Tensor, *arguments: Any) -> Tensor:
    return x_SI.new_empty(x_SI.shape[0], arguments[-1])


@_input_gradient.register_fake
def _(grad_SO: Tensor, exact_MI: Tensor, *_: Any) -> Tensor:
    return grad_SO.new_empty(grad_SO.shape[0], exact_MI.shape[1])


@_weight_gradient.register_fake
def _(grad_SO: Tensor, x_SI: Tensor, exact_MI: Tensor, *_: Any) -> Tensor:
    return exact_MI.new_empty(exact_MI.shape)


def _save_inputs(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
    x_SI, exact_MI, groups, projection, ctx.role, _width = inputs
    ctx.save_for_backward(x_SI if exact_MI.requires_grad else None, exact_MI, projection, *groups)


def _backward(ctx: Any, grad_SO: Tensor) -> tuple[Any, ...]:
    x_SI, exact_MI, projection, *groups = ctx.saved_tensors
    grad_SI = grad_MI = None
    if ctx.needs_input_grad[0]:
        grad_SI = _input_gradient(grad_SO, exact_MI, groups, projection, ctx.role)
    if ctx.needs_input_grad[1]:
        grad_MI = _weight_gradient(grad_SO, x_SI, exact_MI, groups, projection, ctx.role)
    return grad_SI, grad_MI, [None] * len(groups), None, None, None


_linear.register_autograd(_backward, setup_context=_save_inputs)
