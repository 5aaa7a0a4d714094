"""Copies weights between a PyTorch model and the flat fp32 vectors that peers synchronise.

Each peer has a training process (the trainer) and a networking process (the sidecar). This code
runs in the trainer whenever the sidecar needs the local weights to compute a delta, or has new
weights to apply. Like DDP's gradient buckets, the tensors are flattened into a few large vectors,
called fragments, which both processes can access. A slot is one tensor, or a range of its rows,
within a fragment.

In this module, "shared" always means synchronised across peers.

In an MoE, a peer may train only some of the experts. The other experts are frozen: they have no
gradients and may be stored quantized. The sidecar can quantize them in advance, and then passes
their fragment in "packed" form, as quantized values and scales instead of fp32 values.

This module performs no I/O.

Shapes: M elements in all shared tensors, N elements in a fragment, W words in a packed fragment.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.layout import Fragment, Slot, Transfer
from decentra.ids import DENSE, FragmentId
from decentra.models.moe.packing import packed_views, slot_sizes
from decentra.models.sharing import sharding
from decentra.models.sharing.staging import copy_to_host, to_device
from decentra.models.sharing.tensors import Rows, ShardedTensor, SharedExpertMatrix, SharedTensor
from decentra.runtime.ranks import Ranks


@dataclass(frozen=True, slots=True)
class _AttachedSlot:
    """A row range of a shared tensor, with its offset in a fragment's vector."""

    name: str
    rows: Rows
    shape: tuple[int, ...]
    offset: int

    @classmethod
    def from_slot(cls, slot: Slot) -> _AttachedSlot:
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
        foreign_fragments: The fragments that only other peers train. See `stop_training`.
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

    def wait_for_device(self) -> None:
        """Blocks until the model's device has finished its queued work."""
        device = next(iter(self.shared.values())).tensor.device
        if device.type != "cpu":
            torch.accelerator.synchronize(device)

    def attach(self, fragments: Sequence[Fragment], vectors: Sequence[Tensor]) -> None:
        """Associates each fragment with its vector in inter-process memory (fp32 [N])."""
        for fragment, vector_N in zip(fragments, vectors, strict=True):
            slots = [_AttachedSlot.from_slot(slot) for slot in fragment.slots]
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

    def stop_training(self, names: Collection[str], fragments: Collection[FragmentId] = ()) -> None:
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
        unsharded_slots = [
            slot for slot in slots if not isinstance(self.shared[slot.name], ShardedTensor)
        ]
        if len(unsharded_slots) == len(slots):
            return
        if not ranks.is_first:
            for slot in unsharded_slots:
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
