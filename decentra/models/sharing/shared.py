"""The tensors of a trainer's model that peers share, and how values get out of and into them.

No I/O. Shapes: M elements of all shared tensors, N of a fragment, W words of a packed one.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import ceil, prod
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from decentra.deltas.fragments.layout import (
    APPROXIMATE_MARK,
    LORA_SCALE,
    Fragment,
    Slot,
    Transfer,
    unwrapped_name,
)
from decentra.errors import ConfigError
from decentra.ids import DENSE, STATISTICS, FragmentId, ModuleId
from decentra.models.moe.experts import Projection
from decentra.models.moe.packing import is_worth_packing, packed_views, slot_sizes
from decentra.models.sharing import sharding
from decentra.models.sharing.staging import copy_to_host, to_device
from decentra.runtime.ranks import Ranks

# Samples of frozen matrices reveal a trainer with another base model.
MAX_SAMPLED_MATRICES = 4096  # only mixtures have more
NUM_SAMPLED_ROWS = 16  # sampled of each

# Samples of trained tensors reveal a loaded checkpoint.
NUM_WATCHED_TENSORS = 8
NUM_WATCHED_VALUES = 64  # in each watched tensor

_FLOAT_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
# The attribute that marks a parameter of each framework whose shards cannot be shared.
_SHARDING_ATTRIBUTES = {"_fsdp_flattened": "FSDP1", "ds_id": "DeepSpeed ZeRO-3"}

Rows = slice | EllipsisType | sharding.Box  # some rows of a tensor, or `...` for all


@dataclass
class SharedTensor:
    """A parameter or buffer that peers share.

    The tensor is looked up at each use, because `model.to` replaces buffers and
    `load_state_dict(assign=True)` replaces parameters.

    Attributes:
        owner: The `nn.Module` that has the tensor.
        key: Its attribute name there.
        module: `DENSE` for a parameter, `STATISTICS` for a running statistic.
        carry: For a 16-bit tensor, the fp32 remainder that rounding has lost. Without it, the next
            delta would undo the part of an update that the tensor is too coarse to hold. It is in
            host memory, because it is twice as large as the tensor.
    """

    owner: nn.Module
    key: str
    module: ModuleId
    carry: Tensor | None = field(init=False, default=None)

    @property
    def tensor(self) -> Tensor:
        tensor: Tensor = getattr(self.owner, self.key)
        return tensor

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.tensor.shape)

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
        """Adds fp32 values to the rows. A variance does not go below zero."""
        tensor = self.tensor
        is_variance = self.key == "running_var"
        if self.carry is None and tensor.dtype == torch.float32 and not is_variance:
            tensor[rows].add_(values.to(tensor.device))
            return
        exact = values.to(tensor.device) + tensor[rows]
        if self.carry is not None:
            exact += to_device(self.carry[rows], exact.device)
        if is_variance:
            exact.clamp_(min=0)
        self.load(exact, rows)

    def load(self, values: Tensor, rows: Rows) -> None:
        """Replaces the rows with fp32 values."""
        tensor = self.tensor
        exact = values.to(tensor.device)
        tensor[rows] = exact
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
    """Returns the trained parameters and the running statistics of their BatchNorm layers.

    Args:
        model: The model. The names in the result do not depend on wrappers such as DDP.
        parameters: The parameters to share. Default: all that have `requires_grad`.
        may_be_empty: Accepts tensors on the meta device.

    Raises:
        ConfigError: There is nothing to share, or a tensor is complex, without values, or sharded
            in another way than by FSDP2.
    """
    sharding.reshard(model)
    chosen_ids = _ids_of_chosen(model, parameters)
    remaining_ids = set(chosen_ids)  # tied weights are shared once, under their first name
    shared: dict[str, SharedTensor] = {}
    for path, owner in model.named_modules():
        tensors = []
        for key, parameter in owner.named_parameters(recurse=False):
            if id(parameter) in remaining_ids:
                remaining_ids.remove(id(parameter))
                tensors.append(_shared_parameter(model, owner, key))
        if _has_shared_statistics(owner, chosen_ids):
            tensors.append(SharedTensor(owner, "running_mean", STATISTICS))
            tensors.append(SharedTensor(owner, "running_var", STATISTICS))
        for tensor in tensors:
            name = _tensor_name(path, tensor.key)
            _check_shareable(name, tensor.tensor, may_be_empty=may_be_empty)
            shared[name] = tensor
    if not any(tensor.module == DENSE for tensor in shared.values()):
        raise ConfigError("nothing to share: no parameter of the model has requires_grad")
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


def _ids_of_chosen(model: nn.Module, parameters: Iterable[object] | None) -> set[int]:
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


def _has_shared_statistics(layer: nn.Module, chosen_ids: Collection[int]) -> bool:
    if not isinstance(layer, _NormBase) or layer.running_mean is None:
        return False
    return layer.weight is None or id(layer.weight) in chosen_ids


def _tensor_name(module_path: str, key: str) -> str:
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
    model: nn.Module, shared: Mapping[str, SharedTensor]
) -> dict[str, tuple[Any, Tensor]]:
    """Lists the matrices that peers do not share, in the same shuffled order in every precision.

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
                matrices[_tensor_name(path, key)] = (owner, parameter)
    shuffled_names = sorted(matrices, key=lambda name: zlib.crc32(name.encode()))
    return {name: matrices[name] for name in shuffled_names[:MAX_SAMPLED_MATRICES]}


