"""An update arrives soon after the snapshot that it contains, and rounds are no longer for it."""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import fmean
from typing import Any, NamedTuple

import pytest
import torch

from decentra.deltas.fragments import layout
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.ids import FragmentId, PeerId
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.peer.sending.finite_guard import MAX_DISCARDED_DELTAS
from decentra.peer.sending.streaming import find_anchor, fragment_positions
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.timing import LINGER_S
from tests.sim.clock import now, on_virtual_time
from tests.sim.invariants import check_all, check_final_weights
from tests.sim.small_run import HOST, Shapes
from tests.sim.trainer import TOKENS_PER_STEP
from tests.sim.world import World

ROUND_S = 8.0
STEP_S = 0.32
NUM_ROUNDS = 5
NUM_WARMUP_ROUNDS = 8  # trainers that joined within a round skip some deltas to fall into step
DENSE_8 = [(f"layers.{layer}.w", (16, 16)) for layer in range(8)]


def mixture(num_experts: int, dense_rows: int) -> Shapes:
    """Returns a dense matrix, a router, and experts that have 128 rows together."""
    experts = [
        (f"layers.0.mlp.experts.{expert}.w", (128 // num_experts, 16))
        for expert in range(num_experts)
    ]
    return [("embed.weight", (dense_rows, 16)), ("layers.0.mlp.gate.weight", (1, 16)), *experts]


@dataclass(frozen=True)
class Swarm:
    """A run on links that carry a peer's deltas in a quarter of `ROUND_S`, as `init` plans it.

    Attributes:
        shapes: The model's parameters.
        max_elements: The size of its largest fragments.
        step_s: The duration of each trainer's steps.
        num_experts: The model's experts.
        num_own: The experts of each trainer.
        host_load: The host's time for sending an update to all trainers, in units of `ROUND_S`.
        uplink_load: A trainer's time for sending its deltas, in the same unit.
        latency_s: The one-way delay of the network.
        rounds: The manifest's settings for rounds.
        is_trusted: Whether the trainers reduce, and forward updates.
    """

    shapes: Shapes = tuple(DENSE_8)
    max_elements: int = 256
    step_s: Sequence[float] = (STEP_S,) * 4
    num_experts: int = 1
    num_own: int = 1
    host_load: float = 0.01
    uplink_load: float = 0.25
    latency_s: float = 0.03
    rounds: dict[str, Any] = field(default_factory=lambda: {"min_interval_s": ROUND_S})
    is_trusted: bool = False


class Flight(NamedTuple):
    """A delta, from its snapshot until the trainer has the update."""

    peer: PeerId
    fragment: FragmentId
    began_s: float
    duration_s: float


class Timing(NamedTuple):
    """The mean duration of a round, and the mean delay of a weight as a fraction of it."""

    round_s: float
    delay: float


def record_flights(world: World, peer: PeerId, flights: list[Flight]) -> None:
    trainer_sync = world.agent(peer).trainer_sync
    put_tracker = trainer_sync.put_tracker
    began: dict[FragmentId, float] = {}

    def put_and_record(tracker: DeltaTracker) -> None:
        fragment = tracker.fragment.id
        if tracker.delta is not None:
            began.setdefault(fragment, now())
        elif fragment in began:
            began_s = began.pop(fragment)
            rest_of_step_s = world.machines[peer].trainer.step_s / 2  # a real trainer needs this
            flights.append(Flight(peer, fragment, began_s, now() - began_s + rest_of_step_s))
        put_tracker(tracker)

    trainer_sync.put_tracker = put_and_record


async def start(swarm: Swarm, seed: int = 0) -> tuple[World, list[Flight]]:
    """Returns a run whose trainers have joined at random times, and the list of their flights."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layout, "MIN_ELEMENTS", swarm.max_elements)
        patch.setattr(layout, "MAX_ELEMENTS", swarm.max_elements)
        world = World(
            seed,
            latency_s=swarm.latency_s,
            shapes=swarm.shapes,
            model={"num_experts": swarm.num_experts},
            placement={"experts_per_peer": swarm.num_own},
            rounds={"inner_steps": 5, "straggler_timeout_s": 60} | swarm.rounds,
        )
    world.start_host()
    rng = random.Random(seed)
    flights: list[Flight] = []
    for number, step_s in enumerate(swarm.step_s):
        options = {"is_trusted": swarm.is_trusted, "has_open_port": swarm.is_trusted}
        machine = world.start(f"t{number}", step_s=step_s, **options)
        record_flights(world, machine.peer, flights)
        for other in range(number) if not swarm.is_trusted else ():
            world.cut(machine.peer, PeerId(f"t{other}"))  # the log would outweigh such tiny deltas
        await world.until(lambda: not machine.trainer.is_paused)  # noqa: B023
        num_trained = sum(world.layout[each].num_elements for each in machine.trainer.trained)
        machine.uplink.bytes_per_s = FLOAT_BYTES * num_trained / (swarm.uplink_load * ROUND_S)
        await asyncio.sleep(rng.uniform(0, 3 * ROUND_S / len(swarm.step_s)))
    update_bytes = FLOAT_BYTES * world.layout.num_elements * len(swarm.step_s)
    world.machines[HOST].uplink.bytes_per_s = update_bytes / (swarm.host_load * ROUND_S)
    await world.until_rounds(NUM_WARMUP_ROUNDS)
    return world, flights


async def measure(world: World, flights: list[Flight]) -> Timing:
    """Returns the timing of the next rounds."""
    await world.until_rounds(1)
    began_s = now()
    flights.clear()
    await world.until_rounds(NUM_ROUNDS)
    round_s = (now() - began_s) / NUM_ROUNDS
    sizes = [world.layout[flight.fragment].num_elements for flight in flights]
    return Timing(round_s, fmean([flight.duration_s for flight in flights], sizes) / round_s)


TINY_MIXTURE = {"shapes": mixture(8, 64), "max_elements": 4096, "num_experts": 8, "num_own": 4}
LARGE_MIXTURE = {"shapes": mixture(16, 32), "max_elements": 128, "num_experts": 16, "num_own": 4}
BY_STEPS = {"min_interval_s": 0, "inner_steps": round(ROUND_S / STEP_S)}
# Each case has the longest round that its slowest part explains, and its largest delay. If all
# fragments are sent at once, the delays are 0.4 to 0.7.
CASES = {
    "tiny mixture": (Swarm(**TINY_MIXTURE), ROUND_S, 0.2),
    "large mixture": (Swarm(**LARGE_MIXTURE, step_s=(STEP_S,) * 6), ROUND_S, 0.15),
    "eight fragments": (Swarm(), ROUND_S, 0.25),
    "rounds of steps": (Swarm(rounds=BY_STEPS), ROUND_S, 0.25),
    "six steps in a round": (Swarm(step_s=(ROUND_S / 6,) * 4), ROUND_S, 0.3),
    "distant peers": (Swarm(latency_s=0.1), ROUND_S, 0.25),
    # A link that is the bottleneck idles while a round's first delta is under way.
    "home host": (Swarm(host_load=1), 1.2 * ROUND_S, 0.3),
    "overloaded host": (Swarm(host_load=2), 1.2 * 2 * ROUND_S, 0.35),
    "slow uplinks": (Swarm(uplink_load=1.5), 1.2 * 1.5 * ROUND_S, 0.3),
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("case", CASES)
@on_virtual_time
async def test_updates_arrive_soon_and_rounds_are_no_longer(case: str) -> None:
    swarm, round_s, max_delay = CASES[case]
    world, flights = await start(swarm)
    timing = await measure(world, flights)
    assert timing.delay <= max_delay
    assert timing.round_s <= round_s + 2 * max(swarm.step_s) / NUM_ROUNDS
    # Every fragment is sent once in each round, so the traffic is the same.
    counts = Counter((flight.peer, flight.fragment) for flight in flights)
    assert set(counts.values()) <= {NUM_ROUNDS - 1, NUM_ROUNDS, NUM_ROUNDS + 1}
    await world.let_trainers_catch_up()
    check_all(world)


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [2.5, 6])
@on_virtual_time
async def test_long_steps_do_not_leave_a_saturated_link_idle(num_steps: float) -> None:
    swarm, round_s, _ = CASES["overloaded host"]
    step_s = ROUND_S / num_steps
    rounds = swarm.rounds | {"inner_steps": 2}
    world, flights = await start(replace(swarm, step_s=(step_s,) * 4, rounds=rounds))
    assert (await measure(world, flights)).round_s <= round_s + step_s


@pytest.mark.slow
@pytest.mark.parametrize("phase", [0.2, 0.5, 0.8])
@on_virtual_time
async def test_a_newcomer_falls_into_step_with_the_others(phase: float) -> None:
    world, flights = await start(Swarm(**TINY_MIXTURE, step_s=(STEP_S,) * 2))
    await asyncio.sleep(phase * ROUND_S)
    newcomer = world.start("new", step_s=STEP_S, is_trusted=False)
    record_flights(world, newcomer.peer, flights)
    await world.until_rounds(3)
    timing = await measure(world, flights)
    # Peers may differ by the margin and one fragment, but no delta is a round late.
    assert max(flight.duration_s for flight in flights) < ROUND_S / 2
    assert timing.round_s <= ROUND_S + STEP_S


@pytest.mark.slow
@pytest.mark.parametrize("slowdown", [3, 10])
@on_virtual_time
async def test_a_slower_trainer_does_not_stretch_rounds_of_steps(slowdown: float) -> None:
    world, flights = await start(Swarm(step_s=(STEP_S, STEP_S, slowdown * STEP_S), rounds=BY_STEPS))
    await world.until_rounds(8)
    assert (await measure(world, flights)).round_s <= 1.1 * ROUND_S


@pytest.mark.slow
@on_virtual_time
async def test_a_trainer_that_hangs_within_its_round_holds_up_the_others_once() -> None:
    world, _ = await start(Swarm(step_s=(STEP_S,) * 3))
    await asyncio.sleep(ROUND_S / 2)
    world.machines[PeerId("t0")].trainer.step_s = 1e6
    await world.until_rounds(6, timeout_s=(6 + 3) * ROUND_S)


def pause(world: World, peer: PeerId, duration_s: float) -> None:
    """Delays a trainer's next step, as an evaluation does."""
    ends_at = now() + duration_s
    world.machines[peer].trainer._wait_until_awake = lambda: asyncio.sleep(ends_at - now())


@pytest.mark.slow
@on_virtual_time
async def test_only_a_pause_of_more_than_a_round_makes_a_trainer_slow() -> None:
    world, _ = await start(Swarm())
    peer = PeerId("t0")
    view = world.agent(peer).view
    pause(world, peer, 0.7 * ROUND_S)
    for _ in range(round(2 * ROUND_S / STEP_S)):
        await asyncio.sleep(STEP_S)
        assert not view.plan.slow.trainers
    pause(world, peer, 1e6)
    await world.until(lambda: peer in view.plan.slow.trainers, 3 * ROUND_S)


@pytest.mark.slow
@on_virtual_time
async def test_a_steady_flow_of_small_deltas_does_not_hold_back_updates() -> None:
    """Many trainers cause such a flow, and so can a hostile one."""
    world, flights = await start(Swarm(step_s=(STEP_S,) * 3))
    inboxes = world.agent(HOST).delta_queues
    untrained = DeltaHeader(world.layout.fragments[0].id, DeltaId("other", 1))

    async def send_steadily() -> None:
        while inboxes.receive(PeerId("other"), untrained, b"", now()):  # noqa: ASYNC110
            await asyncio.sleep(0.8 * LINGER_S)

    sending = asyncio.create_task(send_steadily())
    timing = await measure(world, flights)
    sending.cancel()
    assert timing.delay <= 0.25
    assert timing.round_s <= ROUND_S + STEP_S


@pytest.mark.slow
@on_virtual_time
async def test_fragments_share_log_entries_if_the_host_cannot_send_one_for_each() -> None:
    rounds = {"min_interval_s": ROUND_S, "host_up": "100kbit"}
    world, _ = await start(Swarm(rounds=rounds, uplink_load=0.001))
    await world.until_rounds(1)
    first = world.state.number
    await world.until_rounds(NUM_ROUNDS)
    assert world.state.number - first <= 2 * NUM_ROUNDS


@pytest.mark.slow
@on_virtual_time
async def test_a_peer_that_sends_all_fragments_at_once_keeps_up() -> None:
    """Earlier releases do that."""
    world, flights = await start(Swarm(step_s=(STEP_S,) * 3))
    world.agent(PeerId("t0")).sender.schedule._may_split_batches = lambda: False
    await world.until_rounds(3)
    assert (await measure(world, flights)).round_s <= ROUND_S + STEP_S
    num_flights = Counter(flight.peer for flight in flights)
    assert min(num_flights.values()) >= (NUM_ROUNDS - 1) * len(world.layout.fragments)
    await world.let_trainers_catch_up()
    check_all(world)


@on_virtual_time
async def test_a_stop_within_a_round_merges_all_steps_into_every_fragment() -> None:
    world, _ = await start(Swarm(step_s=(STEP_S,) * 2))
    await asyncio.sleep(ROUND_S / 2)
    peers = [process.peer for process in world.trainer_processes]
    assert all(world.agent(peer).sender.schedule.is_streaming for peer in peers)
    await world.order("stop", "enough")
    await world.until(lambda: not any(world.machines[peer].agent for peer in peers), ROUND_S)

    check_final_weights(world, peers, world.state.fragment_states)
    num_steps = sum(process.trainer.num_steps for process in world.trainer_processes)
    for state in world.state.fragment_states.values():
        assert state.num_tokens == TOKENS_PER_STEP * num_steps


@on_virtual_time
async def test_a_trainer_pauses_if_only_a_late_fragment_is_never_finite() -> None:
    world, _ = await start(Swarm(step_s=(STEP_S,)))
    trainer = world.trainer_processes[0].trainer
    guard = world.agent(PeerId("t0")).sender.guard
    anchor = find_anchor(world.layout, trainer.trained)
    *_, last = fragment_positions(world.layout, anchor, margin=0.0)

    def spoil_until_paused() -> bool:
        trainer.values[last][0] = torch.nan
        return guard.is_paused

    await world.until(spoil_until_paused, (MAX_DISCARDED_DELTAS + 1) * ROUND_S)


@pytest.mark.parametrize("margin", [1 / 16, 1 / 4, 1 / 2])
def test_each_range_of_experts_is_spread_and_the_router_leaves_the_margin(margin: float) -> None:
    model = layout.build_layout(mixture(32, 4))
    anchor = find_anchor(model, [fragment.id for fragment in model.fragments])
    assert anchor == "router/0"
    positions = fragment_positions(model, anchor, margin)
    assert margin <= 1 - positions[anchor] < margin + 1 / 32
    for first in range(32 - 8):
        own = sorted(positions[f"expert.{expert}/0"] for expert in range(first, first + 8))
        assert max(after - before for before, after in pairwise([0, *own, 1])) < 1 / 4
