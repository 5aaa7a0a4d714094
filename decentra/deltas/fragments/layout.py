"""Assigns each parameter to a fragment and to an offset in that fragment's flat vector.

Terms:
- module: a category of parameters (not an `nn.Module`): the dense parameters, the MoE routers, one
  expert or a group of experts.
- fragment: a group of parameters from one module that is synchronised as a unit. A large module has
  several fragments.
- slot: the location of a parameter, or of a range of its rows, in a fragment's vector.
- layout: the list of a model's fragments. The manifest stores its hash.

Each fragment is synchronised separately, as in Streaming DiLoCo (arXiv 2501.18512, section 2.2), so
a delta of the full model never has to be sent or held in memory at once. This module does not
import torch.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from math import prod
from typing import Literal

from pydantic import TypeAdapter

from decentra.config.rules import Rules
from decentra.deltas.fragments.unshared import UnsharedTensors, check_printable
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import DENSE, EXPERTS, ROUTER, FragmentId, ModuleId, expert_module, get_experts

# The maximum target size of a fragment. A peer holds several copies of a fragment while processing
# it, so this limit bounds memory use.
MAX_ELEMENTS = 4 << 20
# Each fragment is aggregated by one peer, which downloads all deltas for it. Even small models are
# split, so that several peers can share this traffic.
MIN_FRAGMENTS = 8
# Modules below this size are never split. This takes precedence over `MIN_FRAGMENTS`.
MIN_ELEMENTS = 1 << 19
# Some messages list all fragments, so this approximate cap bounds their size. It takes precedence
# over `MAX_ELEMENTS`.
MAX_FRAGMENTS = 256

LARGE_MODEL_ELEMENTS = 1 << 26  # above this size, peers avoid extra in-memory copies
LORA_SCALE = "lora.scale"  # the key of the LoRA scale in `Layout.frozen`

# Limits for validating an untrusted layout from an organiser.
MAX_DIMENSIONS = 8
# A stacked expert tensor counts once per expert. The largest MoE models reach a fifth of this.
MAX_TENSORS = 1 << 20

APPROXIMATE_MARK = "~"  # prefixes samples in `Layout.frozen` that come from a quantized layer

_EXPERT_NAME = re.compile(r"\.mlp\.experts\.(\d+)\.")
_ROUTER_NAME = re.compile(r"\.mlp\.gate\.weight$")
# Name components added by DDP, Opacus, torch.compile, checkpointing and PEFT's default adapter.
_WRAPPER_NAMES = re.compile(
    r"^(?:_?module\.)+|_orig_mod\.|_checkpoint_wrapped_module\.|\.default(?=\.|$)"
)

Transfer = Literal["snapshot", "shift", "load", "load-packed", "swap"]
"""An operation that transfers values between a model and a fragment's vector.