@torch.no_grad()
def frozen_samples(model: nn.Module, shared: Mapping[str, SharedTensor]) -> dict[str, str]:
    """Returns a sample of each of the `frozen_matrices`, in the format of `sample_matrix`.

    A quantized layer is sampled through its outputs for unit vectors. Such a sample begins with
    `APPROXIMATE_MARK`. A matrix that `device_map` has offloaded has no values, and so no sample.
    """
    samples = sample_lora_scale(model)
    for name, (layer, parameter) in frozen_matrices(model, shared).items():
        if parameter.is_meta:
            continue
        width = getattr(layer, "in_features", None)
        if parameter.dtype in _FLOAT_DTYPES:
            samples[name] = sample_matrix(sharding.gather_corner(parameter, NUM_SAMPLED_ROWS))
        elif isinstance(width, int):
            unit_vectors = torch.eye(min(NUM_SAMPLED_ROWS, width), width, device=parameter.device)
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


class OverwriteDetector:
    """Notices weights that the user wrote between two steps, such as a loaded checkpoint.

    A delta of such weights would undo the progress of the other peers. A loop that writes after
    every step, for instance to clamp its weights, is left alone.

    Attributes:
        is_replaced: Set by `check`. The owner clears it once the run's weights are loaded again.
    """

    def __init__(self, trained: Sequence[SharedTensor]) -> None:
        self.is_replaced = False
        self._was_written_before = False
        self.watch(trained)

    def watch(self, trained: Sequence[SharedTensor]) -> None:
        """Watches the parameters among these tensors. A forward pass changes the others."""
        parameters = [shared for shared in trained if shared.module == DENSE]
        self._first_parameter = parameters[0]
        self._watched = parameters[:: ceil(len(parameters) / NUM_WATCHED_TENSORS)]
        self.remember()

    def remember(self) -> None:
        """Records a few values. Call it after each step."""
        self._version = self._first_parameter.tensor._version  # noqa: SLF001
        self._remembered = [values.clone() for values in self._samples()]

    def check(self) -> None:
        """Compares the weights with those that were remembered. Call it before each step."""
        is_written = self._first_parameter.tensor._version != self._version  # noqa: SLF001
        # A loop that has evaluated other weights, such as an average, has its own values again.
        if is_written and not self._was_written_before and not self.is_unchanged():
            self.is_replaced = True
        self._was_written_before = is_written

    @contextmanager
    def own_writes(self) -> Iterator[None]:
        """Keeps what the block writes, such as an update, from counting as the user's."""
        was_unchanged = self.is_unchanged()
        yield
        if was_unchanged:
            self._remembered = [values.clone() for values in self._samples()]

    def is_unchanged(self) -> bool:
        """Returns whether the sampled values are those that were remembered."""
        return all(map(torch.equal, self._samples(), self._remembered))

    def _samples(self) -> Iterator[Tensor]:
        """Samples several tensors, because a step changes hardly any row of an embedding."""
        for shared in self._watched:
            values = sharding.local_part(shared.tensor).detach().reshape(-1)
            if len(values):
                yield values[:: ceil(len(values) / NUM_WATCHED_VALUES)]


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
        shared: Its shared tensors, from `shared_tensors`.
        optimizer: Its optimizer, if known. State that would be stale is dropped from it.
        overwrites: Tells whether the user has replaced the trained weights.
        foreign_fragments: From `leave_to_others`.
        packed_bits: The bits of each matrix that the sidecar packs while it is frozen, by name.
    """

    def __init__(
        self,
        model: nn.Module,
        shared: dict[str, SharedTensor],
        optimizer: torch.optim.Optimizer | None,
    ) -> None:
        self.model = model
        self.shared = shared
        self.optimizer = optimizer
        self.overwrites = OverwriteDetector(list(shared.values()))
        self.foreign_fragments: frozenset[FragmentId] = frozenset()
        self.packed_bits: dict[str, int] = {}
        for name, tensor in shared.items():
            if isinstance(tensor, SharedExpertMatrix) and tensor.packed_bits is not None:
                self.packed_bits[name] = tensor.packed_bits
        self._fragments: dict[FragmentId, _AttachedFragment] = {}
        self._foreign_names: frozenset[str] = frozenset()  # only other peers train these
        self._frozen_names: set[str] = set()  # this class has cleared their `requires_grad`
        self._unshared_names: set[str] = set()
        self.find_new_parameters()  # the user has left these out on purpose

    @property
    def is_attached(self) -> bool:
        """Whether the fragments have vectors."""
        return bool(self._fragments)

    @property
    def is_on_cpu(self) -> bool:
        """Whether a step takes host memory, and not that of an accelerator."""
        return any(shared.tensor.device.type == "cpu" for shared in self.shared.values())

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
            if self.optimizer is not None:
                self.optimizer.state.pop(shared.tensor, None)
        self._frozen_names |= self._foreign_names
        trained_names = [name for name in self.shared if name not in self._foreign_names]
        self.overwrites.watch([self.shared[name] for name in trained_names])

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

    def find_new_parameters(self) -> list[str]:
        """Returns the names of parameters that are trained but not shared, each only once.

        They appear when the user unfreezes or replaces layers after the start.
        """
        shared_ids = {id(shared.tensor) for shared in self.shared.values()}
        new_names = []
        for name, parameter in self.model.named_parameters():
            is_unshared = parameter.requires_grad and id(parameter) not in shared_ids
            if is_unshared and name not in self._unshared_names:
                new_names.append(name)
        self._unshared_names.update(new_names)
        return new_names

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
        if self.optimizer is None:
            return
        state = self.optimizer.state.get(tensor, {})
        moments = [value for value in state.values() if isinstance(value, Tensor)]
        if not all(sharding.local_part(moment).isfinite().all() for moment in moments):
            del self.optimizer.state[tensor]
