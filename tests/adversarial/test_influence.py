"""The bounds on members contain false counts and very long deltas, and spare honest trainers.

Shapes: N elements of a fragment.
"""

from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment, Slot, build_layout
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.aggregator import Aggregator
from decentra.deltas.outer.inputs import RoundInfo, Trainers, WeightedDelta
from decentra.deltas.outer.norms import compute_magnitude
from decentra.ids import FragmentId, PeerId, expert_module
from tests.support.attacks import ATTACKS, Attack
from tests.support.merging import aggregator_of, unclipped_update

FRAGMENT = build_layout([("up.weight", (64, 128)), ("norm.weight", (16,))])[FragmentId("dense/0")]
MANIFEST = parse_config(
    Manifest, {"name": "m", "outer": {"optimizer": "mean"}, "codec": {"name": "fp32"}}, "test"
)
HONEST = (PeerId("anna"), PeerId("ben"), PeerId("cleo"))
MALLORY = PeerId("mallory")
NUM_TOKENS = 1000
NUM_STEPS = 5
MAX_WEIGHT = MANIFEST.outer.max_weight
MAX_LENGTH = 2 * len(HONEST)  # The outlier bound's tolerance.
DISCOUNTING = MANIFEST.model_copy(update={"format": 13})


def noise(seed: int, num_elements: int = FRAGMENT.num_elements) -> Tensor:
    return torch.randn(num_elements, generator=torch.Generator().manual_seed(seed))


COMMON_N = 0.3 * noise(100)  # gives honest deltas a cosine of 0.08, like real ones


def as_delta(values_N: Tensor, *tokens: int, fragment: Fragment = FRAGMENT) -> WeightedDelta:
    packet = encode_packet(fragment, values_N, "fp32")
    return WeightedDelta(
        decode_packet(packet, fragment), tokens or (NUM_TOKENS,), num_steps=NUM_STEPS
    )


def honest_deltas() -> dict[PeerId, WeightedDelta]:
    return {peer: as_delta(COMMON_N + noise(seed)) for seed, peer in enumerate(HONEST)}


def forged_delta(attack: Attack) -> WeightedDelta:
    return replace(attack.forge(FRAGMENT, as_delta(COMMON_N + noise(9))), num_steps=NUM_STEPS)


def counted(
    deltas: dict[PeerId, WeightedDelta], aggregator: Aggregator | None = None, **info: object
) -> dict[PeerId, WeightedDelta]:
    aggregator = aggregator or aggregator_of(MANIFEST, FRAGMENT)
    return aggregator.reduce(deltas, RoundInfo(**info)).deltas


def update_of(deltas: dict[PeerId, WeightedDelta], aggregator: Aggregator | None = None) -> Tensor:
    """Returns the decoded update that a reducer makes of these deltas."""
    update = (aggregator or aggregator_of(MANIFEST, FRAGMENT)).reduce(deltas, RoundInfo()).update
    return decode_packet(update.packet, FRAGMENT).dense()


@given(
    direction=st.sampled_from(["own", "reversed", "random", "gains"]),
    scale=st.sampled_from([0.0, 1e-20, 0.5, 1.0, 2.0, 100.0, 1e9]),
    token_factor=st.sampled_from([1, 2, 1 << 28]),
)
def test_weight_and_length_are_bounded(direction: str, scale: float, token_factor: int) -> None:
    forged = forged_delta(Attack(direction, scale, token_factor))
    deltas = counted(honest_deltas() | {MALLORY: forged})

    lengths = {peer: each.kept(0) * each.delta.dense().norm() for peer, each in deltas.items()}
    assert lengths[MALLORY] <= MAX_LENGTH * max(lengths[peer] for peer in HONEST)
    assert deltas[MALLORY].weight(0) <= deltas[MALLORY].tokens[0] <= MAX_WEIGHT * NUM_TOKENS
    assert not any(deltas[peer].is_clipped for peer in HONEST)


@pytest.mark.parametrize("name", [name for name, attack in ATTACKS.items() if attack.scale > 1])
def test_a_far_longer_delta_hardly_counts_and_its_sender_is_named(name: str) -> None:
    deltas = honest_deltas() | {MALLORY: forged_delta(ATTACKS[name])}
    expected_N = update_of(honest_deltas())
    assert (update_of(deltas) - expected_N).norm() < 0.1 * expected_N.norm()
    assert counted(deltas)[MALLORY].is_clipped


