"""The experts of one layer, each of which is trained or frozen by itself.

transformers keeps a layer's experts in fused tensors, so that all of them have a gradient or
none has. `Experts` takes the place of such a module and is called in the same way. Its tensors are
named `<experts>.<number>.<projection>.weight`, `.bias` and `.lora.B`. A matrix is always [O, I],
also where transformers keeps it transposed. This module needs only torch.

Shapes: T tokens, D hidden, E experts, K experts of a token, S = T * K slots sorted by expert,
O outputs and I inputs of a projection, R rank of an adapter.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.models.frozen import FrozenMatrix, FrozenStorage


class LoRA(nn.Module):
    """Computes `x @ A.T @ B.T`, of which only B is trained (FFA-LoRA, arXiv 2403.12313).

    A is the same at all peers, so the mean of their adapters is the mean of what they change.
    """

    A: Tensor

    def __init__(self, a_RI: Tensor, num_outputs: int) -> None:
        super().__init__()
        self.register_buffer("A", a_RI, persistent=False)
        self.B = nn.Parameter(a_RI.new_zeros(num_outputs, len(a_RI)))
        self.is_enabled = True

    def forward(self, x_TI: Tensor, y_TO: Tensor) -> Tensor:
        """Returns the output `y_TO` of the base layer plus the adapter's."""
        if not self.is_enabled:
            return y_TO
        low_rank_TR = F.linear(x_TI.to(self.A.dtype), self.A)
        return y_TO + F.linear(low_rank_TR, self.B).to(y_TO.dtype)


class Projection(nn.Module):
    """One matrix of one expert: fp32 weights, or a frozen copy and perhaps an adapter.

    `weight` is the same Parameter in both states, and has no rows while the matrix is frozen.
    So an optimizer that was made earlier trains an expert that is unfrozen later.

    Args:
        shape: (O, I). The matrix begins frozen and zero.
        has_bias: Whether a bias is added. It is small, and always fp32.
        storage: The format and place of the frozen copy.
        device: Where the model computes.
    """

    def __init__(
        self,
        shape: tuple[int, int],
        has_bias: bool,
        storage: FrozenStorage,
        device: torch.device,
    ) -> None:
        super().__init__()
        self.shape = shape
        self.storage = storage
        self.weight = nn.Parameter(torch.empty(0, shape[1], device=device))
        self.bias = nn.Parameter(torch.zeros(shape[0], device=device)) if has_bias else None
        self.frozen: FrozenMatrix | None = FrozenMatrix(shape, storage, device)
        self.lora: LoRA | None = None

    @property
    def needs_gradient(self) -> bool:
        """Whether the matrix or its adapter is trained."""
        if self.lora is not None:
            return self.lora.B.requires_grad
        return self.frozen is None and self.weight.requires_grad

    def read(self) -> Tensor:
        """Returns the matrix without its adapter, fp32 [O, I]. Do not write to it."""
        if self.frozen is None:
            return self.weight.detach()
        return self.frozen.unpack(torch.float32, self.weight.device)

    @torch.no_grad()
    def write(self, values: Tensor, rows: slice = slice(None)) -> None:
        """Replaces some rows of the matrix, in whichever state it is."""
        values = values.to(self.weight.device)
        if self.frozen is None:
            self.weight[rows] = values
        else:
            self.frozen.write(values, rows)

    def freeze(self) -> None:
        """Packs the weights, and frees them and their gradient."""
        if self.frozen is not None:
            return
        self.frozen = FrozenMatrix(self.shape, self.storage, self.weight.device)
        self.frozen.write(self.weight)
        self.weight.grad = None
        self.weight.data = self.weight.new_empty(0, self.shape[1])

    def unfreeze(self) -> None:
        """Makes fp32 weights of the frozen copy. `write` the exact ones before training them."""
        if self.frozen is None:
            return
        self.weight.data = self.read().contiguous().clone()
        self.frozen = None

    def forward(self, x_TI: Tensor) -> Tensor:
        """Returns `x @ W.T` plus the bias and the adapter's output, [T, O]."""
        if self.frozen is None:
            y_TO = F.linear(x_TI, self.weight.to(x_TI.dtype))
        else:
            y_TO = self.frozen(x_TI)
        if self.bias is not None:
            y_TO = y_TO + self.bias.to(y_TO.dtype)
        if self.lora is not None:
            y_TO = self.lora(x_TI, y_TO)
        return y_TO


