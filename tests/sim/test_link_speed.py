"""A run completes nearly as many rounds as its links allow, down to five steps in a round."""

import asyncio
import random
from dataclasses import dataclass

import pytest

from decentra.deltas.fragments import layout
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.ids import PeerId
from decentra.protocol import log
from tests.sim.clock import now, on_virtual_time
from tests.sim.invariants import check_all
from tests.sim.small_run import HOST
from tests.sim.world import World

INNER_STEPS = 5
NUM_ROUNDS = 12
NUM_WARMUP_ROUNDS = 8
MIN_SHARE = 0.85
DOWN_OVER_UP = 4
FRAGMENT_SHAPE = (96, 96)
DENSE = [(f"layers.{layer}.w", FRAGMENT_SHAPE) for layer in range(8)]
MIXTURE = [
    ("embed.weight", FRAGMENT_SHAPE),
    ("layers.0.mlp.gate.weight", (1, 96)),
    *((f"layers.0.mlp.experts.{expert}.w", FRAGMENT_SHAPE) for expert in range(8)),
]


@dataclass(frozen=True)
class Swarm:
    """Trainers without open ports, which all train every fragment.

    Attributes:
        peer_upload_s: A trainer's time for sending the deltas of a round. It is also the interval.
        host_upload_s: The host's time for sending the updates of a round to all trainers.
        step_s: The duration of a step.
        latency_s: The one-way delay of the network.
        job_s: The duration of each job in a worker thread.
        num_trainers: The number of trainers.
        is_dense: Whether the model has no experts, and so no small fragment.
    """

    peer_upload_s: float
    host_upload_s: float
    step_s: float = 0.1
    latency_s: float = 0.02
    job_s: float = 0.005
    num_trainers: int = 4
    is_dense: bool = False

    @property
    def shortest_round_s(self) -> float:
        return max(self.peer_upload_s, self.host_upload_s, INNER_STEPS * self.step_s)


CASES = {
    "home host": Swarm(0.5, 2.0),
    "fast host": Swarm(0.5, 0.05),
    "fast links": Swarm(0.05, 0.5),
    "only the steps": Swarm(0.01, 0.04),
    "long steps": Swarm(0.5, 2.0, step_s=0.4),
    "short steps": Swarm(1.0, 0.1, step_s=0.03),
    "large model, home host": Swarm(5.0, 20.0, step_s=1.0),
    "large model, fast host": Swarm(10.0, 1.0, step_s=0.5),
    "dense model, home host": Swarm(1.0, 4.0, step_s=0.2, is_dense=True),
    "dense model, fast host": Swarm(4.0, 0.4, step_s=0.2, is_dense=True),
    "distant peers": Swarm(2.0, 2.0, step_s=0.2, latency_s=0.1),
    "eight trainers": Swarm(0.5, 4.0, step_s=0.2, num_trainers=8),
}


async def start(swarm: Swarm, seed: int = 0) -> World:
    """Returns a run whose trainers have joined at random times."""
    num_experts = 1 if swarm.is_dense else 8
    with pytest.MonkeyPatch.context() as patch:
        for limit in ("MIN_ELEMENTS", "MAX_ELEMENTS"):
            patch.setattr(layout, limit, FRAGMENT_SHAPE[0] * FRAGMENT_SHAPE[1])
        world = World(
            seed,
            latency_s=swarm.latency_s,
            step_s=swarm.step_s,
            shapes=DENSE if swarm.is_dense else MIXTURE,
            model={"num_experts": num_experts},
            placement={"experts_per_peer": num_experts},
            rounds={
                "inner_steps": INNER_STEPS,
                "min_interval_s": swarm.peer_upload_s,
                "straggler_timeout_s": 60,
            },
        )
    num_bytes = FLOAT_BYTES * world.layout.num_elements
    rates = {world.start_host().peer: swarm.num_trainers * num_bytes / swarm.host_upload_s}
    rng = random.Random(seed)
    for number in range(swarm.num_trainers):
        machine = world.start(f"t{number}", is_trusted=False, has_open_port=False)
        for other in rates.keys() - {HOST}:
            world.cut(machine.peer, other)
        rates[machine.peer] = num_bytes / swarm.peer_upload_s
        await world.until(lambda: not machine.trainer.is_paused)  # noqa: B023
        await asyncio.sleep(rng.uniform(0, swarm.shortest_round_s / 2))
    for peer, bytes_per_s in rates.items():
        machine = world.machines[PeerId(peer)]
        machine.uplink.bytes_per_s = bytes_per_s
        machine.downlink.bytes_per_s = DOWN_OVER_UP * bytes_per_s
        machine.job_s = swarm.job_s
    await world.until_rounds(NUM_WARMUP_ROUNDS)
    return world


async def measure_share(world: World, swarm: Swarm) -> float:
    """Returns the completed share of the possible rounds. A missing delta counts against it."""
    first_entry = world.state.number
    began_s = now()
    await world.until_rounds(NUM_ROUNDS)
    num_merged = sum(
        world.layout[update.fragment].num_elements * len(senders)
        for logged in world.entries()[first_entry:]
        for update, senders in log.get_updates(logged.entry)
    )
    num_rounds = num_merged / (swarm.num_trainers * world.layout.num_elements)
    return num_rounds * swarm.shortest_round_s / (now() - began_s)


@pytest.mark.slow_variants
@pytest.mark.parametrize("case", CASES)
@on_virtual_time
async def test_a_run_takes_the_rounds_that_its_links_allow(case: str) -> None:
    world = await start(CASES[case])
    assert MIN_SHARE <= await measure_share(world, CASES[case]) <= 1 + 1 / NUM_ROUNDS
    await world.let_trainers_catch_up()
    check_all(world)
