"""The tensors of a trainer's model that peers share, and how values get out of and into them.

No I/O. Shapes: M elements of all shared tensors, N of a fragment, W words of a packed one.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.layout import (
    APPROXIMATE_MARK,
    LORA_SCALE,
    Fragment,
    Slot,
    Transfer,
    unwrapped_name,
)
from decentra.errors import ConfigError
from decentra.ids import DENSE, FragmentId, ModuleId
from decentra.models.moe.experts import Projection
from decentra.models.moe.packing import is_worth_packing, packed_views, slot_sizes
from decentra.models.sharing import sharding
from decentra.models.sharing.staging import copy_to_host, to_device
from decentra.runtime.ranks import Ranks

# Samples of frozen matrices reveal a trainer with another base model.
MAX_SAMPLED_MATRICES = 4096  # only mixtures have more
NUM_SAMPLED_ROWS = 16  # sampled of each

FLOAT_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
# The attribute that marks a parameter of each framework whose shards cannot be shared.
_SHARDING_ATTRIBUTES = {"_fsdp_flattened": "FSDP1", "ds_id": "DeepSpeed ZeRO-3"}

Rows = slice | EllipsisType | sharding.Box  # some rows of a tensor, or `...` for all


@dataclass
class ModelTensor:
    """A parameter or buffer of a model.

    The tensor is looked up at each use, because `model.to` replaces buffers and
    `load_state_dict(assign=True)` replaces parameters.

    Attributes:
        owner: The `nn.Module` that has the tensor.
        key: Its attribute name there.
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
        """Returns the tensor. A buffer first gets memory of its own, if it needs that.

        A buffer may be expanded, a view of the loop's data, or a result of `inference_mode`.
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
    """A tensor that peers share.

    Attributes:
        module: `DENSE` for a parameter, and one of `BUFFER_MODULES` for a buffer.
        carry: For a 16-bit tensor, the fp32 remainder that rounding has lost. Without it, the next
            delta would undo the part of an update that the tensor is too coarse to hold. It is in
            host memory, because it is twice as large as the tensor.
    """

    module: ModuleId
    carry: Tensor | None = field(init=False, default=None)

    def prepare_training(self) -> None:
        """Called when this peer trains the tensor and is about to load its exact values."""

    def end_training(self) -> None:
        """Called when only other peers train the tensor from now on."""

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        """Copies the exact values of the rows into `values`, fp32 of the rows' shape."""
        values.copy_(self.tensor[rows])
        if self.carry is not None:
            values.add_(to_device(self.carry[rows], values.device))

    def shift(self, values: Tensor, rows: Rows) -> None:
        """Adds fp32 values to the rows."""
        tensor = self.tensor
        if self.carry is None and tensor.dtype == torch.float32:
            tensor[rows].add_(values.to(tensor.device))
            return
        exact = values.to(tensor.device) + tensor[rows]
        if self.carry is not None:
            exact += to_device(self.carry[rows], exact.device)
        self.load(exact, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        """Replaces the rows with fp32 values."""
        tensor = self.tensor
        exact = values.to(tensor.device)
        tensor[rows] = self._within_range(exact)
        if tensor.dtype not in (torch.bfloat16, torch.float16):
            return
        if self.carry is None:
            self.carry = torch.zeros_like(tensor, dtype=torch.float32, device="cpu")
        copy_to_host(exact - tensor[rows], self.carry[rows])

    def swap(self, values: Tensor, rows: Rows) -> None:
        """Exchanges the rows with `values`."""
        own_values = torch.empty_like(values)
        self.copy_to(own_values, rows)
        self.load(values, rows)
        values.copy_(own_values)

    def _within_range(self, values: Tensor) -> Tensor:
        return values


@dataclass
class SharedBuffer(SharedTensor):
    """A float buffer that peers share."""

    def shift(self, values: Tensor, rows: Rows) -> None:
        """A variance does not go below zero."""
        self.writable()
        super().shift(values, rows)
        if self.key == "running_var":
            self.tensor[rows].clamp_(min=0)

    def load(self, values: Tensor, rows: Rows) -> None:
        self.writable()
        super().load(values, rows)

    def _within_range(self, values: Tensor) -> Tensor:
        """A mask of fp32's lowest number must not become infinite at a peer with 16 bits."""
        dtype = self.tensor.dtype
        if dtype.itemsize >= values.dtype.itemsize:
            return values
        return values.clamp(torch.finfo(dtype).min, torch.finfo(dtype).max)


@dataclass
class SharedExpertMatrix(SharedTensor):
    """An expert's full weight matrix. It is a frozen copy unless this peer trains the expert."""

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
        """The bits of its frozen copy, if the sidecar is to pack it. A GPU is faster by itself."""
        bits = self.owner.frozen_bits
        is_on_cpu = self.owner.weight.device.type == "cpu"
        return bits if is_on_cpu and is_worth_packing(self.shape, bits) else None

    def load_packed(self, values: Tensor, scales: Tensor, rows: Rows) -> None:
        """Replaces rows of the frozen copy."""
        assert self.owner.is_frozen, "a trained expert gets exact weights"
        self.owner.copy.write_packed(
            values, scales, rows if isinstance(rows, slice) else slice(None)
        )

    def copy_to(self, values: Tensor, rows: Rows) -> None:
        if not self.owner.is_frozen:
            super().copy_to(values, rows)
        else:
            values.copy_(self.owner.read()[rows])

    def shift(self, values: Tensor, rows: Rows) -> None:
        # Shifting a frozen copy would add up its rounding. The exact weights come as a load.
        if not self.owner.is_frozen:
            super().shift(values, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        if not self.owner.is_frozen:
            super().load(values, rows)
        else:
            self.owner.write(values, rows if isinstance(rows, slice) else slice(None))


@dataclass
class _Shard(SharedTensor):
    """This rank's part of a DTensor, as a tensor of its own."""

    @property
    def tensor(self) -> Tensor:
        return sharding.local_part(super().tensor)


@dataclass
class ShardedTensor(SharedTensor):
    """A parameter of FSDP2. Each rank reads and writes only its own part, and asks no other rank.

    Attributes:
        model: The model that has the parameter.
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
        """Leaves zeros for the other ranks' values, as `Ranks.assemble` expects."""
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
    """Returns the parameters that peers train together. `roles` adds an own model's buffers.

    Args:
        model: The model. The names in the result do not depend on wrappers such as DDP.
        parameters: The parameters to share. Default: all that have `requires_grad`.
        may_be_empty: Accepts tensors on the meta device.

    Raises:
        ConfigError: There is nothing to share, or a tensor is complex, without values, or sharded
            in another way than by FSDP2.
    """
    sharding.reshard(model)
    remaining_ids = ids_of_chosen(model, parameters)  # a tied weight has only its first name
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
            "FSDP2 fixes the shapes of parameters, so a packed expert could never be trained: "
            "call decentra.models.moe.experts.unfreeze_experts(model) before fully_shard"
        )
    return ShardedTensor(owner, key, DENSE, model)


def ids_of_chosen(model: nn.Module, parameters: Iterable[object] | None) -> set[int]:
    """Returns the ids of `parameters`, or else of all that have `requires_grad`."""
    if parameters is None:
        return {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    chosen = list(parameters)
    for parameter in chosen:
        if not isinstance(parameter, Tensor):
            raise ConfigError(
                "parameters= expects tensors, such as model.parameters(); "
                f"got a {type(parameter).__name__}"
            )
    return {id(parameter) for parameter in chosen}


def tensor_name(module_path: str, key: str) -> str:
    """Returns the name in a run of a module's tensor. With an empty key it is a prefix."""
    return unwrapped_name(f"{module_path}.{key}".removeprefix("."))


def _check_shareable(name: str, tensor: Tensor, *, may_be_empty: bool) -> None:
    problems = []
    for attribute, framework in _SHARDING_ATTRIBUTES.items():
        if hasattr(tensor, attribute):
            problems.append(f"is a shard of {framework}")
    if sharding.is_sharded(tensor) and sharding.describe_unsupported(tensor):
        problems.append(sharding.describe_unsupported(tensor))
    if tensor.is_complex():
        problems.append("is complex")
    if tensor.is_meta and not may_be_empty:
        problems.append("has no values yet")
    if problems:
        raise ConfigError(
            f"parameter {name} {problems[0]}; peers share tensors of real numbers, "
            "whole or sharded by FSDP2: use DDP, fully_shard, or parameters="
        )


def frozen_matrices(
    model: nn.Module, shared: Mapping[str, ModelTensor]
) -> dict[str, tuple[Any, Tensor]]:
    """Lists the matrices outside `shared`, in the same shuffled order in every precision.

    Returns:
        Each matrix's module and parameter, by the parameter's name.
    """
    shared_ids = {id(tensor.tensor) for tensor in shared.values()}
    matrices = {}
    for path, owner in model.named_modules():
        if "original_module" in path.split("."):  # PEFT uses its copy from `modules_to_save`
            continue
        for key, parameter in owner.named_parameters(recurse=False):
            if id(parameter) not in shared_ids and parameter.ndim > 1 and parameter.numel():
                matrices[tensor_name(path, key)] = (owner, parameter)
    shuffled_names = sorted(matrices, key=lambda name: zlib.crc32(name.encode()))
    return {name: matrices[name] for name in shuffled_names[:MAX_SAMPLED_MATRICES]}


@torch.no_grad()
def frozen_samples(model: nn.Module, shared: Mapping[str, ModelTensor]) -> dict[str, str]:
    """Returns a sample of each of the `frozen_matrices`, in the format of `sample_matrix`.

    A quantized layer is sampled through its outputs for unit vectors. Such a sample begins with
    `APPROXIMATE_MARK`. A matrix that `device_map` has offloaded has no values, and so no sample.
    """
    samples = sample_lora_scale(model)
    for name, (layer, parameter) in frozen_matrices(model, shared).items():
        if parameter.is_meta:
            continue
        width = getattr(layer, "in_features", None)
        if parameter.dtype in FLOAT_DTYPES:
            samples[name] = sample_matrix(sharding.gather_corner(parameter, NUM_SAMPLED_ROWS))
        elif isinstance(width, int):
            unit_vectors = torch.eye(min(NUM_SAMPLED_ROWS, width), width, device=parameter.device)
            unit_vectors.requires_grad_()  # or bitsandbytes may repack the weights on a CPU
            bias = 0.0 if layer.bias is None else layer.bias
            samples[name] = APPROXIMATE_MARK + sample_matrix(layer(unit_vectors) - bias)
    return samples


def sample_lora_scale(model: nn.Module) -> dict[str, str]:
    """Returns the factor on PEFT's first LoRA layer as a sample, since no tensor shows it."""
    for layer in model.modules():
        scales = getattr(layer, "scaling", None)
        if isinstance(scales, dict) and scales:
            first_scale = next(iter(scales.values()))
            return {LORA_SCALE: sample_matrix(torch.tensor([[first_scale]]))}
    return {}


def sample_matrix(matrix: Tensor) -> str:
    """Returns the start of a matrix's diagonal as bf16 in hexadecimal.

    The diagonal is the same for a layer that stores the matrix transposed.
    """
    diagonal = matrix.detach().flatten(1)[:NUM_SAMPLED_ROWS, :NUM_SAMPLED_ROWS].diagonal()
    bits = diagonal.to("cpu", torch.bfloat16).contiguous().view(torch.int16)
    return bits.numpy().tobytes().hex()


@dataclass(frozen=True, slots=True)
class _AttachedSlot:
    """The rows of a shared tensor that one fragment has."""

    name: str
    rows: Rows
    shape: tuple[int, ...]
    offset: int

    @classmethod
    def of(cls, slot: Slot) -> _AttachedSlot:
        rows: Rows = ...
        if slot.rows is not None:
            rows = slice(slot.first_row, slot.first_row + slot.shape[0])
        return cls(slot.name, rows, slot.shape, slot.offset)

    def view(self, vector_N: Tensor) -> Tensor:
        return vector_N[self.offset : self.offset + prod(self.shape)].view(self.shape)


@dataclass(frozen=True)
class _AttachedFragment:
    """A fragment's vector in the shared memory, and what lies where in it."""

    vector_N: Tensor
    slots: list[_AttachedSlot]
    packed_sizes: list[int]  # the words of each slot in a "load-packed"


class SharedModel:
    """Moves weights between a trainer's model and the flat vectors of its fragments.

    Attributes:
        model: The trainer's model.
        shared: Its shared tensors, by their names in the run.
        optimizers: Its optimizers, as far as they are known. State that would be stale is dropped.
        foreign_fragments: From `leave_to_others`.
        packed_bits: The bits of each matrix that the sidecar packs while it is frozen, by name.
    """

    def __init__(
        self,
        model: nn.Module,
        shared: dict[str, SharedTensor],
        optimizers: Iterable[torch.optim.Optimizer] = (),
    ) -> None:
        self.model = model
        self.shared = shared
        self.optimizers = optimizers
        self.foreign_fragments: frozenset[FragmentId] = frozenset()
        self.packed_bits: dict[str, int] = {}
        for name, tensor in shared.items():
            if isinstance(tensor, SharedExpertMatrix) and tensor.packed_bits is not None:
                self.packed_bits[name] = tensor.packed_bits
        self._fragments: dict[FragmentId, _AttachedFragment] = {}
        self._foreign_names: frozenset[str] = frozenset()  # only other peers train these
        self._frozen_names: set[str] = set()  # this class has cleared their `requires_grad`

    @property
    def is_attached(self) -> bool:
        """Whether the fragments have vectors."""
        return bool(self._fragments)

    @property
    def is_on_cpu(self) -> bool:
        """Whether a step takes host memory, and not that of an accelerator."""
        parameters = [shared for shared in self.shared.values() if shared.module == DENSE]
        return any(shared.tensor.device.type == "cpu" for shared in parameters)

    def attach(self, fragments: Sequence[Fragment], vectors: Sequence[Tensor]) -> None:
        """Gives each fragment its vector, fp32 [N]."""
        for fragment, vector_N in zip(fragments, vectors, strict=True):
            slots = [_AttachedSlot.of(slot) for slot in fragment.slots]
            packed_sizes = slot_sizes(fragment.slots, self.packed_bits)
            self._fragments[fragment.id] = _AttachedFragment(vector_N, slots, packed_sizes)

    def detach(self) -> None:
        """Drops all references to the memory."""
        self._fragments = {}

    def release(self) -> None:
        """Detaches, and restores `requires_grad` for the next join. Frozen copies stay frozen."""
        for name in self._frozen_names:
            self.shared[name].tensor.requires_grad_(True)
        self._frozen_names = set()
        self.detach()

    def leave_to_others(
        self, names: Collection[str], fragments: Collection[FragmentId] = ()
    ) -> None:
        """Stops training these tensors, and frees their gradients and optimizer state.

        A tensor that is no longer among them is trained from its next load on, which brings its
        exact values.

        Args:
            names: The tensors that only other peers train.
            fragments: The fragments that only they train. These may have rows of other tensors.
        """
        self.foreign_fragments = frozenset(fragments)
        self._foreign_names = frozenset(names)
        for name in self._foreign_names - self._frozen_names:
            shared = self.shared[name]
            shared.end_training()
            shared.tensor.requires_grad_(False)
            shared.tensor.grad = None
            for optimizer in self.optimizers:
                optimizer.state.pop(shared.tensor, None)
        self._frozen_names |= self._foreign_names

    @torch.no_grad()
    def transfer(self, transfer: Transfer, fragment: FragmentId, ranks: Ranks) -> None:
        """Moves weights between the model and a fragment's vector.

        Args:
            transfer: What to do.
            fragment: The fragment to do it with.
            ranks: All of them make this call. The vector that counts is rank 0's.
        """
        if transfer == "load-packed":
            self._load_packed(self._fragments[fragment], ranks)
            return
        vector_N = self._fragments[fragment].vector_N
        slots = self._fragments[fragment].slots
        if transfer != "snapshot":
            ranks.broadcast(vector_N)
        if transfer == "load":
            self._resume_training(slots)

        # A GPU gets or gives the vector in one piece.
        device = self.shared[slots[0].name].tensor.device
        if transfer == "snapshot" and device != vector_N.device:
            on_device_N = torch.empty_like(vector_N, device=device)
        else:
            on_device_N = to_device(vector_N, device)

        for slot in slots:
            shared = self.shared[slot.name]
            values = slot.view(on_device_N)
            match transfer:
                case "snapshot":
                    shared.copy_to(values, slot.rows)
                case "shift":
                    shared.shift(values, slot.rows)
                case "load":
                    shared.load(values, slot.rows)
                    if fragment not in self.foreign_fragments:  # those are loaded in each round
                        self._drop_diverged_state(shared.tensor)
                case "swap":
                    shared.swap(values, slot.rows)
        if transfer in ("snapshot", "swap") and on_device_N is not vector_N:
            copy_to_host(on_device_N, vector_N)
        if transfer in ("snapshot", "swap"):
            self._assemble_shards(vector_N, slots, ranks)

    def _assemble_shards(
        self, vector_N: Tensor, slots: Sequence[_AttachedSlot], ranks: Ranks
    ) -> None:
        """Completes rank 0's vector. Of tensors that every rank has whole, it keeps its own."""
        whole = [slot for slot in slots if not isinstance(self.shared[slot.name], ShardedTensor)]
        if len(whole) == len(slots):
            return
        if not ranks.is_first:
            for slot in whole:
                slot.view(vector_N).zero_()
        ranks.assemble(vector_N)

    def _load_packed(self, fragment: _AttachedFragment, ranks: Ranks) -> None:
        packed_W = fragment.vector_N[: sum(fragment.packed_sizes)]
        ranks.broadcast(packed_W)
        slot_words = torch.split(packed_W, fragment.packed_sizes)
        for slot, words_W in zip(fragment.slots, slot_words, strict=True):
            shared = self.shared[slot.name]
            if isinstance(shared, SharedExpertMatrix) and slot.name in self.packed_bits:
                values, scales = packed_views(words_W, slot.shape, self.packed_bits[slot.name])
                shared.load_packed(values, scales, slot.rows)
            else:
                shared.load(words_W.view(slot.shape), slot.rows)

    def _resume_training(self, slots: Iterable[_AttachedSlot]) -> None:
        for slot in slots:
            if slot.name in self._foreign_names:
                continue
            shared = self.shared[slot.name]
            shared.prepare_training()
            if slot.name in self._frozen_names:
                shared.tensor.requires_grad_(True)
                self._frozen_names.remove(slot.name)

    def _drop_diverged_state(self, tensor: Tensor) -> None:
        """Drops optimizer state that is not finite, or the next step would diverge again."""
        for optimizer in self.optimizers:
            state = optimizer.state.get(tensor, {})
            moments = [value for value in state.values() if isinstance(value, Tensor)]
            if not all(map(_is_finite, moments)):
                del optimizer.state[tensor]


def _is_finite(moment: Tensor) -> bool:
    values = moment.coalesce().values() if moment.is_sparse else sharding.local_part(moment)
    return bool(values.isfinite().all())
