"""The outer step: the mean of the deltas, its length, and the codec of the update."""

from dataclasses import replace

import pytest
import torch

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import build_layout
from decentra.deltas.outer.encoding import get_delta_codec
from decentra.deltas.outer.inputs import WeightedDelta
from decentra.deltas.outer.norms import compute_magnitude
from decentra.ids import PeerId
from tests.support.merging import unclipped_update
from tests.unit.deltas.compression.helpers import (
    fragment_of,
    large_fragment,
    through_packet,
    vector,
)
from tests.unit.deltas.outer.two_deltas import (
    ANNA,
    ANNA_N,
    BEN,
    BEN_N,
    delta,
    make_manifest,
    outer_step,
)


def test_deltas_are_weighted_by_their_tokens() -> None:
    deltas = {ANNA: delta(ANNA_N, num_tokens=3), BEN: delta(BEN_N, num_tokens=1)}
    torch.testing.assert_close(outer_step(deltas, optimizer="mean"), 0.75 * ANNA_N + 0.25 * BEN_N)


def test_a_learning_rate_of_two_gives_the_sum_of_two_deltas() -> None:
    deltas = {ANNA: delta(ANNA_N), BEN: delta(BEN_N)}
    torch.testing.assert_close(outer_step(deltas, optimizer="mean", lr=2), ANNA_N + BEN_N)


@pytest.mark.parametrize("num_peers", [2, 10])
def test_slices_that_all_go_the_same_way_count_once(num_peers: int) -> None:
    sliced = replace(delta(ANNA_N), fractions=(1.0,))
    deltas = {PeerId(f"peer-{index}"): sliced for index in range(num_peers)}
    torch.testing.assert_close(outer_step(deltas, optimizer="adaptive_sum"), ANNA_N)


def test_no_delta_is_applied_more_than_once() -> None:
    torch.testing.assert_close(outer_step({ANNA: delta(ANNA_N)}, optimizer="mean", lr=2), ANNA_N)


def test_opposite_deltas_cancel() -> None:
    assert not outer_step({ANNA: delta(ANNA_N), BEN: delta(-ANNA_N)}, lr=3.5).any()


def test_the_residual_holds_what_a_sparse_update_leaves_out() -> None:
    fragment = large_fragment()
    sent = through_packet(fragment, vector(fragment.num_elements, seed=1), "topk64")
    manifest = make_manifest("topk64", optimizer="mean")
    update = unclipped_update(fragment, manifest, {ANNA: WeightedDelta(sent, tokens=(1,))})
    update_N = decode_packet(update.packet, fragment).dense()
    residual_N = decode_packet(update.residual, fragment).dense()
    torch.testing.assert_close(update_N + residual_N, sent.dense(), atol=0.2, rtol=0.0)


def test_a_shortened_step_loses_nothing_of_the_previous_residual() -> None:
    fragment = large_fragment()
    anna_N, ben_N, old_N = (vector(fragment.num_elements, seed) for seed in (1, 2, 3))
    update = unclipped_update(
        fragment,
        make_manifest("int4", optimizer="mean", lr=2),
        {
            ANNA: WeightedDelta(through_packet(fragment, anna_N, "int4"), tokens=(1,)),
            BEN: WeightedDelta(through_packet(fragment, ben_N, "int4"), tokens=(1,)),
        },
        residual=encode_packet(fragment, old_N, "int8"),
        limit=compute_magnitude(0.5 * anna_N, fragment),
    )
    assert update.step_fraction < 0.5
    packets = (update.packet, update.residual)
    total_N = sum(decode_packet(packet, fragment).dense() for packet in packets)
    expected_N = update.step_fraction * (anna_N + ben_N) + old_N
    assert (total_N - expected_N).norm() < 0.1 * old_N.norm()


