"""Runs with epochs: their settings, and the check that their rows are in the weights."""

from collections import defaultdict
from collections.abc import Collection
from statistics import fmean
from typing import Any

from torch import Tensor

from decentra.ids import FragmentId, PeerId
from decentra.protocol import participation
from tests.sim.invariants import check_equal_weights, check_gossip
from tests.sim.slice_trainer import NUM_BUDGETS
from tests.sim.world import INVITE_ID, World

SHAPE = (32, 16)
LAYOUTS = ("dense", "movable", "owned")
TOLERANCE = 0.005
UNSHORTENED_LR = 2  # above the overlap of the simulated deltas
MAX_TALLIES = 100  # of five peers with ten rounds


def with_epochs(layout: str = "dense", **stop: Any) -> dict[str, Any]:
    """Returns the arguments of `World` for one of `LAYOUTS`, with these keys in `stop`."""
    dense = [("embed.weight", SHAPE)]
    experts = [(f"layers.0.mlp.experts.{expert}.w", SHAPE) for expert in range(3)]
    shapes = {"dense": dense, "movable": dense + experts, "owned": experts}
    return {
        "mode": "sync",
        "shapes": shapes[layout],
        "model": {"num_experts": 1 if layout == "dense" else len(experts)},
        "placement": {"num_shares": 2, "experts_per_peer": None} if layout == "owned" else {},
        "stop": {"epochs": 3, "rounds": 5} | stop,
        # Tallies can be read from a matrix only if it is neither whitened nor shortened.
        "outer": {"optimizer": "adaptive_sum", "lr": UNSHORTENED_LR},
        "sft": {"learning_rate": 0.02},
    }


def with_shipped_rule(options: dict[str, Any]) -> dict[str, Any]:
    """Changes the result of `with_epochs` to the outer optimizer and the codec of `init`.

    The tallies move into a vector, which is not whitened, and which every packet has in fp32.
    """
    shapes = []
    for name, _ in options["shapes"]:
        layer = name.replace("embed", "hidden")  # narrow embeddings would get four bits
        shapes.append((f"{layer}.bias", (MAX_TALLIES,)))
        shapes.append((f"{layer}.weight", (32, 32)))
    outer = options["outer"] | {"optimizer": "whitened_sum"}
    return options | {"shapes": shapes, "outer": outer, "codec": {"name": "int2"}}


def host_weights(world: World) -> dict[FragmentId, Tensor]:
    """Returns the host's weights, which must be those that the log names."""
    weights = world.machines[world.host.peer].server.replica.weights
    for fragment, state in world.state.fragment_states.items():
        assert weights[fragment].digest == state.weights, f"the host lacks {fragment}"
    return {fragment: store.values_N for fragment, store in weights.items()}


def check_coverage(world: World, *, may_miss: Collection[PeerId] = ()) -> None:
    """Checks that the weights have as much of each honest slice as the run reports.

    Args:
        world: A run that is at rest.
        may_miss: The peers that were late, excused or bounded. Each slice of all others must be in
            the weights exactly once.
    """
    assert not world.failures, world.failures[0]
    check_equal_weights(world)
    check_gossip(world)
    state = world.state
    for peer, machine in world.machines.items():
        if machine.trainer is None or peer in world.hostile:
            continue
        measured = measure_slices(world, peer)
        if peer not in state.participants:
            assert peer in may_miss, f"the run has not waited for {peer}"
            assert not any(measured.values()), f"{peer} is in the weights, and not on the roster"
            continue
        reported = [kept or 0.0 for kept in participation.merged_fractions(state, peer)]
        story = f"{peer}: the weights have {measured}, and the run reports {reported}"
        for index, fraction in measured.items():
            expected = reported[index] if index < len(reported) else 0.0
            assert abs(fraction - expected) < TOLERANCE, story
        assert peer in may_miss or reported == [1] * state.num_rounds, story

        steps = range(machine.total_steps * state.num_rounds // state.rules.slices.num_rounds)
        covered = fmean([measured[machine.trainer.data.slice_of(step)] for step in steps] or [1])
        coverage = participation.coverage(state, peer)
        assert abs(coverage - covered) < TOLERANCE, f"{story}, which is not {coverage:.3f}"


def measure_slices(world: World, peer: PeerId, tolerance: float = TOLERANCE) -> dict[int, float]:
    """Returns how often each nonempty slice of a peer is in the weights. It reads no log."""
    trainers = [each.trainer for each in world.trainer_processes if each.peer == peer]
    record = set().union(*(trainer.record for trainer in trainers))
    data = trainers[-1].data
    weights = host_weights(world)
    slices = defaultdict(list)
    for step in range(NUM_BUDGETS * data.num_steps):
        slices[data.slice_of(step)].append(step)

    measured = {}
    for index, steps in slices.items():
        full = sum(map(data.mark_of, steps))
        fractions = {}
        for fragment, values_N in weights.items():
            fraction = float(values_N[data.tally_of(index)]) / full
            if abs(fraction) > tolerance:
                fractions[fragment] = fraction
        was_trained = (steps[0], frozenset(fractions)) in record
        assert was_trained or not fractions, f"{peer} did not train slice {index} as {fractions}"
        measured[index] = round(fmean(fractions.values() or [0]), 3)
    return measured


def hosted(*invited: PeerId, layout: str = "dense", **sections: Any) -> World:
    """Starts a host that awaits these names. `sections` extend those of `with_epochs`."""
    options = with_epochs(layout)
    for name, section in sections.items():
        options[name] = options.get(name, {}) | section if isinstance(section, dict) else section
    world = World(**options)
    world.records_offers = False
    world.invited = dict.fromkeys(invited, INVITE_ID)
    world.start_host()
    return world


def join(world: World, *peers: PeerId, total_steps: int = 20, **options: Any) -> None:
    """Starts trainers with ordinary invites and without open ports."""
    for peer in peers:
        world.start(peer, total_steps=total_steps, is_trusted=False, has_open_port=False, **options)


async def until_over(world: World, timeout_s: float = 600) -> None:
    """Waits until the run has ended, and all honest peers have left."""
    honest = [machine for peer, machine in world.machines.items() if peer not in world.hostile]
    await world.until(lambda: all(machine.agent is None for machine in honest), timeout_s)
    assert world.state.is_over


async def finish(world: World, *, may_miss: Collection[PeerId] = ()) -> None:
    """Waits for the run's last round, and checks its coverage."""
    await until_over(world)
    assert world.state.progress == 1
    check_coverage(world, may_miss=may_miss)
