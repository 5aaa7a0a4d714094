"""No trainer outweighs two others, whatever it sends, and honest trainers keep their weight.

Shapes: N elements of a fragment.
"""

from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment, Slot, build_layout
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.clipping import MAX_INFLUENCE, Clipper, WeightedDelta, compute_magnitude
from decentra.deltas.outer.optimizers import Mean
from decentra.deltas.outer.round import Round, reduce_round
from decentra.ids import FragmentId, PeerId, expert_module
from tests.support.attacks import ATTACKS, Attack
from tests.support.merging import unclipped_update

FRAGMENT = build_layout([("up.weight", (64, 128)), ("norm.weight", (16,))])[FragmentId("dense/0")]
MANIFEST = parse_config(
    Manifest, {"name": "m", "outer": {"optimizer": "mean"}, "codec": {"name": "fp32"}}, "test"
)
HONEST = (PeerId("anna"), PeerId("ben"), PeerId("cleo"))
MALLORY = PeerId("mallory")
NUM_TOKENS = 1000


def noise(seed: int, num_elements: int = FRAGMENT.num_elements) -> Tensor:
    return torch.randn(num_elements, generator=torch.Generator().manual_seed(seed))


COMMON_N = 0.3 * noise(100)  # gives honest deltas a cosine of 0.08, like real ones


def as_delta(values_N: Tensor, *tokens: int, fragment: Fragment = FRAGMENT) -> WeightedDelta:
    packet = encode_packet(fragment, values_N, "fp32")
    return WeightedDelta(decode_packet(packet, fragment), tokens or (NUM_TOKENS,))


def honest_deltas() -> dict[PeerId, WeightedDelta]:
    return {peer: as_delta(COMMON_N + noise(seed)) for seed, peer in enumerate(HONEST)}


def forged_delta(attack: Attack) -> WeightedDelta:
    return attack.forge(FRAGMENT, as_delta(COMMON_N + noise(9)))


def update_of(clipper: Clipper, deltas: dict[PeerId, WeightedDelta]) -> Tensor:
    """Returns the decoded update that a reducer makes of these deltas."""
    clipped = clipper.clip(deltas)
    update = unclipped_update(
        FRAGMENT, MANIFEST, clipped.deltas, active_fraction=clipped.step_fraction
    )
    return decode_packet(update.packet, FRAGMENT).dense()


@given(
    direction=st.sampled_from(["own", "reversed", "random", "gains"]),
    scale=st.sampled_from([0.0, 1e-20, 0.5, 1.0, 2.0, 100.0, 1e9]),
    token_factor=st.sampled_from([1, 2, 1 << 28]),
)
def test_no_delta_outweighs_two_others(direction: str, scale: float, token_factor: int) -> None:
    forged = forged_delta(Attack(direction, scale, token_factor))
    deltas = Clipper(FRAGMENT).clip(honest_deltas() | {MALLORY: forged}).deltas

    influence = {
        peer: delta.weight(0) * delta.kept(0) * float(delta.delta.dense().norm())
        for peer, delta in deltas.items()
    }
    assert influence[MALLORY] <= 1.05 * MAX_INFLUENCE * min(influence[peer] for peer in HONEST)
    assert deltas[MALLORY].tokens[0] <= MAX_INFLUENCE * NUM_TOKENS
    assert not any(deltas[peer].is_clipped for peer in HONEST)


@pytest.mark.parametrize("name", ATTACKS)
def test_the_update_goes_the_honest_way_and_the_attacker_is_named(name: str) -> None:
    deltas = honest_deltas() | {MALLORY: forged_delta(ATTACKS[name])}
    update_N = update_of(Clipper(FRAGMENT), deltas)

    assert update_N @ COMMON_N > 0.2 * COMMON_N @ COMMON_N
    assert compute_magnitude(update_N, FRAGMENT).peak < 2.0  # an honest delta has 1.04
    assert Clipper(FRAGMENT).clip(deltas).deltas[MALLORY].is_clipped


