"""How a model is cut into fragments, and how the layout is stored."""

from itertools import product
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import Manifest, ModelSize, ModelSpec
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import (
    MAX_ELEMENTS,
    MAX_FRAGMENTS,
    MIN_ELEMENTS,
    MIN_FRAGMENTS,
    Fragment,
    Layout,
    build_layout,
    pack_layout,
    unpack_layout,
)
from decentra.errors import IntegrityError
from decentra.ids import DENSE, STATISTICS, ModuleId, expert_module, get_experts, is_trained

Parameters = list[tuple[str, tuple[int, ...]]]

MANIFEST = Manifest(name="own", model=ModelSpec(size=ModelSize(trainable_dense=17)))


def expert_parameters(
    num_experts: int,
    *,
    num_layers: int = 2,
    shape: tuple[int, ...] = (2, 3),
    matrices: tuple[str, ...] = ("up", "down"),
) -> Parameters:
    parameters: Parameters = []
    for layer, expert, matrix in product(range(num_layers), range(num_experts), matrices):
        parameters.append((f"layers.{layer}.mlp.experts.{expert}.{matrix}.weight", shape))
    return parameters


def attention_parameters(num_layers: int, shape: tuple[int, ...]) -> Parameters:
    return [(f"layers.{layer}.self_attn.q_proj.weight", shape) for layer in range(num_layers)]


def ids_of(layout: Layout) -> list[str]:
    return [fragment.id for fragment in layout.fragments]


def as_first_expert(part: Fragment) -> list[object]:
    slots = part.slots
    return [(slot.name.replace("experts.1", "experts.0"), slot.shape, slot.rows) for slot in slots]


@given(st.integers(1, 6), st.randoms(use_true_random=False))
def test_the_order_of_the_parameters_does_not_matter(num_layers: int, rng: Random) -> None:
    parameters: Parameters = [
        ("model.embed_tokens.weight", (256, 1024)),
        ("model.norm.weight", (1024,)),
        *attention_parameters(num_layers, (1024, 1024)),
    ]
    layout = build_layout(parameters)
    assert len(layout.fragments) > 1
    rng.shuffle(parameters)
    assert build_layout(parameters) == layout


def test_a_group_is_one_fragment_with_one_expert_after_the_other() -> None:
    layout = build_layout(expert_parameters(12), groups=[(0, 1), tuple(range(2, 12))])
    assert ids_of(layout) == ["expert.0.1/0", "expert.2.11/0"]
    two_experts, ten_experts = layout.fragments
    assert two_experts.num_elements == 48
    assert two_experts.spans == ((0, 24), (24, 24))
    assert [slot.name for slot in ten_experts.slots[:4]] == [
        "layers.0.mlp.experts.2.down.weight",
        "layers.0.mlp.experts.2.up.weight",
        "layers.1.mlp.experts.2.down.weight",
        "layers.1.mlp.experts.2.up.weight",
    ]
    assert "experts.10." in ten_experts.slots[-5].name, "experts are sorted by number, not by name"
    assert [part.num_elements for part in ten_experts.parts] == [24] * 10
    assert all(part.slots[0].offset == 0 for part in ten_experts.parts)


def test_a_single_expert_is_its_own_only_part() -> None:
    fragment = build_layout(expert_parameters(2)).fragments[0]
    assert fragment.parts == (fragment,)


def test_experts_with_different_tensors_are_not_grouped() -> None:
    parameters = [*expert_parameters(4), ("layers.0.mlp.experts.3.gate.weight", (2, 3))]
    layout = build_layout(parameters, groups=[(0, 1), (2, 3)])
    assert ids_of(layout) == ["expert.0.1/0", "expert.2/0", "expert.3/0"]


def test_a_module_names_its_experts() -> None:
    assert expert_module(3) == expert_module(3, 3) == "expert.3"
    assert expert_module(8, 15) == "expert.8.15"
    assert get_experts(ModuleId("expert.8.11")) == (8, 9, 10, 11)
    assert get_experts(DENSE) == ()
    assert is_trained(DENSE, ())
    assert not is_trained(ModuleId("expert.2.3"), (3, 4))


