"""Copies weights between a PyTorch model and the flat fp32 vectors that peers synchronise.

Each peer has a training process (the trainer) and a networking process (the sidecar). This code
runs in the trainer whenever the sidecar needs the local weights to compute a delta, or has new
weights to apply. Like DDP's gradient buckets, the tensors are flattened into a few large vectors,
called fragments, which both processes can access. A slot is one tensor, or a range of its rows,
within a fragment.

In this module, "shared" always means synchronised across peers. The subclasses of `SharedTensor`
handle buffers, FSDP2 shards and MoE experts.

In an MoE, a peer may train only some of the experts. The other experts are frozen: they have no
gradients and may be stored quantized. The sidecar can quantize them in advance, and then passes
their fragment in "packed" form, as quantized values and scales instead of fp32 values.

This module performs no I/O.

Shapes: M elements in all shared tensors, N elements in a fragment, W words in a packed fragment.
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

# Samples of the frozen matrices are compared to detect a trainer with a different base model.
MAX_SAMPLED_MATRICES = 4096  # only MoE models exceed this limit
NUM_SAMPLED_ROWS = 16  # rows sampled per matrix

FLOAT_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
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
        own_values = torch.empty_like(values)
        self.copy_to(own_values, rows)
        self.load(values, rows)
        values.copy_(own_values)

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
    remaining_ids = ids_of_chosen(model, parameters)  # tied weights use their first name only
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


def ids_of_chosen(model: nn.Module, parameters: Iterable[object] | None) -> set[int]:
    """Returns the `id` of each tensor in `parameters`, or of each trainable parameter if None."""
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


def frozen_matrices(
    model: nn.Module, shared: Mapping[str, ModelTensor]
) -> dict[str, tuple[Any, Tensor]]:
    """Returns up to `MAX_SAMPLED_MATRICES` weight matrices that are not in `shared`.

    The matrices are ordered by a hash of their names. Peers therefore select the same matrices,
    even if they load the model at different precisions.

    Returns:
        A (module, parameter) pair per matrix, keyed by parameter name.
    """
    shared_ids = {id(tensor.tensor) for tensor in shared.values()}
    matrices = {}
    for path, owner in model.named_modules():
        if "original_module" in path.split("."):  # unused, PEFT runs the `modules_to_save` copy
            continue
        for key, parameter in owner.named_parameters(recurse=False):
            if id(parameter) not in shared_ids and parameter.ndim > 1 and parameter.numel():
                matrices[tensor_name(path, key)] = (owner, parameter)
    shuffled_names = sorted(matrices, key=lambda name: zlib.crc32(name.encode()))
    return {name: matrices[name] for name in shuffled_names[:MAX_SAMPLED_MATRICES]}


@torch.no_grad()
def frozen_samples(model: nn.Module, shared: Mapping[str, ModelTensor]) -> dict[str, str]:
    """Returns a few values of each frozen matrix as a hex string, for comparing base models.

    A quantized layer is sampled by applying it to unit vectors, and its sample is prefixed with
    `APPROXIMATE_MARK`. Matrices offloaded by `device_map` are on the meta device and are skipped.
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
            unit_vectors.requires_grad_()  # prevents bitsandbytes from repacking weights on a CPU
            bias = 0.0 if layer.bias is None else layer.bias
            samples[name] = APPROXIMATE_MARK + sample_matrix(layer(unit_vectors) - bias)
    return samples


def sample_lora_scale(model: nn.Module) -> dict[str, str]:
    """Returns the scale of the first PEFT LoRA layer, in the format of `frozen_samples`.

    The scale is not stored in any tensor, so comparing matrices would not detect a mismatch.
    """
    for layer in model.modules():
        scales = getattr(layer, "scaling", None)
        if isinstance(scales, dict) and scales:
            first_scale = next(iter(scales.values()))
            return {LORA_SCALE: sample_matrix(torch.tensor([[first_scale]]))}
    return {}


def sample_matrix(matrix: Tensor) -> str:
    """Returns the first diagonal elements of a matrix as a hex string of bf16 values.

    The diagonal is used because it is the same whether or not the matrix is stored transposed.
    """
    diagonal = matrix.detach().flatten(1)[:NUM_SAMPLED_ROWS, :NUM_SAMPLED_ROWS].diagonal()
    bits = diagonal.to("cpu", torch.bfloat16).contiguous().view(torch.int16)
    return bits.numpy().tobytes().hex()


