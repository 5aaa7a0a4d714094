"""Which parameter belongs to which module and fragment, and where it lies in the fragment's flat
vector. No torch.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import prod

from decentra.config import Manifest
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import DENSE, EXPERTS, ROUTER, FragmentId, ModuleId, expert_module, experts_of

_EXPERT = re.compile(r"\.mlp\.experts\.(\d+)\.")
_ROUTER = re.compile(r"\.mlp\.gate\.weight$")
MAX_ELEMENTS = 4 << 20  # of a fragment: memory is needed for one at a time, several times over
# about; of a very large model they are larger: an offer names them all, and a view the offers of
# many
MAX_FRAGMENTS = 256
SHARE = 8  # and no more than this part of the model: a fragment's reducer gets it from every peer
LARGE_ELEMENTS = 1 << 26  # see ``Layout.is_large``
MAX_DIMENSIONS = 8
MAX_TENSORS = 1 << 20  # with each expert by itself; the largest mixtures have a fifth of it
MIN_ELEMENTS = 1 << 19  # a smaller one is not cut
# DDP and Opacus, torch.compile, PEFT's first adapter
_WRAPPERS = re.compile(r"^(?:_?module\.)+|_orig_mod\.|\.default(?=\.|$)")


@dataclass(frozen=True, slots=True)
class Slot:
    """One parameter inside a fragment, or some of its rows: elements ``offset .. offset + size`` of
    the flat vector, row-major.
    """

    name: str
    shape: tuple[int, ...]
    offset: int = 0
    # the first one, and how many the parameter has; None: all are here
    rows: tuple[int, int] | None = None

    @property
    def size(self) -> int:
        return prod(self.shape)

    @property
    def whole_shape(self) -> tuple[int, ...]:
        """The shape of the parameter, with all its rows."""
        return self.shape if self.rows is None else (self.rows[1], *self.shape[1:])


@dataclass(frozen=True)
class Fragment:
    """The unit of exchange: a fixed set of parameters of one module, laid out as one flat fp32
    vector of ``num_elements``.

    Of several experts one lies behind the other, each with as many slots.
    """

    id: FragmentId
    module: ModuleId
    slots: tuple[Slot, ...]
    num_elements: int

    # a mixture's fragment has hundreds of slots, and much is remembered by fragment
    def __hash__(self) -> int:
        return hash(self.id)

    @cached_property
    def parts(self) -> tuple[Fragment, ...]:
        """The parts that have weights of their own in a merge: each expert, counted from its own
        start, or the fragment.
        """
        if (num_parts := len(experts_of(self.module))) < 2:
            return (self,)
        each = len(self.slots) // num_parts
        return tuple(
            _fragment(self.id, self.module, self.slots[i * each : (i + 1) * each])
            for i in range(num_parts)
        )

    @property
    def spans(self) -> tuple[tuple[int, int], ...]:
        """(start, length) of each part."""
        starts = [self.slots[i * len(part.slots)].offset for i, part in enumerate(self.parts)]
        return tuple(
            (start, part.num_elements) for start, part in zip(starts, self.parts, strict=True)
        )


@dataclass(frozen=True, slots=True)
class Layout:
    """All fragments of a model in a fixed order; equal on every peer of a run."""

    fragments: tuple[Fragment, ...]
    # where peers bring their models: a few values of each tensor that is not trained
    frozen: tuple[tuple[str, str], ...] = ()

    def __getitem__(self, fragment: FragmentId) -> Fragment:
        for f in self.fragments:
            if f.id == fragment:
                return f
        raise KeyError(fragment)

    @property
    def num_elements(self) -> int:
        return sum(f.num_elements for f in self.fragments)

    @property
    def is_large(self) -> bool:
        """A model of this size leaves a peer little memory for copies."""
        return self.num_elements > LARGE_ELEMENTS

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of all parameters, by name."""
        return {
            slot.name: slot.whole_shape for fragment in self.fragments for slot in fragment.slots
        }


def plain_name(name: str) -> str:
    """Name of a tensor in a model, however the model is wrapped."""
    return _WRAPPERS.sub("", name)