def test_a_lone_delta_is_its_own_update_and_leaves_the_residual_for_later() -> None:
    fragment = large_fragment()
    packet = encode_packet(fragment, vector(fragment.num_elements, seed=1), "int4")
    residual = encode_packet(fragment, vector(fragment.num_elements, seed=2), "int8")
    lone = WeightedDelta(decode_packet(packet, fragment), tokens=(1,), packet=packet)
    manifest = make_manifest("int4", optimizer="mean")
    update = unclipped_update(fragment, manifest, {ANNA: lone}, residual=residual)
    assert (update.packet, update.residual) == (packet, residual)


@pytest.mark.parametrize(("error_decay", "codec_name"), [(0.0, "int8"), (0.2, "topk128")])
def test_a_shortened_lone_delta_stays_sparse_if_its_trainer_keeps_the_rest(
    error_decay: float, codec_name: str
) -> None:
    fragment = large_fragment()
    packet = encode_packet(fragment, vector(fragment.num_elements, seed=1), "topk128")
    lone = WeightedDelta(decode_packet(packet, fragment), tokens=(1,), packet=packet)
    manifest = make_manifest("topk128")
    codec = manifest.codec.model_copy(update={"error_decay": error_decay})
    manifest = manifest.model_copy(update={"codec": codec})
    limit = compute_magnitude(lone.delta.dense() / 2, fragment)
    update = unclipped_update(fragment, manifest, {ANNA: lone}, limit=limit)
    assert decode_packet(update.packet, fragment).codec == codec_name


@pytest.mark.parametrize(("width", "codec_name"), [(128, "int2"), (96, "int4")])
def test_a_run_with_int2_does_not_move_embeddings_of_unseen_tokens(
    width: int, codec_name: str
) -> None:
    fragment = fragment_of({"embed.weight": (6, width)})
    assert get_delta_codec(fragment, resolve(make_manifest("int2")).codecs) == codec_name
    delta_N = torch.zeros(6 * width)
    delta_N[:width] = 1.0
    unseen_rows = through_packet(fragment, delta_N, codec_name).dense()[width:]
    assert unseen_rows.abs().max() <= 1e-37


def test_a_run_with_int2_sends_an_adapter_in_two_bits() -> None:
    fragment = fragment_of({"q.lora_A.weight": (16, 576), "q.lora_B.weight": (576, 16)})
    assert get_delta_codec(fragment, resolve(make_manifest("int2")).codecs) == "int2"


@pytest.mark.parametrize("coarse", ["int2", "topk64"])
def test_an_update_is_dense_once_half_of_its_deltas_are(coarse: str) -> None:
    fragment = large_fragment()
    values_N = vector(fragment.num_elements, seed=1)

    def codec_of_update(annas_codec: str, bens_codec: str) -> str:
        deltas = {
            ANNA: WeightedDelta(through_packet(fragment, values_N, annas_codec), tokens=(1,)),
            BEN: WeightedDelta(through_packet(fragment, values_N, bens_codec), tokens=(1,)),
        }
        update = unclipped_update(fragment, make_manifest(coarse), deltas)
        return decode_packet(update.packet, fragment).codec

    assert codec_of_update(coarse, coarse) == coarse
    assert codec_of_update(coarse, "int4") == "int4"
    assert codec_of_update("int4", "int4") == "int4"


def test_experts_can_have_a_sparser_codec_than_the_dense_parameters() -> None:
    manifest = Manifest(name="test", codec={"name": "topk512", "experts": "topk64"})
    shapes = [("up.weight", (64, 64)), ("layers.0.mlp.experts.0.w", (64, 64))]
    codecs = []
    for fragment in build_layout(shapes).fragments:
        codec = get_delta_codec(fragment, resolve(manifest).codecs)
        sent = WeightedDelta(through_packet(fragment, vector(64 * 64, seed=1), codec), (1,))
        update = unclipped_update(fragment, manifest, {ANNA: sent, BEN: sent})
        codecs.append((codec, decode_packet(update.packet, fragment).codec))
    assert codecs == [("topk512", "topk512"), ("topk64", "topk64")]