"snapshot" copies the weights into the vector. "shift" adds the vector to the weights. "load"
replaces the weights with the vector. "load-packed" loads frozen experts from a vector that holds
them in quantized form (`models.moe.packing`). "swap" exchanges the weights and the vector.
"""


@dataclass(frozen=True, slots=True)
class Slot:
    """The location of a parameter, or of a range of its rows, in a fragment's vector.

    Attributes:
        name: The parameter's name.
        shape: The shape of the values stored in this slot.
        offset: The index of the slot's first element in the vector. Storage is row-major.
        rows: The index of the slot's first row and the parameter's total number of rows, or None
            if the slot holds the whole parameter.
    """

    name: str
    shape: tuple[int, ...]
    offset: int = 0
    rows: tuple[int, int] | None = None

    @property
    def size(self) -> int:
        """The number of elements."""
        return prod(self.shape)

    @property
    def first_row(self) -> int:
        """The row of the parameter at which the slot begins."""
        return 0 if self.rows is None else self.rows[0]

    @property
    def full_shape(self) -> tuple[int, ...]:
        """The shape of the full parameter."""
        return self.shape if self.rows is None else (self.rows[1], *self.shape[1:])


@dataclass(frozen=True)
class Fragment:
    """The unit of synchronisation: a subset of one module's parameters as a flat fp32 vector.

    Attributes:
        id: The module and an index, such as "dense/0".
        module: The module that the parameters belong to.
        slots: The slots, sorted by offset. In a group of experts, each expert's slots are
            contiguous and all experts have the same number of slots.
        num_elements: The length of the vector.
    """

    id: FragmentId
    module: ModuleId
    slots: tuple[Slot, ...]
    num_elements: int

    def __hash__(self) -> int:
        # Fragments are used as cache keys, and hashing hundreds of slots would be slow.
        return hash(self.id)

    @cached_property
    def parts(self) -> tuple[Fragment, ...]:
        """The sub-fragments that have their own aggregation weights in the outer step.

        A group of experts has one part per expert, and any other fragment is a single part.
        Slot offsets are relative to the start of the part.
        """
        num_experts = len(get_experts(self.module))
        if num_experts < 2:
            return (self,)
        num_slots = len(self.slots) // num_experts
        parts = []
        for index in range(num_experts):
            slots = self.slots[index * num_slots : (index + 1) * num_slots]
            parts.append(_place_slots(self.id, self.module, slots))
        return tuple(parts)

    @cached_property
    def tensors(self) -> tuple[Fragment, ...]:
        """One sub-fragment for each slot."""
        return tuple(_place_slots(self.id, DENSE, [slot]) for slot in self.slots)

    @property
    def spans(self) -> tuple[tuple[int, int], ...]:
        """The (start, length) of each of the `parts` in the vector."""
        spans = []
        for index, part in enumerate(self.parts):
            first_slot = self.slots[index * len(part.slots)]
            spans.append((first_slot.offset, part.num_elements))
        return tuple(spans)


@dataclass(frozen=True, slots=True)
class Layout:
    """The partition of a model into fragments, which is identical on every peer of a run.

    Attributes:
        fragments: The fragments, in a deterministic order.
        frozen: The names and sample values of some frozen matrices, used to verify that a peer has
            loaded the correct base model. See `models.sharing.frozen_samples`.
        model_settings: The (key, value) pairs of the model settings that affect how the weights are
            interpreted. See `models.hf.model_settings` and `models.sharing.layer_settings`.
        unshared: The tensors that are not synchronised, in a run with a custom training loop.
    """

    fragments: tuple[Fragment, ...]
    frozen: tuple[tuple[str, str], ...] = ()
    model_settings: tuple[tuple[str, str], ...] = ()
    unshared: UnsharedTensors = field(default_factory=UnsharedTensors)

    def __getitem__(self, fragment_id: FragmentId) -> Fragment:
        for fragment in self.fragments:
            if fragment.id == fragment_id:
                return fragment
        raise KeyError(fragment_id)

    @property
    def num_elements(self) -> int:
        """The total number of elements in all fragments."""
        return sum(fragment.num_elements for fragment in self.fragments)

    @property
    def is_large(self) -> bool:
        """Whether the model is large enough that peers should avoid extra in-memory copies."""
        return self.num_elements > LARGE_MODEL_ELEMENTS

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of all parameters, by name."""
        shapes = {}
        for fragment in self.fragments:
            for slot in fragment.slots:
                shapes[slot.name] = slot.full_shape
        return shapes


# Parameter names.


def unwrapped_name(name: str) -> str:
    """Strips the components that model wrappers such as DDP add to a tensor name."""
    return _WRAPPER_NAMES.sub("", name)


def get_parameter_module(name: str) -> ModuleId:
    """Returns the module ID for a parameter name in the Qwen3-MoE checkpoint format."""
    expert_match = _EXPERT_NAME.search(name)
    if expert_match:
        return expert_module(int(expert_match.group(1)))
    return ROUTER if _ROUTER_NAME.search(name) else DENSE


def get_custom_parameter_module(name: str, experts: str) -> ModuleId:
    """Returns the module ID for a parameter of a user-defined model.

    Args:
        name: The parameter's name.
        experts: The name of the `nn.Module`s that contain the experts. Each container has either
            one numbered child per expert or stacked tensors with one row per expert. For stacked
            tensors, the result is `EXPERTS`.
    """
    path = name.split(".")
    if experts not in path:
        return DENSE
    children = path[path.index(experts) + 1 :]
    if children and children[0].isdecimal():
        return expert_module(int(children[0]))
    return EXPERTS


# Building a layout.

# Slots that must be assigned to the same fragment: the same rows of one tensor in every expert.
_Piece = list[Slot]


