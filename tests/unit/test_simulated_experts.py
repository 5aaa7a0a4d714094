"""An async simulation weighs, limits and rounds experts as a real run does."""

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch

from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import WeightedDelta
from decentra.ids import DENSE, get_experts
from decentra.models.moe.experts import named_projections
from decentra.models.moe.frozen import PackedStack, pack_rows
from decentra.protocol import limits
from decentra.simulation.swarm import Learner, assign_experts
from tests.support.pretraining import Pretraining
from tests.support.training import WindowSampler

PEERS = ("anna", "ben", "cleo", "dan")
SHAPE = {"hidden_size": 64, "num_hidden_layers": 1, "moe_intermediate_size": 16, "num_experts": 4}
TEXT = bytes(range(32, 127)) * 8
TOP_K = 2


def small_run(experts_per_peer: int, num_rounds: int, bits: int = 32) -> Pretraining:
    settings = {
        "name": "small",
        "model": {"config": SHAPE, "bits": bits},
        "placement": {"experts_per_peer": experts_per_peer},
        "rounds": {"inner_steps": 2},
    }
    return Pretraining(settings, num_rounds)


def learner_of(run: Pretraining, name: str) -> Learner:
    return run.learner(WindowSampler([TEXT], 32, 0, name), batch_size=2)


def recording(claims: dict[str, int]) -> Callable[[Fragment, WeightedDelta], WeightedDelta]:
    def record(fragment: Fragment, delta: WeightedDelta) -> WeightedDelta:
        claims[fragment.module] = sum(delta.tokens)
        return delta

    return record


def test_an_expert_claims_the_tokens_that_its_peer_has_routed_to_it() -> None:
    run = small_run(experts_per_peer=4, num_rounds=2)
    claims: dict[str, int] = {}
    ben = replace(learner_of(run, "ben"), forge=recording(claims))
    run.swarm({"anna": learner_of(run, "anna"), "ben": ben}).run()
    of_experts = [tokens for module, tokens in claims.items() if get_experts(module)]
    assert sum(of_experts) == TOP_K * claims[DENSE]
    assert len(set(of_experts)) > 1


def test_a_sole_owner_cannot_raise_the_limit_of_its_expert() -> None:
    def amplify(fragment: Fragment, delta: WeightedDelta) -> WeightedDelta:
        if not get_experts(fragment.module):
            return delta
        packet = encode_packet(fragment, torch.randn(fragment.num_elements) * 100, "topk128")
        return replace(delta, delta=decode_packet(packet, fragment), packet=packet)

    run = small_run(experts_per_peer=1, num_rounds=12)
    learners = {name: learner_of(run, name) for name in PEERS}
    swarm = run.swarm(learners | {"anna": replace(learners["anna"], forge=amplify)})
    annas = assign_experts(resolve(run.manifest).experts, dict.fromkeys(PEERS))[PEERS[0]]  # type: ignore[index]
    longest = {"forged": 0.0, "honest": 0.0}
    while not swarm.is_over:
        before = dict(swarm.weights)
        swarm.run_round()
        for fragment in run.model.layout.fragments:
            if experts := get_experts(fragment.module):
                update_N = swarm.weights[fragment.id] - before[fragment.id]
                kind = "forged" if experts == annas else "honest"
                longest[kind] = max(longest[kind], float(update_N.square().mean().sqrt()))

    # By its own history alone, the limit would have grown 30 times.
    assert longest["forged"] <= limits.EXPERT_SPREAD * limits.HEADROOM * longest["honest"]


def test_a_peer_computes_with_rounded_copies_of_the_experts_of_others() -> None:
    run = small_run(experts_per_peer=1, num_rounds=1, bits=4)
    fragments = [each for each in run.model.layout.fragments if get_experts(each.module)]
    for own in fragments[:2]:  # the second peer gets the copies that were packed for the first
        run.model.load(run.initial_weights, trained=[own.id])
        projections = named_projections(run.model.module)
        for fragment in fragments:
            for slot, exact in slot_views(run.initial_weights[fragment.id], fragment):
                values, scales = pack_rows(exact, 4)
                rounded = PackedStack(values[None], scales[None], 4, exact.shape[1])
                expected = exact if fragment is own else rounded.unpack(0, torch.float32)
                assert torch.equal(projections[slot.name.removesuffix(".weight")].read(), expected)


@pytest.mark.slow
def test_a_slow_peer_sends_less_often_and_in_the_last_round() -> None:
    run = small_run(experts_per_peer=4, num_rounds=8)
    sent_in_rounds = []

    def record(fragment: Fragment, delta: WeightedDelta) -> WeightedDelta:
        if fragment.module == DENSE:
            sent_in_rounds.append(swarm.num_rounds)
        return delta

    learners = {name: learner_of(run, name) for name in PEERS}
    for name in PEERS[:3]:
        learners[name] = replace(learners[name], num_steps=4 * learners[name].num_steps)
    swarm = run.swarm(learners | {"dan": replace(learners["dan"], forge=record)})
    swarm.run()
    assert sent_in_rounds == [1, 4, 7, 8]