@dataclass(frozen=True, slots=True)
class _AttachedSlot:
    """A row range of a shared tensor, with its offset in a fragment's vector."""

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
    """A fragment's vector in inter-process memory, with the layout of its tensors."""

    vector_N: Tensor
    slots: list[_AttachedSlot]
    packed_sizes: list[int]  # size of each slot in a "load-packed" transfer, in 4-byte words


class SharedModel:
    """Transfers weights between a trainer's model and the flat vectors of its fragments.

    Attributes:
        model: The trainer's model.
        shared: The model's shared tensors, keyed by their names in the run.
        optimizers: The registered optimizers. Their state is discarded when it becomes stale.
        foreign_fragments: The fragments that only other peers train. See `leave_to_others`.
        packed_bits: The bit width of each matrix that the sidecar quantizes while the matrix is
            frozen, keyed by name.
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
        self._foreign_names: frozenset[str] = frozenset()  # tensors that only other peers train
        self._frozen_names: set[str] = set()  # tensors whose `requires_grad` this class disabled

    @property
    def is_attached(self) -> bool:
        """Whether fragment vectors are currently attached."""
        return bool(self._fragments)

    @property
    def is_on_cpu(self) -> bool:
        """Whether any shared parameter is on the CPU, so that training steps use CPU memory."""
        parameters = [shared for shared in self.shared.values() if shared.module == DENSE]
        return any(shared.tensor.device.type == "cpu" for shared in parameters)

    def attach(self, fragments: Sequence[Fragment], vectors: Sequence[Tensor]) -> None:
        """Associates each fragment with its vector in inter-process memory (fp32 [N])."""
        for fragment, vector_N in zip(fragments, vectors, strict=True):
            slots = [_AttachedSlot.of(slot) for slot in fragment.slots]
            packed_sizes = slot_sizes(fragment.slots, self.packed_bits)
            self._fragments[fragment.id] = _AttachedFragment(vector_N, slots, packed_sizes)

    def detach(self) -> None:
        """Drops all references to the inter-process memory."""
        self._fragments = {}

    def release(self) -> None:
        """Detaches the vectors and restores `requires_grad` so that the model can rejoin a run.

        Frozen experts keep their storage format, which may be quantized.
        """
        for name in self._frozen_names:
            self.shared[name].tensor.requires_grad_(True)
        self._frozen_names = set()
        self.detach()

    def leave_to_others(
        self, names: Collection[str], fragments: Collection[FragmentId] = ()
    ) -> None:
        """Stops training the given tensors and frees their gradients and optimizer state.

        Each call replaces the previous set of tensors. A tensor that drops out of the set becomes
        trainable again at the next "load" transfer, which provides its unquantized values.

        Args:
            names: The names of the tensors that only other peers train.
            fragments: The fragments that only other peers train. These fragments may also contain
                rows of tensors that are not in `names`.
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
        """Transfers weights between the model and a fragment's vector.

        Args:
            transfer: The operation. "snapshot" copies the weights into the vector, "shift" adds the
                vector to the weights, "load" and "load-packed" overwrite the weights, and "swap"
                exchanges the two.
            fragment: The ID of the fragment to transfer.
            ranks: This peer's ranks, all of which must call this method. Rank 0's vector is the
                authoritative copy.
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

        # Move the whole vector to or from the GPU at once instead of one tensor at a time.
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
                    if fragment not in self.foreign_fragments:  # only if this peer trains it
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
        """Gathers all shards into rank 0's vector. Replicated tensors keep rank 0's values."""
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
        """Discards non-finite optimizer state, which would make the next step diverge again."""
        for optimizer in self.optimizers:
            state = optimizer.state.get(tensor, {})
            moments = [value for value in state.values() if isinstance(value, Tensor)]
            if not all(map(_is_finite, moments)):
                del optimizer.state[tensor]


def _is_finite(moment: Tensor) -> bool:
    values = moment.coalesce().values() if moment.is_sparse else sharding.local_part(moment)
    return bool(values.isfinite().all())