def test_honest_peers_count_by_their_tokens() -> None:
    deltas = honest_deltas()
    deltas[HONEST[0]] = replace(deltas[HONEST[0]], tokens=(3 * NUM_TOKENS // 2,))
    assert [delta.weight(0) for delta in counted(deltas).values()] == [1500, 1000, 1000]


@pytest.mark.parametrize("values_N", [noise(9), 2 * noise(9), -3 * COMMON_N + noise(9).flip(0)])
def test_a_peer_with_other_data_counts_in_full(values_N: Tensor) -> None:
    delta = counted(honest_deltas() | {MALLORY: as_delta(values_N)})[MALLORY]
    assert (delta.weight(0), delta.kept(0)) == (NUM_TOKENS, 1)


@pytest.mark.parametrize("run_format", [13, MANIFEST.format])
@pytest.mark.parametrize("num_tokens", [1, NUM_TOKENS])
def test_a_delta_that_comes_alone_is_compared_with_the_absent_trainers(
    num_tokens: int, run_format: int
) -> None:
    aggregator = aggregator_of(MANIFEST.model_copy(update={"format": run_format}), FRAGMENT)
    update_of(honest_deltas(), aggregator)
    update_N = update_of({MALLORY: as_delta(1e4 * noise(9), num_tokens)}, aggregator)
    max_length = 1 if run_format == MANIFEST.format else 1.05 * MAX_LENGTH
    assert update_N.norm() < max_length * (COMMON_N + noise(0)).norm()


def test_without_step_counts_two_trainers_are_not_compared() -> None:
    deltas = {HONEST[0]: as_delta(noise(0)), HONEST[1]: as_delta(10 * noise(1))}
    deltas = {peer: replace(delta, num_steps=0) for peer, delta in deltas.items()}
    bounded = counted(deltas, aggregator_of(DISCOUNTING, FRAGMENT), trainers=Trainers(num_joined=2))
    assert [delta.kept(0) for delta in bounded.values()] == [1, 1]


def test_a_delta_of_zeros_counts_nothing() -> None:
    deltas = honest_deltas() | {MALLORY: as_delta(0 * COMMON_N)}
    torch.testing.assert_close(update_of(deltas), update_of(honest_deltas()))


def test_the_organiser_can_let_a_fast_peer_count_for_more() -> None:
    deltas = honest_deltas() | {MALLORY: as_delta(COMMON_N + noise(9), 10 * NUM_TOKENS)}
    outer = MANIFEST.outer.model_copy(update={"max_weight": 10})
    aggregator = aggregator_of(MANIFEST.model_copy(update={"outer": outer}), FRAGMENT)
    assert counted(deltas, aggregator)[MALLORY].weight(0) == 10 * NUM_TOKENS


def test_a_fast_peer_cannot_undo_the_others_in_the_rounds_that_they_skip() -> None:
    aggregator = aggregator_of(MANIFEST, FRAGMENT)
    fast = {MALLORY: as_delta(noise(9))}
    for deltas in 2 * [*7 * [fast], honest_deltas() | fast]:
        counted(deltas, aggregator)
    assert counted({MALLORY: as_delta(COMMON_N + noise(8))}, aggregator)[MALLORY].kept(0) == 1
    assert counted({MALLORY: as_delta(noise(8) - COMMON_N)}, aggregator)[MALLORY].kept(0) < 0.2
    for _ in range(16):
        counted(fast, aggregator)
    assert counted({MALLORY: as_delta(noise(8) - COMMON_N)}, aggregator)[MALLORY].kept(0) == 1
    counted(honest_deltas() | fast, aggregator)
    alone = Trainers(present=[MALLORY])
    undoing = {MALLORY: as_delta(noise(8) - COMMON_N)}
    assert counted(undoing, aggregator, trainers=alone)[MALLORY].kept(0) == 1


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
    assert counted(deltas, aggregator_of(MANIFEST, fragment))[MALLORY].weight(0) <= MAX_WEIGHT * 100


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
    aggregator = aggregator_of(DISCOUNTING, FRAGMENT)
    deltas = honest_deltas()
    for senders in (HONEST, HONEST[1:], HONEST[1:], HONEST[1:]):
        counted({peer: deltas[peer] for peer in senders}, aggregator)
    bounded = counted(deltas, aggregator)
    assert [delta.weight(0) for delta in bounded.values()] == [250, 1000, 1000]
    assert not any(delta.is_clipped for delta in bounded.values())


def test_a_trainer_that_ignores_its_turn_gains_no_weight_by_fresher_deltas() -> None:
    aggregator = aggregator_of(DISCOUNTING, FRAGMENT)
    deltas = honest_deltas() | {MALLORY: as_delta(COMMON_N + noise(9))}
    for senders in (deltas, [MALLORY], [MALLORY], [MALLORY]):
        counted({peer: deltas[peer] for peer in senders}, aggregator)
    bounded = counted(deltas, aggregator, active_fraction=0.25)
    assert {delta.weight(0) for delta in bounded.values()} == {NUM_TOKENS / 4}


def test_a_slow_majority_does_not_get_the_fast_trainers_clipped() -> None:
    slow = {PeerId(f"slow-{n}"): as_delta(0.4 * (COMMON_N + noise(n + 10)), 400) for n in range(9)}
    deltas = honest_deltas() | slow | {MALLORY: as_delta(100 * noise(9))}
    bounded = counted(deltas, trainers=Trainers(slow={*slow, MALLORY}))
    assert {(bounded[peer].weight(0), bounded[peer].kept(0)) for peer in HONEST} == {(1000, 1)}
    assert bounded[MALLORY].kept(0) < 0.02, "claiming to be slow lifts no bound"
