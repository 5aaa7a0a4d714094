"""Three honest trainers and a hostile one, with one or two attacks. One seed, one history.

The hostile peer runs the product's code and changes what it sends. In most seeds it is the first
choice for a reducer or a witness. What must hold with the default settings:

- each honest delta counts once, and honest peers have equal weights;
- the weights move the way that the honest peers train, and no further than training explains;
- the log has not many more tokens than were trained;
- the honest peers' deltas keep counting, and `stop` ends the run with the weights of the log.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import torch

from decentra.compression.packet import decode_packet, encode_packet
from decentra.gossip.messages import DeltaHeader, UpdateHeader
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.outer.clipping import magnitude_of
from decentra.peer.agent import Agent
from decentra.protocol import log
from decentra.protocol.messages import (
    Dispute,
    Heartbeat,
    MissingWeights,
    ReducerComplaint,
    Role,
    UpdateReport,
    WitnessReport,
)
from decentra.protocol.placement import rendezvous
from tests.sim.clock import run
from tests.sim.world import World

HOST = PeerId("host")
MALLORY = PeerId("mallory")
HONEST = (PeerId("anna"), PeerId("ben"), PeerId("cleo"))
SHAPES = [("embed.weight", (32, 16)), ("norm.weight", (16,))]
DENSE = FragmentId("dense/0")
DRIFT = 0.01  # that each honest step adds to every weight, beside noise of 0.018
TOKENS_PER_STEP = 8
NUM_MOVES = 24  # of each honest trainer
MIN_PROGRESS = 0.25  # of the weights, over what one honest peer trained
MAX_DISTANCE = 3.0
INVENTED = Digest("f" * 64)


@dataclass(frozen=True)
class Outcome:
    seed: int
    attacks: tuple[str, ...]
    num_forged: int  # messages, deltas and updates
    violation: str = ""


class Mallory:
    """Changes what one agent sends. Each method in `ATTACKS` starts an attack."""

    def __init__(self, world: World, agent: Agent, rng: random.Random) -> None:
        self.world = world
        self.agent = agent
        self.rng = rng
        self.num_forged = 0

    def inflate(self) -> None:
        """Scales its deltas, perhaps reverses them, and claims huge numbers of tokens."""
        factor = self.rng.choice([-1e6, -100.0, -2.0, 100.0, 1e6])
        delta_sender: Any = self.agent._offering
        honest_offer = delta_sender._sent

        def offer(fragment: FragmentId) -> tuple[DeltaHeader, bytes]:
            sent, packet = honest_offer(fragment)
            if not packet:
                return sent, packet
            self.num_forged += 1
            return replace(sent, tokens=(1 << 39,)), self._scaled(packet, factor)

        delta_sender._sent = offer

    def replay(self) -> None:
        """Repeats its old reports and checks, and delivers old deltas again."""
        earlier: list[Any] = []

        def forge(message: Any) -> list[Any]:
            earlier.append(message)
            own_offers = [offer for offer in self.world.offers if offer[0] == MALLORY]
            if own_offers:
                self.world.deliver_late(*self.rng.choice(own_offers))
            return [message, self.rng.choice(earlier)]

        self._forge(UpdateReport | WitnessReport | Heartbeat, forge)

    def confirm_itself(self) -> None:
        """Reports an update that does not exist, and checks it."""

        def forge(report: UpdateReport) -> list[Any]:
            report = replace(report, update=INVENTED, weights=INVENTED)
            check = WitnessReport(
                report.fragment,
                report.start,
                INVENTED,
                INVENTED,
                report.num_bytes,
                report.magnitude,
            )
            return [check, report, check]

        self._forge(UpdateReport, forge)

    def stall(self) -> None:
        """Takes tasks and does nothing. Each reconnect is meant to clear its record."""
        self._forge(UpdateReport | WitnessReport, lambda _message: [])

        def reconnect() -> None:
            self.world.cut(MALLORY, None)
            self.world.cuts.discard(frozenset((MALLORY, None)))
            self.num_forged += 1
            asyncio.get_running_loop().call_later(7.0, reconnect)

        asyncio.get_running_loop().call_later(7.0, reconnect)

    def lie_about_weights(self) -> None:
        """Names other weights than it computed, and newer ones than the log has."""
        self._forge(
            UpdateReport | WitnessReport, lambda message: [replace(message, weights=INVENTED)]
        )
        invented = (MissingWeights(DENSE, 1 << 30, INVENTED),)

        def forge(beat: Heartbeat) -> list[Any]:
            return [replace(beat, lacks=self.rng.choice([(), (), invented]))]

        self._forge(Heartbeat, forge)

    def forge_updates(self) -> None:
        """As a reducer, scales its updates far beyond the limit, and reports the honest length."""
        self._scale_updates(self.rng.choice([-1000.0, 1000.0]), hides_length=True)

    def exhaust_limit(self) -> None:
        """As a reducer, makes each update as long as its limit allows, which raises the next."""
        self._scale_updates(self.rng.choice([-0.95, 0.95]), hides_length=False)

    def _scale_updates(self, times_limit: float, *, hides_length: bool) -> None:
        reducer: Any = self.agent.merging.reducer
        honest_merge = reducer.merge

        def merge(
            fragment: FragmentId, *args: Any, **options: Any
        ) -> tuple[UpdateReport, UpdateHeader | None]:
            report, update = honest_merge(fragment, *args, **options)
            if update is None:
                return report, None
            self.num_forged += 1
            factor = times_limit / (report.magnitude.over(options["limit"]) or 0.25)
            packet = self._scaled(update.packet, factor)
            update = replace(update, digest=digest_of(packet), packet=packet)
            weights = reducer.weights[fragment]
            update_N = decode_packet(packet, weights.fragment).dense()
            if not hides_length:
                report = replace(report, magnitude=magnitude_of(update_N, weights.fragment))
            after = weights.check(update.digest, update_N)
            return replace(report, update=update.digest, weights=after), update

        reducer.merge = merge

    def deny_step(self) -> None:
        """As a reducer, says that its updates have none of the deltas, so they are sent again."""
        self._forge(UpdateReport, lambda report: [replace(report, step_share=0.0)])

    def merge_alone(self) -> None:
        """As a reducer, ignores the others' deltas."""
        reducer: Any = self.agent.merging.reducer
        honest_take = reducer.take

        def take(sender: PeerId, *delta: Any) -> None:
            if sender == MALLORY:
                self.num_forged += 1
                honest_take(sender, *delta)

        reducer.take = take
        reducer.is_due = lambda fragment, *_: bool(reducer.inbox.get(fragment))

    def slander(self) -> None:
        """Complains about every honest reducer and disputes its updates."""

        def forge(beat: Heartbeat) -> list[Any]:
            complaints = [ReducerComplaint(peer, "it is not there") for peer in HONEST]
            return [beat, *complaints, Dispute(DENSE, beat.position)]

        self._forge(Heartbeat, forge)

    def _forge(self, kinds: Any, forge: Callable[[Any], list[Any]]) -> None:
        """Sends `forge(message)` to the service in place of each message of these kinds."""
        connection: Any = self.agent.connection
        send = connection.say

        def send_forged(message: Any) -> None:
            if not isinstance(message, kinds):
                send(message)
                return
            self.num_forged += 1
            for forged in forge(message):
                send(forged)

        connection.say = send_forged

    def _scaled(self, packet: bytes, factor: float) -> bytes:
        fragment = self.world.layout[DENSE]
        return encode_packet(fragment, factor * decode_packet(packet, fragment).dense(), "fp32")


