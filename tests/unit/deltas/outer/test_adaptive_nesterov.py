"""Pretraining's outer step grows with the trainers of a part. Shapes: N elements of a fragment."""

from itertools import pairwise

import pytest
import torch

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.outer.inputs import RoundInfo, WeightedDelta
from tests.support.merging import aggregator_of
from tests.unit.deltas.compression.helpers import fragment_of, vector
from tests.unit.deltas.outer.two_deltas import ANNA, ANNA_N, BEN, FRAGMENT, delta, make_manifest

MANIFEST = make_manifest(optimizer="adaptive_nesterov", clipping=False)


def total_of(manifest, rounds, fragment=FRAGMENT):
    """Returns the sum of the updates of these rounds' deltas."""
    aggregator = aggregator_of(manifest, fragment)
    total_N = torch.zeros(fragment.num_elements)
    for deltas in rounds:
        result = aggregator.reduce(deltas, RoundInfo())
        total_N += decode_packet(result.update.packet, fragment).dense()
    return total_N


def crowd(values_N, num_peers):
    return {f"peer-{index}": delta(values_N) for index in range(num_peers)}


def gain_of(num_peers):
    """Returns the multiple of one round's mean delta that reaches the weights in the end."""
    total_N = total_of(MANIFEST, [crowd(ANNA_N, num_peers), *40 * [crowd(0 * ANNA_N, num_peers)]])
    return float(total_N @ ANNA_N / ANNA_N.square().sum())


def test_the_gain_grows_smoothly_with_the_trainers_and_never_exceeds_their_sum():
    gains = [gain_of(num_peers) for num_peers in range(1, 25)]
    assert gains[0] == pytest.approx(1)
    assert gains[-1] == pytest.approx(1.8 / (1 - 0.7), rel=1e-3)
    assert all(-1e-3 < higher - lower < 0.55 for lower, higher in pairwise(gains))


def test_an_only_trainers_delta_is_the_update_and_leaves_no_momentum():
    packet = encode_packet(FRAGMENT, ANNA_N, "int4")
    lone = WeightedDelta(decode_packet(packet, FRAGMENT), (1,), packet=packet)
    aggregator = aggregator_of(MANIFEST, FRAGMENT)
    aggregator.reduce(crowd(ANNA_N, 4), RoundInfo())
    assert aggregator.state_dict()["carry"]
    assert aggregator.reduce({ANNA: lone}, RoundInfo()).update.packet == packet
    assert not aggregator.state_dict()["carry"]


def test_with_many_trainers_it_is_nesterov():
    rounds = [crowd(vector(len(ANNA_N), seed=seed), 32) for seed in range(4)]
    nesterov = make_manifest(
        optimizer="nesterov", lr=1.8, options={"momentum": 0.7}, clipping=False
    )
    expected_N = total_of(nesterov, rounds)
    # Both keep their momentum in int8.
    assert (total_of(MANIFEST, rounds) - expected_N).norm() < 0.01 * expected_N.norm()


def test_what_a_sparse_update_drops_reaches_the_weights_later():
    fragment = fragment_of({"up.weight": (64, 128)})
    values_N = vector(fragment.num_elements, seed=1)
    rounds = [crowd(values_N, 4), *60 * [crowd(0 * values_N, 4)]]
    codec = {"name": "topk512", "updates": "topk512", "error_decay": 0.2}
    sparse = Manifest(name="sparse", outer=MANIFEST.outer, codec=codec)
    exact_N = total_of(MANIFEST, rounds, fragment)
    assert (total_of(sparse, rounds, fragment) - exact_N).norm() < 0.05 * exact_N.norm()


@pytest.mark.parametrize(("run_format", "weight"), [(13, 250), (14, 1000)])
def test_a_slow_peers_own_files_keep_their_weight(run_format, weight):
    aggregator = aggregator_of(MANIFEST.model_copy(update={"format": run_format}), FRAGMENT)
    both = {ANNA: delta(ANNA_N, 1000), BEN: delta(ANNA_N, 1000)}
    for deltas in [both, *3 * [{BEN: both[BEN]}]]:
        aggregator.reduce(deltas, RoundInfo())
    assert aggregator.reduce(both, RoundInfo()).deltas[ANNA].weight(0) == weight
