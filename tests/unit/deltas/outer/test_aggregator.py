"""The aggregator's state, and what it passes to an outer optimizer. Shapes: N elements."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import load, save

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import build_layout
from decentra.deltas.outer.inputs import RoundInfo, Trainers, WeightedDelta
from decentra.deltas.outer.optimizers import OuterOptimizer, weighted_mean
from decentra.deltas.verdicts import Verdict
from decentra.ids import DENSE
from tests.support.merging import aggregator_of

MEMBERS = ["anna", "ben", "cleo"]
TOKENS = 100
SHAPES = [("up.weight", (96, 128)), ("down.weight", (64, 64)), ("norm.weight", (64,))]
FRAGMENT = build_layout(SHAPES)[f"{DENSE}/0"]


def manifest_of(optimizer, codec="topk512"):
    settings = {"outer": {"optimizer": optimizer, "judges_guests": True}, "codec": {"name": codec}}
    return parse_config(Manifest, {"name": "m", **settings}, "test")


def draw_deltas(peers, codec="topk512", signal_N=None):
    """Returns honest deltas."""
    if signal_N is None:
        signal_N = torch.randn(FRAGMENT.num_elements)
    deltas = {}
    for peer in peers:
        values_N = 1e-3 * (signal_N + torch.randn_like(signal_N))
        packet = encode_packet(FRAGMENT, values_N, codec)
        deltas[peer] = WeightedDelta(decode_packet(packet, FRAGMENT), (TOKENS,), num_steps=5)
    return deltas


@pytest.mark.parametrize("optimizer", ["adaptive_nesterov", "mean"])
def test_a_loaded_state_gives_the_same_rounds(optimizer):
    torch.manual_seed(0)
    guests = ["dan", "eve", "fay"]
    rounds = []
    for number in range(12):
        waiting = guests[number % 3]
        deltas = draw_deltas([peer for peer in MEMBERS + guests if peer != waiting])
        deltas["anna"] = replace(deltas["anna"], tokens=(10 * TOKENS,))
        rounds.append((deltas, RoundInfo(Trainers(guests=guests, waiting=[waiting]))))

    original, copy, fresh = (aggregator_of(manifest_of(optimizer), FRAGMENT) for _ in range(3))
    for each in rounds[:6]:
        original.reduce(*each)
    state = original.state_dict()
    expected = [original.reduce(*each) for each in rounds[6:]]
    copy.load_state_dict(state | {"history": load(save(state["history"]))})
    for each, result in zip(rounds[6:], expected, strict=True):
        repeated = copy.reduce(*each)
        assert (repeated.update, repeated.tokens) == (result.update, result.tokens)
    assert save(copy.state_dict()["history"]) == save(original.state_dict()["history"])
    assert fresh.reduce(*rounds[6]).tokens != expected[0].tokens


def test_a_plug_in_gets_whole_parts_and_its_exact_state_beside_guests():
    calls = []

    class Recorder(OuterOptimizer):
        num_state_vectors = 1

        def step(self, part, deltas, state_Sn):
            calls.append((part, deltas, state_Sn.clone()))
            state_Sn += torch.linspace(0, 1, part.num_elements)
            return weighted_mean(part, deltas)

    torch.manual_seed(0)
    aggregator = aggregator_of(manifest_of("nesterov"), FRAGMENT, Recorder())
    for _ in range(5):
        deltas = draw_deltas([*MEMBERS, "dan", "eve"])
        result = aggregator.reduce(deltas, RoundInfo(Trainers(guests=["dan", "eve"])))
    assert result.deltas["dan"].verdict is Verdict.COUNTS
    assert [part for part, _, _ in calls] == 5 * [FRAGMENT]
    _, deltas, state_Sn = calls[-1]
    assert [len(delta.values()) for delta in deltas] == 4 * [FRAGMENT.num_elements]
    assert sum(delta.weight for delta in deltas) == pytest.approx(1)
    torch.testing.assert_close(state_Sn[0], 4 * torch.linspace(0, 1, FRAGMENT.num_elements))


def test_a_tensor_in_which_no_guest_counts_gets_the_members_own_step():
    torch.manual_seed(0)
    guests = [f"guest-{number}" for number in range(8)]
    manifest = manifest_of("adaptive_nesterov", "fp32")
    judging, alone = aggregator_of(manifest, FRAGMENT), aggregator_of(manifest, FRAGMENT)
    slot = FRAGMENT.slots[1]
    span = slice(slot.offset, slot.offset + slot.size)
    for _ in range(8):
        deltas = draw_deltas(MEMBERS + guests, "fp32")
        for guest in guests:
            deltas[guest].delta.dense()[span].neg_()
        result = judging.reduce(deltas, RoundInfo(Trainers(guests=guests)))
        expected = alone.reduce({peer: deltas[peer] for peer in MEMBERS}, RoundInfo())
    assert result.deltas[guests[0]].verdict is Verdict.COUNTS
    ours_N, theirs_N = (
        decode_packet(each.update.packet, FRAGMENT).dense() for each in (result, expected)
    )
    assert (ours_N - theirs_N)[span].norm() < 0.02 * theirs_N[span].norm()


@pytest.mark.parametrize("is_made_to_wait", [True, False])
def test_a_crowd_that_takes_turns_earns_all_of_its_tokens(is_made_to_wait):
    torch.manual_seed(0)
    num_turns = 7
    guests = [f"guest-{number}" for number in range(4 * num_turns)]
    manifest = manifest_of("adaptive_nesterov").model_copy(update={"format": 13})  # discounts age
    aggregator = aggregator_of(manifest, FRAGMENT)
    for number in range(5 * num_turns):
        senders = guests[number % num_turns :: num_turns]
        deltas = draw_deltas(MEMBERS + senders)
        for guest in senders:
            deltas[guest] = replace(deltas[guest], tokens=(num_turns * TOKENS,))
        waiting = set(guests) - set(senders) if is_made_to_wait else ()
        result = aggregator.reduce(deltas, RoundInfo(Trainers(guests=guests, waiting=waiting)))
    earned = {result.deltas[guest].tokens[0] for guest in senders}
    assert earned == {num_turns * TOKENS} if is_made_to_wait else max(earned) <= 2 * TOKENS


def test_strangers_set_no_reference_before_the_run_has_members():
    aggregator = aggregator_of(manifest_of("mean"), FRAGMENT)
    aggregator.reduce(draw_deltas(["dan", "eve"]), RoundInfo(Trainers(guests=None)))
    assert aggregator.member_cosine is None


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("num_shared_rounds", [2, 3, 6])
def test_the_first_round_sets_no_bar_for_later_guests(num_shared_rounds, seed):
    """The direction that lasts from round to round is left out of every round but the first."""
    torch.manual_seed(seed)
    aggregator = aggregator_of(manifest_of("mean", "fp32"), FRAGMENT)
    lasting_N = 3 * torch.randn(FRAGMENT.num_elements)
    for number in range(12):
        members = MEMBERS[: 2 if number < num_shared_rounds else 1]
        signal_N = lasting_N + 0.3 * torch.randn_like(lasting_N)
        deltas = draw_deltas([*members, "dan"], "fp32", signal_N)
        result = aggregator.reduce(deltas, RoundInfo(Trainers(guests=["dan"])))
        assert result.deltas["dan"].verdict in (Verdict.ON_PROBATION, Verdict.COUNTS)
    assert result.deltas["dan"].tokens == (TOKENS,)


def test_a_guest_saves_up_no_credit_by_skipping_its_turns():
    torch.manual_seed(0)
    aggregator = aggregator_of(manifest_of("mean"), FRAGMENT)
    guests = ["dan", "eve"]
    for _ in range(5):
        aggregator.reduce(draw_deltas(MEMBERS + guests), RoundInfo(Trainers(guests=guests)))
    for number in range(40):
        trainers = Trainers(guests=guests, waiting=[guests[number % 2]])
        aggregator.reduce(draw_deltas(MEMBERS), RoundInfo(trainers))
    deltas = draw_deltas([*MEMBERS, "dan"])
    deltas["dan"] = replace(deltas["dan"], tokens=(10**6,))
    result = aggregator.reduce(deltas, RoundInfo(Trainers(guests=guests)))
    assert 0 < result.deltas["dan"].tokens[0] <= 10 * TOKENS


def test_a_round_that_was_not_committed_is_judged_in_the_same_way_again():
    torch.manual_seed(0)
    aggregator = aggregator_of(manifest_of("mean"), FRAGMENT)
    for version in range(6):
        deltas = draw_deltas([*MEMBERS, "dan"])
        info = RoundInfo(Trainers(guests=["dan"]), version=version)
        first = aggregator.reduce(deltas, info)
    cosine = aggregator.member_cosine
    assert aggregator.reduce(deltas, info).tokens == first.tokens == (4 * TOKENS,)
    assert aggregator.member_cosine == pytest.approx(cosine, rel=0.1)
    assert aggregator.num_rounds == 6