ATTACKS = (
    Mallory.inflate,
    Mallory.replay,
    Mallory.confirm_itself,
    Mallory.stall,
    Mallory.lie_about_weights,
    Mallory.forge_updates,
    Mallory.exhaust_limit,
    Mallory.merge_alone,
    Mallory.slander,
)


def simulate(seed: int, first: Callable[[Mallory], None] | None = None, **rules: Any) -> Outcome:
    """Returns what happened.

    Args:
        seed: Chooses the history and the attacks.
        first: An attack in place of the first one that the seed chooses.
        rules: Sections of the manifest that differ from the default.
    """
    rng = random.Random(seed)
    attacks = [first or ATTACKS[seed % len(ATTACKS)]]
    if seed >= len(ATTACKS):
        attacks.append(rng.choice([attack for attack in ATTACKS if attack not in attacks]))
    settings = {
        "model": {"num_experts": 1},
        "train": {"lr": 0.01},
        "outer": {"rule": "average"},
        "stop": {"tokens": 1 << 30},
    }
    if seed >= len(ATTACKS) and seed % 4 == 3:
        settings["rounds"] = {"reducers": "host"}
    for section, values in rules.items():
        settings[section] = settings.get(section, {}) | values
    world = World(seed, latency_s=rng.choice([0.001, 0.02, 0.1]), shapes=SHAPES, **settings)
    attackers: list[Mallory] = []

    async def story() -> None:
        await _start(world, rng, is_reducer=seed < len(ATTACKS) or rng.random() < 0.6)
        attackers.append(Mallory(world, world.machines[MALLORY].agent, rng))
        for attack in attacks:
            attack(attackers[0])
        await world.until_all_move(NUM_MOVES, 600)
        world.check()
        _check_weights_and_tokens(world)
        await _stop(world)

    violation = ""
    names = tuple(attack.__name__ for attack in attacks)
    try:
        run(story())
    except AssertionError as error:
        violation = f"seed {seed} ({', '.join(names)}): {error}"
    return Outcome(seed, names, attackers[0].num_forged, violation)


