"""Assigns each parameter to a fragment, and to a place in that fragment's flat vector. No torch.

Parameters belong to *modules*: the dense parameters, the routers, an expert or a group of experts.
A large module is cut into several *fragments*. Each fragment is synchronised on its own, as in
Streaming DiLoCo (arXiv 2501.18512, section 2.2), so neither the network nor the memory ever has to
hold a delta of the whole model.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from math import prod
from typing import Literal

from pydantic import TypeAdapter

from decentra.config import Manifest
from decentra.deltas.fragments.unshared import UnsharedTensors, check_printable
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import DENSE, EXPERTS, ROUTER, FragmentId, ModuleId, expert_module, experts_of

# The size of fragments. A peer needs memory for several copies of one fragment at a time.
MAX_ELEMENTS = 4 << 20
# A fragment's reducer receives it from every peer, so even a small model has several.
MIN_FRAGMENTS = 8
# A module below this size is never cut. This overrides `MIN_FRAGMENTS`.
MIN_ELEMENTS = 1 << 19
# Approximate. Some messages name all fragments, so this overrides `MAX_ELEMENTS`.
MAX_FRAGMENTS = 256

LARGE_MODEL_ELEMENTS = 1 << 26  # see `Layout.is_large`
LORA_SCALE = "lora.scale"  # its name among the samples of frozen values

# Bounds on a layout that comes from an organiser.
MAX_DIMENSIONS = 8
MAX_TENSORS = 1 << 20  # each expert's count separately; the largest mixtures have a fifth of this

APPROXIMATE_MARK = "~"  # begins a sample in `Layout.frozen` that is from a quantized layer

_EXPERT_NAME = re.compile(r"\.mlp\.experts\.(\d+)\.")
_ROUTER_NAME = re.compile(r"\.mlp\.gate\.weight$")
# The parts that DDP, Opacus, torch.compile, checkpointing and PEFT's first adapter add to a name.
_WRAPPER_NAMES = re.compile(
    r"^(?:_?module\.)+|_orig_mod\.|_checkpoint_wrapped_module\.|\.default(?=\.|$)"
)

Transfer = Literal["snapshot", "shift", "load", "load-packed", "swap"]
"""A way to move values between a model and a fragment's vector.

"snapshot" copies the weights into the vector. "shift" adds the vector to the weights. "load"
replaces the weights with the vector. "load-packed" does so for frozen experts, which the vector has
in their few bits (`models.moe.packing`). "swap" exchanges the weights and the vector.
"""


@dataclass(frozen=True, slots=True)
class Slot:
    """The place of a parameter, or of some of its rows, in a fragment's vector.

    Attributes:
        name: The parameter's name.
        shape: The shape of what is in this slot.
        offset: The index of its first element in the vector. Elements are in row-major order.
        rows: The slot's first row and the parameter's number of rows. None if the slot has the
            whole parameter.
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
    def whole_shape(self) -> tuple[int, ...]:
        """The shape of the parameter, with all its rows."""
        return self.shape if self.rows is None else (self.rows[1], *self.shape[1:])


@dataclass(frozen=True)
class Fragment:
    """The unit of exchange: some parameters of one module, as one flat fp32 vector.

    Attributes:
        id: The module and an index, such as "dense/0".
        module: The module that the parameters belong to.
        slots: In the order of the vector. In a group of experts, one expert follows the other,
            and all have the same number of slots.
        num_elements: The length of the vector.
    """

    id: FragmentId
    module: ModuleId
    slots: tuple[Slot, ...]
    num_elements: int

    def __hash__(self) -> int:
        # Fragments are keys of caches, and hashing hundreds of slots would be slow.
        return hash(self.id)

    @cached_property
    def parts(self) -> tuple[Fragment, ...]:
        """The parts that the outer step weighs separately: each expert, or else the fragment.

        The offsets of a part count from its own start.
        """
        num_experts = len(experts_of(self.module))
        if num_experts < 2:
            return (self,)
        num_slots = len(self.slots) // num_experts
        parts = []
        for index in range(num_experts):
            slots = self.slots[index * num_slots : (index + 1) * num_slots]
            parts.append(_place_slots(self.id, self.module, slots))
        return tuple(parts)

    @property
    def spans(self) -> tuple[tuple[int, int], ...]:
        """The start and the length of each of the `parts` in the vector."""
        spans = []
        for index, part in enumerate(self.parts):
            first_slot = self.slots[index * len(part.slots)]
            spans.append((first_slot.offset, part.num_elements))
        return tuple(spans)


