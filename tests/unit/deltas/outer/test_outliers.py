"""The bound on deltas that are far longer than the other peers', or that mirror them."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.deltas.outer.outliers import DeltaSize, OutlierBound, is_established
from decentra.ids import DENSE, STATISTICS

SIZE = 64 * 64
STEP = 1e-3  # the plausible step


def make_bound(module=DENSE, **options):
    slots = (Slot("weight", (64, 64), 0),)
    return OutlierBound(Fragment(f"{module}/0", module, slots, SIZE), **options)


def noise(seed, rms=STEP):
    return rms * torch.randn(SIZE, generator=torch.Generator().manual_seed(seed))


def similar(seed):
    """Returns a delta with the signal and the pattern of magnitudes that all such deltas share."""
    return 0.1 * (noise(1000) + noise(seed)) * noise(1001, rms=1.0).abs()


def scales_of(deltas, bound=None, steps=None, **options):
    packets = {peer: DecodedPacket(SIZE, segments=((0, deltas[peer]),)) for peer in deltas}
    steps = dict.fromkeys(deltas, 1) | (steps or {})
    sizes = {peer: DeltaSize(packets[peer].norms([SIZE]), steps[peer]) for peer in deltas}
    return (bound or make_bound()).scales(packets, sizes, STEP, **options)


@pytest.mark.parametrize("num_others", [1, 2, 3, 9])
def test_a_far_longer_delta_ends_up_shorter_than_its_limit(num_others):
    scales = scales_of({"ben": 1000 * noise(99), **{n: noise(n) for n in range(num_others)}})
    assert 1000 * scales.pop("ben") ** 2 < 1
    assert set(scales.values()) == {1}


@given(st.lists(st.floats(0, 0.9), min_size=1, max_size=6))
def test_no_plausible_delta_is_bounded_however_tiny_the_others_are(factors):
    deltas = {peer: factor**20 * noise(peer) for peer, factor in enumerate(factors)}
    assert set(scales_of({**deltas, "ada": 0.9 * noise(99)}).values()) == {1}


def test_equal_deltas_and_a_single_one_pass_at_any_size():
    assert scales_of({"ada": 1e3 * noise(0)}) == {"ada": 1}
    assert scales_of({"ada": 1e3 * noise(0), "ben": 1e3 * noise(1)}) == {"ada": 1, "ben": 1}


def test_a_delta_without_a_reference_is_bounded_if_other_peers_train_the_model():
    def scale(factor):
        return scales_of({"ada": factor * noise(0)}, has_other_peers=True)["ada"]

    assert scale(9) == 1
    assert scale(100) == pytest.approx(0.1, rel=0.05)


def test_more_steps_allow_a_longer_delta():
    deltas = {"ada": noise(0), "ben": 20 * noise(1)}
    assert scales_of(deltas)["ben"] < 0.3
    assert scales_of(deltas, steps={"ben": 20}) == {"ada": 1, "ben": 1}


def test_a_delta_without_steps_is_no_reference():
    deltas = {"ada": noise(0), "ben": 20 * noise(1)}
    assert scales_of(deltas, steps={"ada": 0}) == {"ada": 1, "ben": 1}


def test_the_last_trainer_is_still_compared_with_one_that_has_left():
    bound = make_bound()
    scales_of({"ada": noise(0), "cleo": noise(1)}, bound)
    for seed in (2, 3):
        bound.retain_only({"ben"})
        assert scales_of({"ben": 100 * noise(seed)}, bound)["ben"] < 0.05


def test_a_mirror_is_bounded_although_its_size_is_plausible():
    others = {peer: similar(peer) for peer in range(3)}
    assert scales_of({**others, "eve": -3 * similar(3)})["eve"] == pytest.approx(0.5, abs=0.05)
    assert scales_of({**others, "eve": 3 * similar(3)})["eve"] == 1
    assert scales_of({**others, "eve": -3 * similar(3)}, make_bound(STATISTICS))["eve"] == 1


def test_an_established_peer_may_cancel_the_others_but_not_reverse_them_far():
    others = {peer: similar(peer) for peer in range(3)}
    bound = make_bound()
    for _ in range(3):
        scales_of({**others, "eve": similar(3)}, bound)
    assert scales_of({**others, "eve": -3 * similar(3)}, bound)["eve"] == 1
    assert scales_of({**others, "eve": -30 * similar(3)}, bound)["eve"] < 0.2


def test_a_peer_is_established_by_three_rounds_in_a_row():
    assert is_established([0.1, 1, 1, 1, 0.1])
    assert not is_established([1, 1, None, 1, 1, 0.3, 1])