class Experts(nn.Module):
    """Takes the place of a fused experts module of transformers.

    The activation, and the norm that some families have after an expert, remain those of the
    module that is replaced.

    Args:
        fused: The module to replace. It loses its matrices and biases, which are not copied.
        storage: The format and place of frozen matrices.
        device: Where the model computes.

    Attributes:
        num_tokens_E: The tokens that each expert has received in training mode.
    """

    def __init__(self, fused: Any, storage: FrozenStorage, device: torch.device) -> None:
        super().__init__()
        self.num_experts = len(fused.down_proj)
        self.num_tokens_E = [0] * self.num_experts
        shapes = {name: _matrix_shape(fused, name) for name in projection_names(fused)}
        self._projections: list[tuple[Projection, ...]] = []
        for number in range(self.num_experts):
            projections = {
                name: Projection(shape, fused.has_bias, storage, device)
                for name, shape in shapes.items()
            }
            self.add_module(str(number), nn.ModuleDict(projections))
            self._projections.append(tuple(projections.values()))
        for name in _fused_parameter_names(fused):
            setattr(fused, name, None)
        for name, child in fused.named_children():
            self.add_module(name, child)
        # Bound methods, so that the replaced module is not a submodule of this one.
        self._activate = fused._apply_gate if fused.has_gate else fused.act_fn.forward
        self._normalize = None
        if fused.has_post_expert_norm:
            self._normalize = fused._apply_post_expert_norm

    def forward(self, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
        """Returns the weighted sum of each token's experts, [T, D].

        Args:
            hidden_states: [T, D].
            top_k_index: The experts that the router chose, int64 [T, K].
            top_k_weights: Their weights, [T, K].
        """
        expert_S, order_S = top_k_index.flatten().sort(stable=True)
        token_S = order_S // top_k_index.shape[1]
        counts_E = torch.bincount(expert_S, minlength=self.num_experts).tolist()
        inputs = torch.split(hidden_states.index_select(0, token_S), counts_E)

        outputs = []
        for number, x_tD in enumerate(inputs):
            up, down = self._projections[number]
            # A trained expert runs without tokens as well. Otherwise a batch could leave the loss
            # without a gradient, and DistributedDataParallel would wait for the missing ones.
            if len(x_tD) or up.needs_gradient or down.needs_gradient:
                outputs.append(down(self._activate(up(x_tD))))
            if self.training:
                self.num_tokens_E[number] += len(x_tD)

        y_SD = torch.cat(outputs)
        if self._normalize is not None:
            y_SD = self._normalize(y_SD, expert_S)
        weight_S1 = top_k_weights.flatten().index_select(0, order_S)[:, None]
        weighted_SD = y_SD * weight_S1
        # Tokens are summed in a fixed order: index_add would use atomic additions on a GPU.
        unsorted_SD = weighted_SD.index_select(0, order_S.argsort())
        y_TD: Tensor = unsorted_SD.view(*top_k_index.shape, -1).sum(dim=1)
        return y_TD.to(hidden_states.dtype)


@dataclass(frozen=True)
class FusedTensor:
    """A tensor in which transformers keeps one matrix or bias of all experts of a layer.

    Attributes:
        name: Its name in the model of transformers.
        expert_names: The name that `Experts` gives to each expert's slice.
        shape: The shape of a slice in `Experts`.
        is_transposed: The fused tensor is [E, I, O].
    """

    name: str
    expert_names: tuple[str, ...]
    shape: tuple[int, ...]
    is_transposed: bool

    def orient(self, values: Tensor) -> Tensor:
        """Turns a slice of the fused tensor into the matrix of `Experts`, or back."""
        return values.T if self.is_transposed else values


def fused_modules(model: nn.Module) -> dict[str, Any]:
    """Returns the modules with the fused experts interface of transformers, by name."""
    return {name: module for name, module in model.named_modules() if _is_fused(module)}


def fused_tensors(model: nn.Module) -> Iterator[FusedTensor]:
    """Yields the fused tensors of a model whose experts have not been replaced."""
    for path, fused in fused_modules(model).items():
        numbers = range(len(fused.down_proj))
        for projection in projection_names(fused):
            shape = _matrix_shape(fused, projection)
            weights = tuple(f"{path}.{number}.{projection}.weight" for number in numbers)
            yield FusedTensor(f"{path}.{projection}", weights, shape, fused.is_transposed)
            if fused.has_bias:
                biases = tuple(f"{path}.{number}.{projection}.bias" for number in numbers)
                yield FusedTensor(
                    f"{path}.{projection}_bias", biases, shape[:1], is_transposed=False
                )


def count_experts(model: nn.Module) -> int:
    """Returns the experts in a layer, fused or replaced; 0 for a model without such layers."""
    fused = [len(module.down_proj) for module in fused_modules(model).values()]
    replaced = [module.num_experts for module in model.modules() if isinstance(module, Experts)]
    return max(fused + replaced, default=0)


def named_projections(model: nn.Module) -> dict[str, Projection]:
    """Returns the matrices of all experts, by the name of their module."""
    modules = model.named_modules()
    return {name: module for name, module in modules if isinstance(module, Projection)}


def unfreeze_experts(model: nn.Module) -> None:
    """Gives all experts fp32 weights, for a model that is trained outside a run."""
    for projection in named_projections(model).values():
        projection.unfreeze()


def tokens_per_expert(model: nn.Module) -> list[int]:
    """Returns the tokens that each expert has received in training, as a mean over layers."""
    layers = [module.num_tokens_E for module in model.modules() if isinstance(module, Experts)]
    return [sum(counts) // len(layers) for counts in zip(*layers, strict=False)]


def projection_names(fused: Any) -> tuple[str, str]:
    """Returns the names of an expert's first and second matrix."""
    first = "gate_up_proj" if fused.has_gate else "up_proj"
    return first, "down_proj"


def _fused_parameter_names(fused: Any) -> list[str]:
    matrices = list(projection_names(fused))
    biases = [f"{name}_bias" for name in matrices if fused.has_bias]
    return matrices + biases


def _is_fused(module: nn.Module) -> bool:
    """A fused module has the flags of `use_experts_implementation`, and no other weights."""
    flags = ("has_gate", "has_bias", "is_transposed", "has_post_expert_norm")
    if not all(hasattr(module, flag) for flag in flags):
        return False
    own_names = {name for name, _ in module.named_parameters(recurse=False)}
    return own_names == set(_fused_parameter_names(module))


def _matrix_shape(fused: Any, projection: str) -> tuple[int, int]:
    _, num_rows, num_columns = getattr(fused, projection).shape
    if fused.is_transposed:
        return num_columns, num_rows
    return num_rows, num_columns