def module_of_parameter(name: str) -> ModuleId:
    """Module of a parameter with a Qwen3-MoE checkpoint name: expert FFNs, router rows, everything
    else is dense module.
    """
    if found := _EXPERT.search(name):
        return expert_module(int(found.group(1)))
    return ROUTER if _ROUTER.search(name) else DENSE


def build_layout(
    parameters: Iterable[tuple[str, tuple[int, ...]]],
    *,
    module_of: Callable[[str], ModuleId] = module_of_parameter,
    groups: Sequence[Sequence[int]] = (),
) -> Layout:
    """Lay out parameters (name, shape): sorted by name inside a module; what is large is cut into
    parts of similar size.

    ``groups``: experts that travel together, as neighbouring numbers; without them each travels
    alone.

    Neighbouring layers are in different parts: where one keeps its weights in a round, no stretch
    of the network is out of step as a whole (strided fragments of Streaming DiLoCo, arXiv
    2501.18512).
    """
    named = [
        one for name, shape in parameters for one in _slots(name, tuple(shape), module_of(name))
    ]
    named.sort(key=lambda one: (experts_of(one[0]), one[1].name, one[1].shape))
    num_slots = Counter(experts_of(module) for module, _ in named)
    # peers' own models may have experts of several kinds
    alike = [group for group in groups if len({num_slots[e,] for e in group}) == 1]
    group_of = {
        expert_module(e): expert_module(group[0], group[-1]) for group in alike for e in group
    }
    by_module: dict[ModuleId, list[Slot]] = {}
    for module, slot in named:
        by_module.setdefault(group_of.get(module, module), []).append(slot)
    fragments: list[Fragment] = []
    num_elements = sum(slot.size for _, slot in named)
    most = max(
        num_elements // MAX_FRAGMENTS, min(MAX_ELEMENTS, max(MIN_ELEMENTS, num_elements // SHARE))
    )
    for module in sorted(by_module, key=_module_order):
        for index, part in enumerate(_cut(by_module[module], len(experts_of(module)) or 1, most)):
            fragments.append(_fragment(FragmentId(f"{module}/{index}"), module, part))
    if not fragments:
        raise ConfigError("the model has no parameters")
    return Layout(tuple(fragments))


def _slots(name: str, shape: tuple[int, ...], module: ModuleId) -> list[tuple[ModuleId, Slot]]:
    """One, or one for each expert where a tensor has them all."""
    if module != EXPERTS:
        return [(module, Slot(name, shape))]
    return [
        (expert_module(expert), Slot(name, (1, *shape[1:]), rows=(expert, shape[0])))
        for expert in range(shape[0])
    ]


def module_among(name: str, experts: str) -> ModuleId:
    """As ``module_of_parameter``, of a model whose experts are in modules named ``experts``:
    numbered ones, or tensors with a row for each.
    """
    path = name.split(".")
    if experts not in path:
        return DENSE
    number = path[path.index(experts) + 1 :][:1]
    return expert_module(int(number[0])) if number and number[0].isdecimal() else EXPERTS


def pack_layout(
    shared: Iterable[tuple[str, tuple[int, ...], ModuleId]], frozen: Mapping[str, str]
) -> bytes:
    """Names, shapes and modules of what peers share, as the blob that the manifest names: equal
    ones give equal bytes.
    """
    return json.dumps(
        {"shared": sorted(shared), "frozen": frozen}, separators=(",", ":"), sort_keys=True
    ).encode()


def unpack_layout(data: bytes, manifest: Manifest) -> Layout:
    """The layout of a run whose peers bring their own models. Raises IntegrityError for a blob
    that is none.
    """
    try:
        told = json.loads(data)
        module_of = {str(name): ModuleId(str(module)) for name, _, module in told["shared"]}
        shapes = [(str(name), tuple(map(int, shape))) for name, shape, _ in told["shared"]]
        if any(size < 0 for _, shape in shapes for size in shape):
            raise ValueError("a negative size")
        _check_announced(shapes, module_of, manifest)
        layout = build_layout(
            shapes, module_of=module_of.__getitem__, groups=manifest.expert_groups()
        )
        return replace(
            layout,
            frozen=tuple((str(name), str(values)) for name, values in told["frozen"].items()),
        )
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError, ConfigError) as error:
        raise IntegrityError(
            f"the layout that run '{manifest.name}' names cannot be read: {error}"
        ) from None