@dataclass(frozen=True, slots=True)
class Layout:
    """All fragments of a model. It is the same on every peer of a run.

    Attributes:
        fragments: In a fixed order.
        frozen: The names and samples of some matrices that are not trained, by which the sidecar
            recognises the base model. See `models.sharing.shared.frozen_samples`.
        meaning: The settings that decide what the weights mean, each as its key and its value. See
            `models.hf.meaning` and `models.sharing.layer_settings`.
        unshared: In a run of own loops, the model's other tensors.
    """

    fragments: tuple[Fragment, ...]
    frozen: tuple[tuple[str, str], ...] = ()
    meaning: tuple[tuple[str, str], ...] = ()
    unshared: UnsharedTensors = field(default_factory=UnsharedTensors)

    def __getitem__(self, fragment_id: FragmentId) -> Fragment:
        for fragment in self.fragments:
            if fragment.id == fragment_id:
                return fragment
        raise KeyError(fragment_id)

    @property
    def num_elements(self) -> int:
        """The number of values that peers share."""
        return sum(fragment.num_elements for fragment in self.fragments)

    @property
    def is_large(self) -> bool:
        """Whether the model is so large that a peer has little memory for copies of it."""
        return self.num_elements > LARGE_MODEL_ELEMENTS

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of all parameters, by name."""
        shapes = {}
        for fragment in self.fragments:
            for slot in fragment.slots:
                shapes[slot.name] = slot.whole_shape
        return shapes


# Names.


def unwrapped_name(name: str) -> str:
    """Returns a tensor's name without what wrappers of the model have added to it."""
    return _WRAPPER_NAMES.sub("", name)


def module_of_parameter(name: str) -> ModuleId:
    """Returns the module of a parameter that is named as in a Qwen3-MoE checkpoint."""
    expert_match = _EXPERT_NAME.search(name)
    if expert_match:
        return expert_module(int(expert_match.group(1)))
    return ROUTER if _ROUTER_NAME.search(name) else DENSE


def module_of_custom_parameter(name: str, experts: str) -> ModuleId:
    """Returns the module of a parameter of a user's own model.

    Args:
        name: The parameter's name.
        experts: The name of the `nn.Module`s that hold the experts. These have either a numbered
            child for each expert, or tensors with a row for each, for which `EXPERTS` is returned.
    """
    path = name.split(".")
    if experts not in path:
        return DENSE
    children = path[path.index(experts) + 1 :]
    if children and children[0].isdecimal():
        return expert_module(int(children[0]))
    return EXPERTS


# Building a layout.

# Slots that are never separated: the same rows of one tensor, for each expert.
_Piece = list[Slot]