def test_every_fragment_of_a_large_group_has_all_its_experts() -> None:
    num_rows = MAX_ELEMENTS // 4096
    parameters = expert_parameters(2, num_layers=5, shape=(num_rows // 2, 4096), matrices=("up",))
    parameters += attention_parameters(3, (num_rows, 4096))
    layout = build_layout(parameters, groups=[(0, 1)])

    assert ids_of(layout)[:3] == [f"dense/{index}" for index in range(3)]
    assert ids_of(layout)[3:] == [f"expert.0.1/{index}" for index in range(5)]
    assert max(fragment.num_elements for fragment in layout.fragments) == MAX_ELEMENTS
    for fragment in layout.fragments[3:]:
        is_first_expert = ["experts.0." in slot.name for slot in fragment.slots]
        assert is_first_expert in ([True, False], [True, True, False, False])


@pytest.mark.slow
@given(st.integers(1, 5), st.integers(1, 200), st.integers(1, 2), st.integers(1, 3))
def test_fragments_have_similar_sizes_and_every_row_once(
    width: int, height: int, num_experts: int, num_layers: int
) -> None:
    parameters: Parameters = [
        ("embed.weight", (height * 1000, width * 1000)),
        ("head.weight", (width, 30_000)),
        ("norm.weight", (width,)),
        *expert_parameters(num_experts, num_layers=num_layers, shape=(3000, 2000)),
    ]
    layout = build_layout(parameters, groups=[tuple(range(num_experts))])
    target_size = min(MAX_ELEMENTS, max(MIN_ELEMENTS, layout.num_elements // MIN_FRAGMENTS))
    assert layout.shapes == dict(parameters)

    rows: dict[str, list[int]] = {name: [] for name, _ in parameters}
    for fragment in layout.fragments:
        assert fragment.num_elements <= 1.5 * target_size
        for part in fragment.parts:
            assert as_first_expert(part) == as_first_expert(fragment.parts[0])
        for slot in fragment.slots:
            rows[slot.name] += range(slot.first_row, slot.first_row + slot.shape[0])
    for name, shape in parameters:
        assert sorted(rows[name]) == list(range(shape[0]))


def test_a_huge_model_has_a_bounded_number_of_fragments() -> None:
    parameters: Parameters = [("embed.weight", (128_256, 4096))]
    for layer, matrix in product(range(80), ("up", "down", "gate")):
        parameters.append((f"layers.{layer}.mlp.{matrix}.weight", (14_336, 4096)))
    layout = build_layout(parameters)
    assert MAX_FRAGMENTS / 2 < len(layout.fragments) <= 1.1 * MAX_FRAGMENTS


def test_a_layout_survives_the_round_trip_through_its_blob() -> None:
    shared = [
        ("b.weight", (3, 4), DENSE),
        ("a.running_mean", (4,), STATISTICS),
        ("a.scale", (), DENSE),
    ]
    frozen = {"c.weight": "3f80"}
    blob = pack_layout(shared, frozen)
    assert blob == pack_layout(reversed(shared), frozen)

    layout = unpack_layout(blob, resolve(MANIFEST))
    assert layout.frozen == (("c.weight", "3f80"),)
    unpacked = []
    for fragment in layout.fragments:
        unpacked += [(slot.name, slot.shape, fragment.module) for slot in fragment.slots]
    assert sorted(unpacked) == sorted(shared)


@pytest.mark.parametrize(
    "blob",
    [
        b"",
        b"[]",
        b"{}",
        pytest.param(b"[" * 10_000, id="deeply nested"),
        b"\xff",
        b'{"frozen":{},"shared":[]}',
        b'{"frozen":{},"shared":[[1]]}',
        b'{"frozen":{},"shared":[["a",["x"],"dense"]]}',
        b'{"frozen":{},"shared":[["a",[-1],"dense"]]}',
        b'{"frozen":{},"shared":[["a",[],"experts"]]}',
    ],
)
def test_a_malformed_blob_is_refused(blob: bytes) -> None:
    with pytest.raises(IntegrityError, match="layout"):
        unpack_layout(blob, resolve(MANIFEST))
