"""A short pretraining leaves hardly any expert idle, in any layer and family."""

from typing import Any

import pytest

from decentra.data.domains import read_embedded_domain
from decentra.models.moe.experts import count_routed_tokens
from decentra.swarm.routed_tokens import count_idle_experts
from tests.support.families import tiny_config
from tests.support.pretraining import Pretraining
from tests.support.training import WindowSampler

NUM_STEPS = 250
NUM_COUNTED_STEPS = 50


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("mixtral", {"num_local_experts": 16, "num_hidden_layers": 6}),
        ("deepseek_v3", {"n_routed_experts": 32, "num_hidden_layers": 3}),
    ],
)
def test_at_most_a_twentieth_of_the_experts_are_idle(family: str, changes: dict[str, Any]) -> None:
    run = Pretraining({"name": "balance", "model": {"config": tiny_config(family) | changes}})
    windows = WindowSampler([read_embedded_domain("code").train], 128, seed=0, peer_key="anna")
    learner = run.learner(windows, batch_size=4)
    for number in range(NUM_STEPS - NUM_COUNTED_STEPS):
        learner.step(number)
    earlier_LE = count_routed_tokens(run.model.module)
    for number in range(NUM_STEPS - NUM_COUNTED_STEPS, NUM_STEPS):
        learner.step(number)
    counts_LE = count_routed_tokens(run.model.module) - earlier_LE
    assert count_idle_experts(counts_LE) <= 0.05 * counts_LE.numel()