def build_layout(
    parameters: Iterable[tuple[str, tuple[int, ...]]],
    *,
    module_of: Callable[[str], ModuleId] = module_of_parameter,
    groups: Sequence[Sequence[int]] = (),
) -> Layout:
    """Cuts a model into fragments of similar size.

    Neighbouring layers go to different fragments, like the strided fragments of Streaming DiLoCo
    (section 2.2). So when a fragment misses a round, no stretch of the network lags as a whole.

    Args:
        parameters: The name and shape of each. Their order does not matter.
        module_of: Returns a parameter's module.
        groups: Experts with consecutive numbers that travel together. Others travel alone.

    Raises:
        ConfigError: There are no parameters.
    """
    slots_by_module = _slots_by_module(parameters, module_of, groups)
    if not slots_by_module:
        raise ConfigError("the model has no parameters")

    num_elements = sum(_size(slots) for slots in slots_by_module.values())
    target_size = max(MIN_ELEMENTS, num_elements // MIN_FRAGMENTS)
    target_size = min(target_size, MAX_ELEMENTS)
    target_size = max(target_size, num_elements // MAX_FRAGMENTS)

    fragments = []
    for module in sorted(slots_by_module, key=_module_order):
        num_experts = max(1, len(experts_of(module)))
        slots_by_fragment = _cut_module(slots_by_module[module], num_experts, target_size)
        for index, slots in enumerate(slots_by_fragment):
            fragments.append(_place_slots(FragmentId(f"{module}/{index}"), module, slots))
    return Layout(tuple(fragments))


def _slots_by_module(
    parameters: Iterable[tuple[str, tuple[int, ...]]],
    module_of: Callable[[str], ModuleId],
    groups: Sequence[Sequence[int]],
) -> dict[ModuleId, list[Slot]]:
    """Returns the slots of each module or group, sorted by expert and then by name."""
    slots: list[tuple[ModuleId, Slot]] = []
    for name, shape in parameters:
        slots += _slots_of_parameter(name, tuple(shape), module_of(name))

    def by_expert_and_name(
        pair: tuple[ModuleId, Slot],
    ) -> tuple[tuple[int, ...], str, tuple[int, ...]]:
        module, slot = pair
        return experts_of(module), slot.name, slot.shape

    slots.sort(key=by_expert_and_name)

    num_slots = Counter(experts_of(module) for module, _ in slots)
    group_modules = {}
    for group in groups:
        # A user's own model may have several kinds of experts, which cannot share a fragment.
        are_alike = len({num_slots[(expert,)] for expert in group}) == 1
        if are_alike:
            for expert in group:
                group_modules[expert_module(expert)] = expert_module(group[0], group[-1])

    slots_by_module: dict[ModuleId, list[Slot]] = {}
    for module, slot in slots:
        slots_by_module.setdefault(group_modules.get(module, module), []).append(slot)
    return slots_by_module


def _slots_of_parameter(
    name: str, shape: tuple[int, ...], module: ModuleId
) -> list[tuple[ModuleId, Slot]]:
    """Returns one slot, or one for each expert if the tensor has a row for each."""
    if module != EXPERTS:
        return [(module, Slot(name, shape))]
    num_experts = shape[0]
    slots = []
    for expert in range(num_experts):
        slot = Slot(name, (1, *shape[1:]), rows=(expert, num_experts))
        slots.append((expert_module(expert), slot))
    return slots


def _module_order(module: ModuleId) -> tuple[int, int, str]:
    """Sorts the dense module first, and experts last and by number."""
    experts = experts_of(module)
    if experts:
        return (2, experts[0], module)
    return (0 if module == DENSE else 1, 0, module)


def _cut_module(slots: list[Slot], num_experts: int, target_size: int) -> list[list[Slot]]:
    """Returns the slots of each fragment. Every expert of the module is in every fragment."""
    num_fragments = _ceil_div(_size(slots), target_size)
    if num_fragments < 2:
        return [slots]

    slots_per_expert = len(slots) // num_experts
    pieces: list[_Piece] = []
    for index in range(slots_per_expert):
        pieces += _split_rows(slots[index::slots_per_expert], target_size // 2)

    # The largest piece goes to the emptiest fragment. Equal layers are thus dealt out in turn.
    pieces.sort(key=lambda piece: (-_size(piece), _piece_order(piece)))
    bins: list[list[_Piece]] = [[] for _ in range(min(num_fragments, len(pieces)))]
    for piece in pieces:
        min(bins, key=_fullness).append(piece)

    fragments = []
    for bin_pieces in bins:
        bin_pieces.sort(key=_piece_order)
        fragment_slots: list[Slot] = []
        for expert in range(num_experts):
            fragment_slots += [piece[expert] for piece in bin_pieces]
        fragments.append(fragment_slots)
    return fragments


def _split_rows(piece: _Piece, max_size: int) -> list[_Piece]:
    """Splits a piece by rows into pieces of about `max_size` elements at most."""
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
    return replace(slot, shape=shape, rows=(slot.first_row + start, slot.whole_shape[0]))


def _fullness(pieces: Sequence[_Piece]) -> tuple[bool, int]:
    """A fragment without pieces is emptier than one with a piece of no elements."""
    return bool(pieces), sum(_size(piece) for piece in pieces)


def _piece_order(piece: _Piece) -> tuple[str, tuple[int, int]]:
    return piece[0].name, piece[0].rows or (0, 0)


def _size(slots: Iterable[Slot]) -> int:
    return sum(slot.size for slot in slots)


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _place_slots(fragment_id: FragmentId, module: ModuleId, slots: Iterable[Slot]) -> Fragment:
    placed = []
    offset = 0
    for slot in slots:
        placed.append(replace(slot, offset=offset))
        offset += slot.size
    return Fragment(fragment_id, module, tuple(placed), num_elements=offset)


# The layout as a file of a run.


def pack_layout(
    shared: Iterable[tuple[str, tuple[int, ...], ModuleId]],
    frozen: Mapping[str, str],
    meaning: Mapping[str, str] | None = None,
    unshared: UnsharedTensors | None = None,
) -> bytes:
    """Returns the blob whose digest is in the manifest. Equal models give equal bytes.

    Args:
        shared: The name, shape and module of each shared tensor, in any order.
        frozen: The samples for `Layout.frozen`.
        meaning: The settings for `Layout.meaning`.
        unshared: See `Layout`.
    """
    contents: dict[str, object] = {"shared": sorted(shared), "frozen": frozen}
    if unshared is not None:
        contents["unshared"] = asdict(unshared)
    if meaning:
        contents["meaning"] = meaning
    return json.dumps(contents, separators=(",", ":"), sort_keys=True).encode()


def unpack_layout(data: bytes, manifest: Manifest) -> Layout:
    """Builds the layout that a blob from `pack_layout` describes. The blob is not trusted.

    Raises:
        IntegrityError: The blob is malformed, or its model is larger than the manifest announces.
    """
    try:
        return _parse_layout(data, manifest)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, ConfigError) as error:
        raise IntegrityError(
            f"the layout that run '{manifest.name}' names cannot be read: {error!s:.300}"
        ) from None


def _parse_layout(data: bytes, manifest: Manifest) -> Layout:
    contents = json.loads(data)
    shapes = []
    modules = {}
    for name, shape, module in contents["shared"]:
        shapes.append((check_printable(str(name)), tuple(int(size) for size in shape)))
        modules[str(name)] = ModuleId(str(module))
    _check_size(shapes, manifest)
    _check_experts(shapes, modules, manifest)
    layout = build_layout(shapes, module_of=modules.__getitem__, groups=manifest.expert_groups())
    frozen = tuple((str(name), str(sample)) for name, sample in contents["frozen"].items())
    meaning = tuple((str(key), str(value)) for key, value in contents.get("meaning", {}).items())
    unshared = TypeAdapter(UnsharedTensors).validate_python(contents.get("unshared", {}))
    return replace(layout, frozen=frozen, meaning=meaning, unshared=unshared)


def _check_size(shapes: Sequence[tuple[str, tuple[int, ...]]], manifest: Manifest) -> None:
    for _, shape in shapes:
        if any(size < 0 for size in shape):
            raise ValueError("a negative size")
        if len(shape) > MAX_DIMENSIONS:
            raise ValueError(f"a tensor with more than {MAX_DIMENSIONS} dimensions")
    num_announced = manifest.model.size.trainable_dense + manifest.model.size.trainable_experts
    if sum(prod(shape) for _, shape in shapes) > num_announced:
        raise ValueError(f"it has more than the {num_announced} values that the run announces")


def _check_experts(
    shapes: Sequence[tuple[str, tuple[int, ...]]],
    modules: Mapping[str, ModuleId],
    manifest: Manifest,
) -> None:
    """Bounds the number of slots that `build_layout` would make."""
    num_tensors = 0
    for name, shape in shapes:
        module = modules[name]
        experts = []
        if module == EXPERTS:
            if not shape:
                raise ValueError(f"{name!r:.80} has no row for each expert")
            experts = [shape[0] - 1]
        elif module.startswith("expert."):
            experts = [int(number) for number in module.split(".")[1:]]
        if not all(0 <= expert < manifest.model.num_experts for expert in experts):
            raise ValueError(f"{name!r:.80} is of an expert that the run does not announce")
        num_tensors += shape[0] if module == EXPERTS else 1
    if num_tensors > MAX_TENSORS:
        raise ValueError(f"it has {num_tensors} tensors, where {MAX_TENSORS} are the most")