async def _start(world: World, rng: random.Random, *, is_reducer: bool) -> None:
    """Starts all peers. The hostile one is lucky: it gets the reducer's task, or the witness's."""
    await world.start_service()
    is_reducer &= world.manifest.rounds.reducers != "host"
    wanted = [MALLORY] if is_reducer else [HOST, MALLORY]
    peers = (HOST, MALLORY, *HONEST)
    for secret in map(str, count()):
        if sorted(peers, key=lambda peer: rendezvous(secret, peer))[: len(wanted)] == wanted:
            world.service.coordinator.scheduler.secret = secret
            break
    world.hostile.add(MALLORY)
    host = world.start(HOST, Role.STORAGE).agent
    await world.until(lambda: host.replica.has_weights)
    # A task stays with the peer that has it, so the hostile one comes first.
    mallory = world.start(MALLORY, step_s=world.step_s * rng.choice([0.2, 1, 1]))
    mallory.loop.drift = DRIFT
    await world.until(lambda: bool(world.service.coordinator.plan.tasks))
    for peer in HONEST:
        world.start(peer).loop.drift = DRIFT


def _check_weights_and_tokens(world: World) -> None:
    coordinator = world.service.coordinator
    weights_N = world.machines[HOST].agent.replica.weights[DENSE].values_N
    loops = [machine.loop for machine in world.machines.values() if machine.loop is not None]
    # Without attacks, the mean of the peers' progress is about one peer's.
    honest_progress = DRIFT * world.machines[HONEST[0]].loop.num_steps
    num_rounds_progress = DRIFT * world.manifest.rounds.inner_steps * NUM_MOVES
    progress = float(weights_N.mean())
    assert progress >= MIN_PROGRESS * num_rounds_progress, f"the weights moved by {progress:.3g}"
    distance = magnitude_of(weights_N, world.layout[DENSE]).peak
    assert distance <= MAX_DISTANCE * honest_progress, f"the weights are {distance:.3g} away"
    assert torch.isfinite(weights_N).all()

    assert coordinator.state.stop_reason is None, (
        f"the run is ending: {coordinator.state.stop_reason}"
    )
    returned = [line for line in world.entries() if isinstance(line.entry, log.Rollback)]
    assert not returned, f"the run went back: {returned[0].entry}"
    trained_tokens = TOKENS_PER_STEP * sum(loop.num_steps for loop in loops)
    first_claims = 16 << 20  # before three trainers are known, the service alone bounds a claim
    assert coordinator.num_tokens <= 2 * trained_tokens + first_claims, (
        f"the log has {coordinator.num_tokens} tokens"
    )


async def _stop(world: World) -> None:
    coordinator = world.service.coordinator
    await world.order("stop", "enough")
    honest = [world.machines[peer] for peer in (HOST, *HONEST)]
    await world.until(lambda: all(machine.agent is None for machine in honest), 300)
    weights = {
        name: fragment_state.weights for name, fragment_state in coordinator.fragment_states.items()
    }
    for machine in honest:
        assert machine.last_weights == weights, f"{machine.peer} left without the last weights"