def _check_announced(
    shapes: Sequence[tuple[str, tuple[int, ...]]],
    module_of: Mapping[str, ModuleId],
    manifest: Manifest,
) -> None:
    """Raises ValueError if a layout has more values or experts than the manifest announces."""
    size = manifest.model.size
    num_announced = size.logged_dense + size.logged_experts
    if any(len(shape) > MAX_DIMENSIONS for _, shape in shapes):
        raise ValueError(f"a tensor with more than {MAX_DIMENSIONS} dimensions")
    num_values = sum(prod(shape) for _, shape in shapes)
    if num_values > num_announced:
        raise ValueError(f"it has more than the {num_announced} values that the run announces")
    for name, shape in shapes:
        module = module_of[name]
        numbers = [int(number) for number in module.split(".")[1:] if module.startswith("expert.")]
        if module == EXPERTS:
            numbers = [size - 1 for size in shape[:1]]
        if not all(0 <= number < manifest.model.num_experts for number in numbers):
            raise ValueError(f"{name!r:.80} is of an expert that the run does not announce")
    num_tensors = sum(
        prod(shape[:1]) if module_of[name] == EXPERTS else 1 for name, shape in shapes
    )
    if num_tensors > MAX_TENSORS:
        raise ValueError(f"it has {num_tensors} tensors, where {MAX_TENSORS} are the most")


def _module_order(module: ModuleId) -> tuple[int, int, str]:
    if experts := experts_of(module):
        return (2, experts[0], module)
    return (0 if module == DENSE else 1, 0, module)


def _cut(slots: list[Slot], num_experts: int, most: int) -> list[list[Slot]]:
    """Parts of about ``most`` elements; each expert is in every part, one behind the other."""
    if (num_parts := -(-_size(slots) // most)) < 2:
        return [slots]
    each = len(slots) // num_experts
    # the same tensor of every expert
    pieces = [piece for i in range(each) for piece in _rows(slots[i::each], most // 2)]
    parts: list[list[list[Slot]]] = [[] for _ in range(min(num_parts, len(pieces)))]
    for piece in sorted(pieces, key=lambda piece: (-_size(piece), *_place(piece))):
        min(parts, key=lambda part: (bool(part), sum(map(_size, part)))).append(piece)
    return [
        [piece[expert] for expert in range(num_experts) for piece in sorted(part, key=_place)]
        for part in parts
    ]


def _rows(alike: list[Slot], most: int) -> list[list[Slot]]:
    """Tensors that are too large for one part, each cut into as many pieces."""
    num_pieces = min(
        -(-_size(alike) // most), *(slot.shape[0] if slot.shape else 1 for slot in alike)
    )
    return (
        [alike]
        if num_pieces < 2
        else [[_piece(slot, i, num_pieces) for slot in alike] for i in range(num_pieces)]
    )


def _piece(slot: Slot, index: int, num_pieces: int) -> Slot:
    start, end = (i * slot.shape[0] // num_pieces for i in (index, index + 1))
    first, num_rows = slot.rows or (0, slot.shape[0])
    return replace(slot, shape=(end - start, *slot.shape[1:]), rows=(first + start, num_rows))


def _size(slots: Iterable[Slot]) -> int:
    return sum(slot.size for slot in slots)


def _place(piece: Sequence[Slot]) -> tuple[str, tuple[int, int]]:
    return piece[0].name, piece[0].rows or (0, 0)


def _fragment(fragment: FragmentId, module: ModuleId, slots: Iterable[Slot]) -> Fragment:
    placed, offset = [], 0
    for slot in slots:
        placed.append(replace(slot, offset=offset))
        offset += slot.size
    return Fragment(fragment, module, tuple(placed), offset)