def build_layout(
    parameters: Iterable[tuple[str, tuple[int, ...]]],
    *,
    get_module: Callable[[str], ModuleId] = get_parameter_module,
    groups: Sequence[Sequence[int]] = (),
) -> Layout:
    """Partitions a model into fragments of similar size.

    Adjacent layers are assigned to different fragments, like the strided fragments of Streaming
    DiLoCo (section 2.2). If one fragment misses a round, the stale layers are therefore spread
    across the model.

    Args:
        parameters: The (name, shape) of each parameter, in any order.
        get_module: A function that maps a parameter name to its module ID.
        groups: Groups of consecutively numbered experts that share fragments. Each ungrouped
            expert gets separate fragments.

    Raises:
        ConfigError: If there are no parameters.
    """
    slots_by_module = _slots_by_module(parameters, get_module, groups)
    if not slots_by_module:
        raise ConfigError("the model has no parameters")

    num_elements = sum(_size(slots) for slots in slots_by_module.values())
    target_size = max(MIN_ELEMENTS, num_elements // MIN_FRAGMENTS)
    target_size = min(target_size, MAX_ELEMENTS)
    target_size = max(target_size, num_elements // MAX_FRAGMENTS)

    fragments = []
    for module in sorted(slots_by_module, key=_module_order):
        num_experts = max(1, len(get_experts(module)))
        slots_by_fragment = _cut_module(slots_by_module[module], num_experts, target_size)
        for index, slots in enumerate(slots_by_fragment):
            fragments.append(_place_slots(FragmentId(f"{module}/{index}"), module, slots))
    return Layout(tuple(fragments))


def _slots_by_module(
    parameters: Iterable[tuple[str, tuple[int, ...]]],
    get_module: Callable[[str], ModuleId],
    groups: Sequence[Sequence[int]],
) -> dict[ModuleId, list[Slot]]:
    """Returns the slots of each module or group, sorted by expert and then by name."""
    slots: list[tuple[ModuleId, Slot]] = []
    for name, shape in parameters:
        slots += _parameter_slots(name, tuple(shape), get_module(name))

    def by_expert_and_name(
        pair: tuple[ModuleId, Slot],
    ) -> tuple[tuple[int, ...], str, tuple[int, ...]]:
        module, slot = pair
        return get_experts(module), slot.name, slot.shape

    slots.sort(key=by_expert_and_name)

    num_slots = Counter(get_experts(module) for module, _ in slots)
    group_modules = {}
    for group in groups:
        # A user-defined model may have experts of different types, which cannot share a fragment.
        is_uniform = len({num_slots[(expert,)] for expert in group}) == 1
        if is_uniform:
            for expert in group:
                group_modules[expert_module(expert)] = expert_module(group[0], group[-1])

    slots_by_module: dict[ModuleId, list[Slot]] = {}
    for module, slot in slots:
        slots_by_module.setdefault(group_modules.get(module, module), []).append(slot)
    return slots_by_module


def _parameter_slots(
    name: str, shape: tuple[int, ...], module: ModuleId
) -> list[tuple[ModuleId, Slot]]:
    """Returns one slot for a parameter, or one slot per expert for a stacked expert tensor."""
    if module != EXPERTS:
        return [(module, Slot(name, shape))]
    num_experts = shape[0]
    slots = []
    for expert in range(num_experts):
        slot = Slot(name, (1, *shape[1:]), rows=(expert, num_experts))
        slots.append((expert_module(expert), slot))
    return slots


def _module_order(module: ModuleId) -> tuple[int, int, str]:
    """Returns a sort key that puts the dense module first and the experts last, by index."""
    experts = get_experts(module)
    if experts:
        return (2, experts[0], module)
    return (0 if module == DENSE else 1, 0, module)


def _cut_module(slots: list[Slot], num_experts: int, target_size: int) -> list[list[Slot]]:
    """Splits a module into one slot list per fragment. Each list covers all of its experts."""
    num_fragments = _ceil_div(_size(slots), target_size)
    if num_fragments < 2:
        return [slots]

    slots_per_expert = len(slots) // num_experts
    pieces: list[_Piece] = []
    for index in range(slots_per_expert):
        pieces += _split_rows(slots[index::slots_per_expert], target_size // 2)

    # Greedily assign the largest piece to the smallest fragment, which distributes equally sized
    # layers round-robin.
    pieces.sort(key=lambda piece: (-_size(piece), _piece_order(piece)))
    bins: list[list[_Piece]] = [[] for _ in range(min(num_fragments, len(pieces)))]
    for piece in pieces:
        min(bins, key=_size_key).append(piece)

    fragments = []
    for bin_pieces in bins:
        bin_pieces.sort(key=_piece_order)
        fragment_slots: list[Slot] = []
        for expert in range(num_experts):
            fragment_slots += [piece[expert] for piece in bin_pieces]
        fragments.append(fragment_slots)
    return fragments


def _split_rows(piece: _Piece, max_size: int) -> list[_Piece]:
    """Splits a piece by rows into pieces of at most roughly `max_size` elements."""
    num_rows = min(slot.shape[0] if slot.shape else 1 for slot in piece)
    num_pieces = min(_ceil_div(_size(piece), max_size), num_rows)
    if num_pieces < 2:
        return [piece]
    pieces = []
    for index in range(num_pieces):
        pieces.append([_row_range(slot, index, num_pieces) for slot in piece])
    return pieces


def _row_range(slot: Slot, index: int, num_ranges: int) -> Slot:
    start = index * slot.shape[0] // num_ranges
    end = (index + 1) * slot.shape[0] // num_ranges
    shape = (end - start, *slot.shape[1:])
    return replace(slot, shape=shape, rows=(slot.first_row + start, slot.full_shape[0]))


def _size_key(pieces: Sequence[_Piece]) -> tuple[bool, int]:
    """Returns a sort key that orders fragments by size, with fragments without pieces first."""
    return bool(pieces), sum(_size(piece) for piece in pieces)


def _piece_order(piece: _Piece) -> tuple[str, tuple[int, int]]:
    return piece[0].name, piece[0].rows or (0, 0)


def _size(slots: Iterable[Slot]) -> int:
    return sum(slot.size for slot in slots)


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _place_slots(fragment_id: FragmentId, module: ModuleId, slots: Iterable[Slot]) -> Fragment:
    placed_slots = []
    offset = 0
    for slot in slots:
        placed_slots.append(replace(slot, offset=offset))
        offset += slot.size
    return Fragment(fragment_id, module, tuple(placed_slots), num_elements=offset)


# Layout serialization.


def pack_layout(
    shared: Iterable[tuple[str, tuple[int, ...], ModuleId]],
    frozen: Mapping[str, str],
    model_settings: Mapping[str, str] | None = None,
    unshared: UnsharedTensors | None = None,
) -> bytes:
    """Serializes a layout deterministically, so that the manifest can identify it by its hash.

    Args:
        shared: The name, shape and module of each synchronised tensor, in any order.
        frozen: Sample values of frozen matrices, by name.
        model_settings: The model settings that affect how the weights are interpreted.
        unshared: The tensors that are not synchronised.
    """
    contents: dict[str, object] = {"shared": sorted(shared), "frozen": frozen}
    if unshared is not None:
        contents["unshared"] = asdict(unshared)
    if model_settings:
        contents["meaning"] = model_settings
    return json.dumps(contents, separators=(",", ":"), sort_keys=True).encode()


def unpack_layout(data: bytes, rules: Rules) -> Layout:
    """Validates and deserializes untrusted bytes created by `pack_layout`.

    Raises:
        IntegrityError: If the data is malformed or the model is larger than the manifest declares.
    """
    try:
        return _parse_layout(data, rules)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, ConfigError) as error:
        raise IntegrityError(
            f"the layout of run '{rules.name}' cannot be read: {error!s:.300}"
        ) from None


def _parse_layout(data: bytes, rules: Rules) -> Layout:
    contents = json.loads(data)
    shapes = []
    modules = {}
    for name, shape, module in contents["shared"]:
        shapes.append((check_printable(str(name)), tuple(int(size) for size in shape)))
        modules[str(name)] = ModuleId(str(module))
    _check_size(shapes, rules.weights.num_values)
    _check_experts(shapes, modules, rules.experts.num_experts)
    layout = build_layout(shapes, get_module=modules.__getitem__, groups=rules.experts.groups)
    frozen = tuple((str(name), str(sample)) for name, sample in contents["frozen"].items())
    model_settings = tuple(
        (str(key), str(value)) for key, value in contents.get("meaning", {}).items()
    )
    unshared = TypeAdapter(UnsharedTensors).validate_python(contents.get("unshared", {}))
    return replace(layout, frozen=frozen, model_settings=model_settings, unshared=unshared)


def _check_size(shapes: Sequence[tuple[str, tuple[int, ...]]], num_announced: int) -> None:
    for _, shape in shapes:
        if any(size < 0 for size in shape):
            raise ValueError("a tensor has a negative size")
        if len(shape) > MAX_DIMENSIONS:
            raise ValueError(f"a tensor has more than {MAX_DIMENSIONS} dimensions")
    if sum(prod(shape) for _, shape in shapes) > num_announced:
        raise ValueError(f"more than the {num_announced} values that the manifest declares")


def _check_experts(
    shapes: Sequence[tuple[str, tuple[int, ...]]],
    modules: Mapping[str, ModuleId],
    num_experts: int,
) -> None:
    """Raises ValueError if an expert index is invalid or the layout would have too many slots."""
    num_tensors = 0
    for name, shape in shapes:
        module = modules[name]
        experts = []
        if module == EXPERTS:
            if not shape:
                raise ValueError(f"{name!r:.80} does not have one row per expert")
            experts = [shape[0] - 1]
        elif module.startswith("expert."):
            experts = [int(number) for number in module.split(".")[1:]]
        if not all(0 <= expert < num_experts for expert in experts):
            raise ValueError(f"{name!r:.80} belongs to an expert that is not in the manifest")
        num_tensors += shape[0] if module == EXPERTS else 1
    if num_tensors > MAX_TENSORS:
        raise ValueError(f"expected at most {MAX_TENSORS} tensors, got {num_tensors}")
