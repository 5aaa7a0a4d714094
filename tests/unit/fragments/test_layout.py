"""How a dense module is cut into fragments: every parameter once, strided layers, similar sizes, the same
whatever the order of the parameters.
"""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import Manifest, ModelSize, ModelSpec
from decentra.errors import IntegrityError
from decentra.fragments.layout import (
    MAX_ELEMENTS,
    MAX_FRAGMENTS,
    MIN_ELEMENTS,
    SHARE,
    build_layout,
    pack_layout,
    unpack_layout,
)
from decentra.ids import (
    DENSE,
    STATISTICS,
    FragmentId,
    ModuleId,
    expert_module,
    experts_of,
    is_trained,
)

Parameters = list[tuple[str, tuple[int, ...]]]


@given(st.integers(1, 6), st.randoms(use_true_random=False))
def test_the_order_of_the_parameters_does_not_matter(num_layers: int, rng: Random) -> None:
    parameters: Parameters = [
        ("model.embed_tokens.weight", (256, 1024)),
        ("model.norm.weight", (1024,)),
    ]
    parameters += [
        (f"model.layers.{layer}.self_attn.q_proj.weight", (1024, 1024))
        for layer in range(num_layers)
    ]
    layout = build_layout(parameters)
    assert len(layout.fragments) > 1
    rng.shuffle(parameters)
    assert build_layout(parameters) == layout


def experts(num_experts: int) -> Parameters:
    return [
        (f"layers.{n}.mlp.experts.{e}.{name}.weight", (2, 3))
        for n in range(2)
        for e in range(num_experts)
        for name in ("up", "down")
    ]


def test_experts_of_a_group_are_one_fragment_and_lie_one_behind_the_other() -> None:
    layout = build_layout(experts(12), groups=[(0, 1), tuple(range(2, 12))])
    assert [f.id for f in layout.fragments] == ["expert.0.1/0", "expert.2.11/0"]
    pair, ten = layout.fragments
    assert (pair.num_elements, pair.spans) == (48, ((0, 24), (24, 24)))
    assert [slot.name for slot in ten.slots[:4]] == [
        f"layers.{n}.mlp.experts.2.{name}.weight" for n in range(2) for name in ("down", "up")
    ]
    assert "experts.10." in ten.slots[-5].name, "by number, not by name"
    assert [part.num_elements for part in ten.parts] == [24] * 10
    assert all(part.slots[0].offset == 0 for part in ten.parts)
    alone = build_layout(experts(2)).fragments[0]
    assert alone.parts == (alone,)


def test_experts_that_differ_travel_alone() -> None:
    layout = build_layout(
        [*experts(4), ("layers.0.mlp.experts.3.gate.weight", (2, 3))], groups=[(0, 1), (2, 3)]
    )
    assert [f.id for f in layout.fragments] == ["expert.0.1/0", "expert.2/0", "expert.3/0"]


def test_a_module_names_its_experts() -> None:
    assert expert_module(3) == expert_module(3, 3) == "expert.3"
    assert expert_module(8, 15) == "expert.8.15"
    assert experts_of(ModuleId("expert.8.11")) == (8, 9, 10, 11)
    assert experts_of(DENSE) == ()
    assert is_trained(DENSE, ())
    assert not is_trained(ModuleId("expert.2.3"), (3, 4))
    assert FragmentId("expert.8.15/0")


def test_what_is_large_travels_in_parts_that_each_hold_every_expert_of_the_group() -> None:
    rows = MAX_ELEMENTS // 4096
    shapes = [
        (f"layers.{n}.mlp.experts.{e}.up.weight", (rows // 2, 4096))
        for n in range(5)
        for e in range(2)
    ]
    shapes += [(f"layers.{n}.self_attn.q_proj.weight", (rows, 4096)) for n in range(3)]
    layout = build_layout(shapes, groups=[(0, 1)])
    assert [f.id for f in layout.fragments] == [
        *(f"dense/{i}" for i in range(3)),
        *(f"expert.0.1/{i}" for i in range(5)),
    ]
    assert max(f.num_elements for f in layout.fragments) == MAX_ELEMENTS
    for fragment in layout.fragments[3:]:
        assert ["experts.0." in slot.name for slot in fragment.slots] in (
            [True, False],
            [True, True, False, False],
        )


@given(st.integers(1, 5), st.integers(1, 200), st.integers(1, 2), st.integers(1, 3))
def test_fragments_are_of_similar_size_whatever_the_largest_matrix(
    width: int, height: int, num_experts: int, num_layers: int
) -> None:
    """And each row is in one of them."""
    shapes: Parameters = [
        ("embed.weight", (height * 1000, width * 1000)),
        ("head.weight", (width, 30_000)),
        ("norm.weight", (width,)),
    ]
    shapes += [
        (f"layers.{n}.mlp.experts.{e}.{name}.weight", (3000, 2000))
        for n in range(num_layers)
        for e in range(num_experts)
        for name in ("down", "up")
    ]
    layout = build_layout(shapes, groups=[tuple(range(num_experts))])
    most = min(MAX_ELEMENTS, max(MIN_ELEMENTS, layout.num_elements // SHARE))
    assert max(f.num_elements for f in layout.fragments) <= 1.5 * most
    assert layout.shapes == dict(shapes)
    rows: dict[str, list[int]] = {name: [] for name, _ in shapes}
    for fragment in layout.fragments:
        for slot in fragment.slots:
            first = slot.rows[0] if slot.rows else 0
            rows[slot.name] += range(first, first + slot.shape[0])
        assert (
            len(
                {
                    tuple(
                        (s.name.replace("experts.1", "experts.0"), s.shape, s.rows)
                        for s in part.slots
                    )
                    for part in fragment.parts
                }
            )
            == 1
        )
    assert all(sorted(rows[name]) == list(range(shape[0])) for name, shape in shapes)


def test_a_model_of_any_size_has_no_more_fragments_than_an_offer_can_name() -> None:
    layers = [
        (f"layers.{n}.mlp.{name}.weight", (14_336, 4096))
        for n in range(80)
        for name in ("up", "down", "gate")
    ]
    layout = build_layout([("embed.weight", (128_256, 4096)), *layers])
    assert MAX_FRAGMENTS / 2 < len(layout.fragments) <= 1.1 * MAX_FRAGMENTS


OWN = Manifest(name="own", model=ModelSpec(size=ModelSize(logged_dense=17)))


def test_a_layout_travels_as_a_blob() -> None:
    shared = [
        ("b.weight", (3, 4), DENSE),
        ("a.running_mean", (4,), STATISTICS),
        ("a.scale", (), DENSE),
    ]
    blob = pack_layout(shared, {"c.weight": "3f80"})
    assert blob == pack_layout(reversed(shared), {"c.weight": "3f80"})
    layout = unpack_layout(blob, OWN)
    assert layout.frozen == (("c.weight", "3f80"),)
    assert {s.name: (s.shape, f.module) for f in layout.fragments for s in f.slots} == {
        name: (shape, module) for name, shape, module in shared
    }


@pytest.mark.parametrize(
    "blob",
    [
        b"",
        b"[]",
        b"{}",
        b"[" * 10_000,
        b"\xff",
        *(
            b'{"frozen":{},"shared":%s}' % s
            for s in (b"[]", b"[[1]]", b'[["a",["x"],"dense"]]', b'[["a",[-1],"dense"]]')
        ),
    ],
)
def test_a_spoilt_layout_is_refused(blob: bytes) -> None:
    with pytest.raises(IntegrityError, match="layout"):
        unpack_layout(blob, OWN)