def test_honest_peers_count_by_their_tokens() -> None:
    deltas = honest_deltas()
    deltas[HONEST[0]] = replace(deltas[HONEST[0]], tokens=(3 * NUM_TOKENS // 2,))
    clipped = Clipper(FRAGMENT).clip(deltas)
    assert [delta.weight(0) for delta in clipped.deltas.values()] == [1500, 1000, 1000]
    assert clipped.step_fraction == 1


def test_a_peer_with_unrelated_data_keeps_its_weight() -> None:
    deltas = honest_deltas() | {MALLORY: as_delta(noise(9))}
    assert Clipper(FRAGMENT).clip(deltas).deltas[MALLORY].weight(0) > 0.8 * NUM_TOKENS


@pytest.mark.parametrize("num_tokens", [1, NUM_TOKENS])
def test_a_delta_that_comes_alone_is_compared_with_the_absent_trainers(num_tokens: int) -> None:
    clipper = Clipper(FRAGMENT)
    update_of(clipper, honest_deltas())
    update_N = update_of(clipper, {MALLORY: as_delta(1e4 * noise(9), num_tokens)})
    assert update_N.norm() < 1.05 * MAX_INFLUENCE * (COMMON_N + noise(0)).norm()


def test_a_delta_of_zeros_counts_nothing() -> None:
    deltas = honest_deltas() | {MALLORY: as_delta(0 * COMMON_N)}
    expected_N = update_of(Clipper(FRAGMENT), honest_deltas())
    torch.testing.assert_close(update_of(Clipper(FRAGMENT), deltas), expected_N)


def test_the_organiser_can_let_a_fast_peer_count_for_more() -> None:
    deltas = honest_deltas() | {MALLORY: as_delta(COMMON_N + noise(9), 10 * NUM_TOKENS)}
    assert Clipper(FRAGMENT, max_weight=10).clip(deltas).deltas[MALLORY].weight(0) > 9 * NUM_TOKENS


@pytest.mark.parametrize("codec", ["int4", "topk512"])
def test_one_trainer_does_not_choose_a_coarser_codec_for_the_update(codec: str) -> None:
    packet = encode_packet(FRAGMENT, noise(9), codec)
    forged = WeightedDelta(decode_packet(packet, FRAGMENT), (1,))
    update = unclipped_update(FRAGMENT, MANIFEST, honest_deltas() | {MALLORY: forged})
    assert decode_packet(update.packet, FRAGMENT).codec == MANIFEST.codec_name


def test_false_tokens_for_one_expert_of_a_fragment_are_bounded_too() -> None:
    slots = tuple(Slot(f"experts.{expert}.w", (32, 32), 1024 * expert) for expert in range(4))
    fragment = Fragment(FragmentId("experts/0"), expert_module(0, 3), slots, 4096)
    deltas = {
        peer: as_delta(noise(seed, 4096), 100, 100, 100, 100, fragment=fragment)
        for seed, peer in enumerate(HONEST)
    }
    deltas[MALLORY] = as_delta(noise(9, 4096), 400, 0, 0, 0, fragment=fragment)
    assert Clipper(fragment).clip(deltas).deltas[MALLORY].weight(0) <= MAX_INFLUENCE * 100


@pytest.mark.parametrize("codec", ["fp32", "int2", "topk256"])
def test_an_update_is_shortened_to_its_limit(codec: str) -> None:
    settings = {"name": "m", "outer": {"optimizer": "mean"}, "codec": {"name": codec}}
    manifest = parse_config(Manifest, settings, "test")
    limit = Magnitude(0.01, 0.02)
    packet = encode_packet(FRAGMENT, 1e9 * noise(0), codec)
    delta = WeightedDelta(decode_packet(packet, FRAGMENT), (NUM_TOKENS,))
    update = unclipped_update(FRAGMENT, manifest, {MALLORY: delta}, limit=limit)

    measured = compute_magnitude(decode_packet(update.packet, FRAGMENT).dense(), FRAGMENT)
    assert 0.9 < measured.ratio_to(limit) <= 1
    assert measured == update.magnitude
    assert update.step_fraction < 1e-9


def test_a_stale_delta_weighs_less_and_is_not_reported_as_clipped() -> None:
    clipper = Clipper(FRAGMENT)
    for senders in (HONEST, HONEST[1:], HONEST[1:], HONEST[1:]):
        clipper.record_round(senders)
    ages = clipper.record_round(HONEST)
    deltas = {peer: replace(delta, age=ages[peer]) for peer, delta in honest_deltas().items()}
    clipped = clipper.clip(deltas)
    assert [delta.weight(0) for delta in clipped.deltas.values()] == [250, 1000, 1000]
    assert not any(delta.is_clipped for delta in clipped.deltas.values())
    assert clipper.clip({HONEST[0]: deltas[HONEST[0]]}).step_fraction == 1


def test_stale_deltas_make_no_room_for_a_very_long_one() -> None:
    deltas = {peer: replace(delta, age=100) for peer, delta in honest_deltas().items()}
    update_N = update_of(Clipper(FRAGMENT), deltas | {MALLORY: as_delta(1e4 * noise(9))})
    assert update_N.norm() < 1.1 * MAX_INFLUENCE * (COMMON_N + noise(0)).norm()


def test_a_trainer_that_ignores_its_turn_gains_no_weight_by_fresher_deltas() -> None:
    clipper = Clipper(FRAGMENT)
    deltas = honest_deltas() | {MALLORY: as_delta(COMMON_N + noise(9))}
    for senders in (deltas, [MALLORY], [MALLORY], [MALLORY]):
        clipper.record_round(senders)
    discounting = MANIFEST.model_copy(update={"format": 13})
    current = Round(
        resolve(discounting).aggregation,
        resolve(discounting).codecs,
        FRAGMENT,
        Mean(),
        clipper,
        active_fraction=0.25,
    )
    weights = {delta.weight(0) for delta in reduce_round(current, deltas).deltas.values()}
    assert weights == {NUM_TOKENS / 4}


def test_a_slow_majority_does_not_get_the_fast_trainers_clipped() -> None:
    slow = {PeerId(f"slow-{n}"): as_delta(0.4 * (COMMON_N + noise(n + 10)), 400) for n in range(9)}
    deltas = honest_deltas() | slow | {MALLORY: as_delta(100 * noise(9))}
    current = Round(
        resolve(MANIFEST).aggregation,
        resolve(MANIFEST).codecs,
        FRAGMENT,
        Mean(),
        Clipper(FRAGMENT),
        slow={*slow, MALLORY},
    )
    counted = reduce_round(current, deltas).deltas
    assert {(counted[peer].weight(0), counted[peer].kept(0)) for peer in HONEST} == {(1000, 1)}
    assert counted[MALLORY].kept(0) < 0.02, "claiming to be slow lifts no bound"


@pytest.mark.parametrize("token_factor", [1, 1000])
def test_a_very_long_delta_moves_the_weights_no_further_than_a_somewhat_long_one(
    token_factor: int,
) -> None:
    def update_with(scale: float) -> Tensor:
        deltas = honest_deltas() | {MALLORY: forged_delta(Attack("own", scale, token_factor))}
        return update_of(Clipper(FRAGMENT), deltas)

    assert update_with(100).norm() < 1.02 * update_with(2).norm()
