"""Ways to merge deltas, and a reducer's outer step."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from decentra.compression.decoded import Decoded
from decentra.compression.packet import decode_packet, encode_packet
from decentra.config import Manifest, parse_config
from decentra.fragments.flatten import scatter
from decentra.fragments.layout import build_layout
from decentra.ids import FragmentId, PeerId
from decentra.outer.aggregation import HIDDEN_STEP, merge
from decentra.outer.clipping import Weighted
from decentra.outer.step import codec_of_deltas, make_update

from .helpers import CODEC_NAMES, large_fragment, same_bits, vector

A, B, C = PeerId("a"), PeerId("b"), PeerId("c")
FRAGMENT = build_layout([("embed.weight", (6, 4)), ("norm", (4,)), ("up.weight", (5, 4))])[
    FragmentId("dense/0")
]
N = FRAGMENT.num_elements
WEIGHTS = {A: 0.5, B: 0.3, C: 0.2}


def dense(values_N: torch.Tensor) -> Decoded:
    return Decoded(values_N.numel(), runs=((0, values_N.contiguous()),))


def three(scale: float = 1.0) -> dict[PeerId, Decoded]:
    return {peer: dense(vector(N, seed, scale)) for seed, peer in enumerate((A, B, C))}


def manifest(**outer: object) -> Manifest:
    return parse_config(Manifest, {"name": "m", "outer": outer, "codec": {"name": "fp32"}}, "test")


@pytest.mark.parametrize("codec_name", CODEC_NAMES)
def test_the_parts_of_a_delta_are_the_delta(codec_name: str) -> None:
    fragment = large_fragment()
    whole = decode_packet(
        encode_packet(fragment, vector(fragment.num_elements, 1), codec_name), fragment
    )
    parts = whole.cut([(s.offset, s.size) for s in fragment.slots])
    assert same_bits(torch.cat([part.dense() for part in parts]), whole.dense())
    total_N = torch.zeros(fragment.num_elements)
    whole.add_to(total_N, 0.5)
    torch.testing.assert_close(total_N, 0.5 * whole.dense())


@given(
    st.integers(3, 9),
    st.integers(0, 5),
    st.floats(0.0, 0.49),
    st.sampled_from((-1e15, -100.0, -1.0, -0.1, 0.0)),
)
def test_few_liars_neither_turn_nor_lengthen_a_merge(
    num_peers: int, seed: int, hostile: float, factor: float
) -> None:
    names = [PeerId(f"p{i}") for i in range(num_peers)]
    num_hostile = min(int(hostile * num_peers), (num_peers - 1) // 2)
    common_N = vector(N, 50 + seed)
    values = {p: common_N + vector(N, i) for i, p in enumerate(names)}
    honest_N = torch.stack([values[p] for p in names[num_hostile:]])
    for p in names[:num_hostile]:
        values[p] = factor * common_N  # together, and in the worst direction
    weights = dict.fromkeys(names, 1.0)
    merged_N = merge(
        torch.zeros(N), {p: dense(v) for p, v in values.items()}, weights, hostile=hostile
    )
    assert merged_N.norm() <= 1.001 * honest_N.norm(dim=1).max()
    assert torch.cosine_similarity(merged_N, honest_N.mean(0), dim=0) > 0.7


def test_peers_that_trained_nothing_are_not_compared() -> None:
    deltas = three()
    merged_N = merge(
        torch.zeros_like(deltas[A].dense()), deltas, {A: 1.0, B: 0.0, C: 0.0}, hostile=0.375
    )
    torch.testing.assert_close(merged_N, deltas[A].dense())


# ---------------------------------------------------------------- the outer step


def sent(*values: Tensor, tokens: tuple[int, ...] = (1, 1, 1)) -> dict[PeerId, Weighted]:
    return {p: Weighted(dense(v), (t,)) for p, v, t in zip((A, B, C), values, tokens, strict=False)}


def test_peers_count_by_their_tokens_and_none_more_than_once() -> None:
    x_N, y_N = vector(N, 1), vector(N, 2)
    mean_N = decode_packet(
        make_update(FRAGMENT, manifest(rule="average"), sent(x_N, y_N, tokens=(3, 1))).packet,
        FRAGMENT,
    ).dense()
    torch.testing.assert_close(mean_N, 0.75 * x_N + 0.25 * y_N)
    sum_N = decode_packet(
        make_update(FRAGMENT, manifest(rule="average", lr=2), sent(x_N, y_N)).packet, FRAGMENT
    ).dense()
    torch.testing.assert_close(sum_N, x_N + y_N)
    alone_N = decode_packet(
        make_update(FRAGMENT, manifest(rule="average", lr=2), sent(x_N)).packet, FRAGMENT
    ).dense()
    torch.testing.assert_close(alone_N, x_N)


def orthogonal_step(*deltas: Tensor) -> dict[str, Tensor]:
    update_N = decode_packet(
        make_update(FRAGMENT, manifest(rule="orthogonal"), sent(*deltas)).packet, FRAGMENT
    ).dense()
    return {slot.name: values for slot, values in scatter(update_N, FRAGMENT)}


def test_a_hidden_matrix_moves_as_far_in_all_directions() -> None:
    x_N = vector(N, 1)
    before, after = (
        dict(scatter(x_N, FRAGMENT)[2:])[FRAGMENT.slots[2]],
        orthogonal_step(x_N)["up.weight"],
    )
    old, new = torch.linalg.svdvals(before), torch.linalg.svdvals(after)
    assert old.max() > 2 * old.min()
    assert new.max() < 2 * new.min()
    assert 0.8 < new.mean() / (HIDDEN_STEP * old.mean()) < 1.2
    assert (after * before).sum() > 0


def test_embeddings_move_by_the_sum_of_deltas() -> None:
    x_N, y_N = vector(N, 1), vector(N, 2)
    torch.testing.assert_close(orthogonal_step(x_N)["embed.weight"].flatten(), x_N[:24])
    torch.testing.assert_close(
        orthogonal_step(x_N, y_N)["embed.weight"].flatten(), (x_N + y_N)[:24]
    )
    assert not any(values.any() for values in orthogonal_step(x_N, -x_N).values()), "they cancel"


def test_the_way_back_to_a_finished_peer_is_not_lengthened() -> None:
    x_N, y_N = vector(N, 1), vector(N, 2)
    deltas = sent(x_N, y_N)
    deltas[B] = replace(deltas[B], is_reminder=True)
    update_N = decode_packet(
        make_update(FRAGMENT, manifest(rule="orthogonal"), deltas).packet, FRAGMENT
    ).dense()
    torch.testing.assert_close(update_N, (x_N + y_N) / 2)


def test_what_a_sparse_update_leaves_out_is_in_the_next_one() -> None:
    fragment = large_fragment()
    rules = parse_config(
        Manifest, {"name": "m", "outer": {"rule": "average"}, "codec": {"name": "topk64"}}, "test"
    )
    x_N = vector(fragment.num_elements, 1)
    delta = decode_packet(encode_packet(fragment, x_N, "topk64"), fragment)
    made = make_update(fragment, rules, {A: Weighted(delta, (1,))})
    torch.testing.assert_close(
        decode_packet(made.packet, fragment).dense() + decode_packet(made.left, fragment).dense(),
        delta.dense(),
        atol=0.2,
        rtol=0.0,
    )


def test_int2_leaves_tokens_alone_that_no_text_had() -> None:
    rules = parse_config(Manifest, {"name": "m", "codec": {"name": "int2"}}, "test")
    for width, codec in ((128, "int2"), (96, "int4")):
        dense = build_layout([("embed.weight", (6, width))])[FragmentId("dense/0")]
        assert codec_of_deltas(dense, rules) == codec
        delta_N = torch.zeros(6 * width)
        delta_N[:width] = 1.0
        assert (
            not decode_packet(encode_packet(dense, delta_N, codec), dense)
            .dense()[width:]
            .abs()
            .max()
            > 1e-37
        )


@pytest.mark.parametrize("name", ["int2", "topk64"])
def test_the_last_update_of_a_run_is_dense(name: str) -> None:
    fragment = large_fragment()
    rules = parse_config(Manifest, {"name": "m", "codec": {"name": name}}, "test")

    def codec_after(*names: str) -> str:
        deltas = {
            p: decode_packet(
                encode_packet(fragment, vector(fragment.num_elements, 1), one), fragment
            )
            for p, one in zip((A, B), names, strict=True)
        }
        return decode_packet(
            make_update(
                fragment, rules, {p: Weighted(delta, (1,)) for p, delta in deltas.items()}
            ).packet,
            fragment,
        ).codec

    assert codec_after(name, name) == name
    assert codec_after(name, "int4") == codec_after("int4", "int4") == "int4"
