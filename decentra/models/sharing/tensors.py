"""Reads and writes the individual tensors of a model that peers synchronise.

In this module, "shared" always means synchronised across peers. The subclasses of `SharedTensor`
handle buffers, FSDP2 shards and MoE experts.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from types import EllipsisType

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.layout import unwrapped_name
from decentra.errors import ConfigError
from decentra.ids import DENSE, ModuleId
from decentra.models.moe.layers import Projection
from decentra.models.moe.packing import is_worth_packing
from decentra.models.sharing import sharding
from decentra.models.sharing.staging import copy_to_host, to_device

# Maps the marker attribute of each unsupported sharding framework to the framework's name.
_SHARDING_ATTRIBUTES = {"_fsdp_flattened": "FSDP1", "ds_id": "DeepSpeed ZeRO-3"}

Rows = slice | EllipsisType | sharding.Box  # a row range or region, or `...` for the whole tensor


@dataclass
class ModelTensor:
    """A reference to a model parameter or buffer.

    The tensor is looked up on every access, because `model.to` replaces buffers and
    `load_state_dict(assign=True)` replaces parameters.

    Attributes:
        owner: The `nn.Module` that owns the tensor.
        key: The tensor's attribute name in `owner`.
    """

    owner: nn.Module
    key: str

    @property
    def tensor(self) -> Tensor:
        tensor: Tensor = getattr(self.owner, self.key)
        return tensor

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.tensor.shape)

    def writable(self) -> Tensor:
        """Returns the tensor, first cloning it if it is a buffer that is unsafe to write in place.

        This applies to buffers that are expanded, are views of other data in the training loop, or
        were created under `inference_mode`.
        """
        tensor = self.tensor
        if isinstance(tensor, nn.Parameter) or sharding.is_sharded(tensor):
            return tensor
        if tensor.is_inference():
            setattr(self.owner, self.key, tensor.clone())
        elif tensor.untyped_storage().nbytes() != tensor.nbytes:
            tensor.data = tensor.clone(memory_format=torch.contiguous_format)
        return self.tensor


@dataclass
class SharedTensor(ModelTensor):
    """A model tensor that is synchronised across peers.

    Attributes:
        module: `DENSE` for a parameter, or one of `BUFFER_MODULES` for a buffer.
        carry: The error from rounding fp32 weights to a 16-bit tensor, or None. As in Kahan
            summation, `copy_to` adds the error back, so that it is not mistaken for training
            progress in the next delta. It is stored in fp32 on the CPU to save GPU memory.
    """

    module: ModuleId
    carry: Tensor | None = field(init=False, default=None)

    def prepare_training(self) -> None:
        """Hook called before unquantized values are loaded into a tensor that this peer trains."""

    def end_training(self) -> None:
        """Hook called when this peer stops training the tensor and leaves it to other peers."""

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        """Copies the given rows, including the rounding residual, into the fp32 tensor `values`."""
        values.copy_(self.tensor[rows])
        if self.carry is not None:
            values.add_(to_device(self.carry[rows], values.device))

    def shift(self, values: Tensor, rows: Rows) -> None:
        """Adds fp32 values to the given rows in place."""
        tensor = self.tensor
        if self.carry is None and tensor.dtype == torch.float32:
            tensor[rows].add_(values.to(tensor.device))
            return
        exact = values.to(tensor.device) + tensor[rows]
        if self.carry is not None:
            exact += to_device(self.carry[rows], exact.device)
        self.load(exact, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        """Overwrites the given rows with fp32 values, storing the residual for 16-bit tensors."""
        tensor = self.tensor
        exact = values.to(tensor.device)
        tensor[rows] = self._within_range(exact)
        if tensor.dtype not in (torch.bfloat16, torch.float16):
            return
        if self.carry is None:
            self.carry = torch.zeros_like(tensor, dtype=torch.float32, device="cpu")
        copy_to_host(exact - tensor[rows], self.carry[rows])

    def swap(self, values: Tensor, rows: Rows) -> None:
        """Swaps the contents of the given rows with `values`."""
        current_values = torch.empty_like(values)
        self.copy_to(current_values, rows)
        self.load(values, rows)
        values.copy_(current_values)

    def _within_range(self, values: Tensor) -> Tensor:
        return values


@dataclass
class SharedBuffer(SharedTensor):
    """A floating-point buffer that is synchronised across peers."""

    def shift(self, values: Tensor, rows: Rows) -> None:
        """Adds fp32 values to the given rows, clamping `running_var` to be non-negative."""
        self.writable()
        super().shift(values, rows)
        if self.key == "running_var":
            self.tensor[rows].clamp_(min=0)

    def load(self, values: Tensor, rows: Rows) -> None:
        self.writable()
        super().load(values, rows)

    def _within_range(self, values: Tensor) -> Tensor:
        """Clamps values, such as large negative mask entries, to the range of the buffer dtype."""
        dtype = self.tensor.dtype
        if dtype.itemsize >= values.dtype.itemsize:
            return values
        return values.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max)


@dataclass
class SharedExpertMatrix(SharedTensor):
    """An expert's weight matrix, frozen and possibly quantized unless this peer trains it."""

    owner: Projection

    @property
    def shape(self) -> tuple[int, ...]:
        return self.owner.shape

    def prepare_training(self) -> None:
        self.owner.unfreeze()

    def end_training(self) -> None:
        self.owner.freeze()

    @property
    def packed_bits(self) -> int | None:
        """The bit width to which the sidecar quantizes this matrix, or None if it does not.

        The sidecar quantizes only for CPU trainers. A GPU trainer quantizes faster on its GPU.
        """
        bits = self.owner.frozen_bits
        is_on_cpu = self.owner.weight.device.type == "cpu"
        return bits if is_on_cpu and is_worth_packing(self.shape, bits) else None

    def load_packed(self, values: Tensor, scales: Tensor, rows: Rows) -> None:
        """Overwrites rows of the frozen matrix with already quantized values and scales."""
        assert self.owner.is_frozen, "a trainable expert needs unquantized weights"
        self.owner.copy.write_packed(
            values, scales, rows if isinstance(rows, slice) else slice(None)
        )

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        if not self.owner.is_frozen:
            super().copy_to(values, rows)
        else:
            values.copy_(self.owner.read()[rows])

    def shift(self, values: Tensor, rows: Rows) -> None:
        # Frozen experts are updated by `load` instead, so quantization errors do not accumulate.
        if not self.owner.is_frozen:
            super().shift(values, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        if not self.owner.is_frozen:
            super().load(values, rows)
        else:
            self.owner.write(values, rows if isinstance(rows, slice) else slice(None))


@dataclass
class _Shard(SharedTensor):
    """Exposes this rank's shard of a DTensor as a regular `SharedTensor`."""

    @property
    def tensor(self) -> Tensor:
        return sharding.local_part(super().tensor)


@dataclass
class ShardedTensor(SharedTensor):
    """A shared FSDP2 parameter. Each rank accesses only its local shard, without communication.

    Attributes:
        model: The model that contains the parameter.
    """

    model: nn.Module
    _shard: _Shard = field(init=False)

    def __post_init__(self) -> None:
        self._shard = _Shard(self.owner, self.key, self.module)

    @property
    def tensor(self) -> Tensor:
        if not sharding.is_sharded(super().tensor):
            sharding.reshard(self.model)
        return super().tensor

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        """Copies the local shard into `values` and zeroes the rest, for summing across ranks."""
        values.zero_()
        if sharding.is_first_replica(self.tensor):
            overlap = self._overlap(rows)
            self._shard.copy_to(values[overlap.in_box], overlap.in_shard)

    def shift(self, values: Tensor, rows: Rows) -> None:
        overlap = self._overlap(rows)
        self._shard.shift(values[overlap.in_box], overlap.in_shard)

    def load(self, values: Tensor, rows: Rows) -> None:
        overlap = self._overlap(rows)
        self._shard.load(values[overlap.in_box], overlap.in_shard)

    def _overlap(self, rows: Rows) -> sharding.Overlap:
        return sharding.find_overlap(self.tensor, (rows,) if isinstance(rows, slice) else ())


def shared_tensors(
    model: nn.Module, parameters: Iterable[Tensor] | None = None, *, may_be_empty: bool = False
) -> dict[str, SharedTensor]:
    """Returns the parameters that peers train together, keyed by name.

    Buffers are not included. For custom models, `roles.assign_roles` adds them.

    Args:
        model: The model. The returned names do not include wrapper prefixes, such as DDP's.
        parameters: The parameters to share. Defaults to all parameters with `requires_grad`.
        may_be_empty: Whether to allow tensors on the meta device.

    Raises:
        ConfigError: If there are no parameters to share, or if a parameter is complex, is on the
            meta device, or is sharded by a framework other than FSDP2.
    """
    sharding.reshard(model)
    remaining_ids = selected_parameter_ids(
        model, parameters
    )  # tied weights use their first name only
    shared: dict[str, SharedTensor] = {}
    for path, owner in model.named_modules():
        for key, parameter in owner.named_parameters(recurse=False):
            if id(parameter) in remaining_ids:
                remaining_ids.remove(id(parameter))
                name = tensor_name(path, key)
                _check_shareable(name, parameter, may_be_empty=may_be_empty)
                shared[name] = _shared_parameter(model, owner, key)
    if not shared:
        raise ConfigError(
            "nothing to share: no parameter of the model has requires_grad, or all are personal"
        )
    return shared


def _shared_parameter(model: nn.Module, owner: nn.Module, key: str) -> SharedTensor:
    is_sharded = sharding.is_sharded(getattr(owner, key))
    if not isinstance(owner, Projection) or key != "weight":
        if is_sharded:
            return ShardedTensor(owner, key, DENSE, model)
        return SharedTensor(owner, key, DENSE)
    if not is_sharded:
        return SharedExpertMatrix(owner, key, DENSE)
    if owner.is_frozen:
        raise ConfigError(
            "a frozen expert cannot be unfrozen for training once it is sharded with FSDP2: "
            "call decentra.models.moe.experts.unfreeze_experts(model) before fully_shard"
        )
    return ShardedTensor(owner, key, DENSE, model)


def selected_parameter_ids(model: nn.Module, parameters: Iterable[object] | None) -> set[int]:
    """Returns the `id` of each tensor in `parameters`, or of each trainable parameter if None."""
    if parameters is None:
        return {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    selected = list(parameters)
    for parameter in selected:
        if not isinstance(parameter, Tensor):
            raise ConfigError(
                "parameters= expects tensors, such as model.parameters(); "
                f"got a {type(parameter).__name__}"
            )
    return {id(parameter) for parameter in selected}


def tensor_name(module_path: str, key: str) -> str:
    """Returns a tensor's name without wrapper prefixes, or the module prefix if `key` is empty."""
    return unwrapped_name(f"{module_path}.{key}".removeprefix("."))


def _check_shareable(name: str, tensor: Tensor, *, may_be_empty: bool) -> None:
    problems = []
    for attribute, framework in _SHARDING_ATTRIBUTES.items():
        if hasattr(tensor, attribute):
            problems.append(f"is sharded with {framework}")
    if sharding.is_sharded(tensor) and sharding.describe_unsupported(tensor):
        problems.append(sharding.describe_unsupported(tensor))
    if tensor.is_complex():
        problems.append("is complex")
    if tensor.is_meta and not may_be_empty:
        problems.append("is on the meta device")
    if problems:
        raise ConfigError(
            f"parameter {name} {problems[0]}, which is not supported. Use real-valued "
            "parameters on a CPU or GPU, either unsharded (as with DDP) or sharded over all ranks "
            "with fully_shard. To exclude this parameter, omit it from parameters="
        )
