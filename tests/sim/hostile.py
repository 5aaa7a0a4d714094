"""Three honest trainers and a hostile one, with one or two attacks. One seed gives one history.

The hostile peer runs the product's code and changes what it sends. In most seeds it is the first
choice for a reducer or a witness. With the default settings, this must hold:

- Each honest delta counts once, and the honest peers have equal weights.
- The weights move the way that the honest peers train, and no further than training explains.
- The log has not many more tokens than were trained.
- The honest peers' deltas keep counting, and `stop` ends the run with the weights of the log.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

import torch

from decentra.compression.packet import decode_packet, encode_packet
from decentra.ids import Digest, FragmentId, PeerId, digest_of
from decentra.outer.clipping import magnitude_of
from decentra.peer.delta_pusher import OutgoingDelta
from decentra.peer.delta_tracker import Delta
from decentra.peer.merge import MergeJob, MergeResult, merge_all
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
from tests.sim import probes
from tests.sim.clock import run
from tests.sim.invariants import check_all, check_final_weights
from tests.sim.small_run import ANNA, BEN, CLEO, DENSE, HOST
from tests.sim.trainer import TOKENS_PER_STEP
from tests.sim.world import World

MALLORY = PeerId("mallory")
HONEST = (ANNA, BEN, CLEO)
SHAPES = [("embed.weight", (32, 16)), ("norm.weight", (16,))]
DRIFT = 0.01  # each honest step adds this to every weight, besides noise of 0.018
NUM_DELTAS = 24  # of each honest trainer that must be merged
MIN_PROGRESS = 0.25  # of the weights, as a share of what one honest peer trained
MAX_DISTANCE = 3.0  # of the weights, as a multiple of what one honest peer trained
# Until three trainers are known, only the service bounds a claim of tokens.
MAX_EARLY_TOKEN_CLAIMS = 16 << 20
RECONNECT_EVERY_S = 7.0
INVENTED = Digest("f" * 64)


@dataclass(frozen=True)
class AttackOutcome:
    """What happened with one seed. `num_forged` counts messages, deltas and updates."""

    seed: int
    attacks: tuple[str, ...]
    num_forged: int
    violation: str = ""


class Mallory:
    """Changes what the peer `MALLORY` sends. Each public method starts an attack."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.num_forged = 0
        self._world = world
        self._rng = rng

    def inflate(self) -> None:
        """Scales its deltas, perhaps reverses them, and claims huge numbers of tokens."""
        factor = self._rng.choice([-1e6, -100.0, -2.0, 100.0, 1e6])
        pusher = self._world.agent(MALLORY).sender.pusher
        honest_outgoing = pusher.outgoing

        def forged_outgoing(fragment: FragmentId, delta: Delta) -> OutgoingDelta:
            header, packet = honest_outgoing(fragment, delta)
            self.num_forged += 1
            return OutgoingDelta(replace(header, tokens=(1 << 39,)), self._scaled(packet, factor))

        pusher.outgoing = forged_outgoing

    def replay(self) -> None:
        """Repeats its old reports and heartbeats, and delivers its old deltas again."""
        earlier: list[Any] = []

        def forge(message: Any) -> list[Any]:
            earlier.append(message)
            own_offers = [offer for offer in self._world.offers if offer.sender == MALLORY]
            if own_offers:
                self._world.deliver_late(self._rng.choice(own_offers))
            return [message, self._rng.choice(earlier)]

        self._forge(UpdateReport | WitnessReport | Heartbeat, forge)

    def confirm_itself(self) -> None:
        """Reports an update that does not exist, and confirms it as if it were the witness."""

        def forge(report: UpdateReport) -> list[Any]:
            confirmation = WitnessReport(
                fragment=report.fragment,
                start=report.start,
                update=INVENTED,
                weights=INVENTED,
                num_bytes=report.num_bytes,
                magnitude=report.magnitude,
            )
            return [confirmation, replace(report, update=INVENTED, weights=INVENTED), confirmation]

        self._forge(UpdateReport, forge)

    def stall(self) -> None:
        """Takes tasks and does nothing. It reconnects often, in the hope of clearing its record."""
        self._forge(UpdateReport | WitnessReport, lambda _message: [])
        loop = asyncio.get_running_loop()

        def reconnect() -> None:
            self._world.cut(MALLORY, None)
            self._world.reconnect(MALLORY, None)
            self.num_forged += 1
            loop.call_later(RECONNECT_EVERY_S, reconnect)

        loop.call_later(RECONNECT_EVERY_S, reconnect)

    def lie_about_weights(self) -> None:
        """Names other weights than it computed, and newer ones than the log has."""
        invented = (MissingWeights(DENSE, 1 << 30, INVENTED),)

        def forge_heartbeat(heartbeat: Heartbeat) -> list[Any]:
            return [replace(heartbeat, missing_weights=self._rng.choice([(), (), invented]))]

        self._forge(UpdateReport | WitnessReport, lambda r: [replace(r, weights=INVENTED)])
        self._forge(Heartbeat, forge_heartbeat)

    def forge_updates(self) -> None:
        """As a reducer, scales its updates far beyond the limit, and reports the honest length."""
        self._scale_updates(self._rng.choice([-1000.0, 1000.0]), hides_length=True)

    def exhaust_limit(self) -> None:
        """As a reducer, makes each update as long as its limit allows, which raises the next."""
        self._scale_updates(self._rng.choice([-0.95, 0.95]), hides_length=False)

    def deny_step(self) -> None:
        """As a reducer, says that its updates have none of the deltas, so they are sent again."""
        self._forge(UpdateReport, lambda report: [replace(report, step_fraction=0.0)])

    def merge_alone(self) -> None:
        """As a reducer, ignores the deltas of the others."""
        reducer = self._world.agent(MALLORY).reducer
        honest_receive = reducer.receive
        inbox = reducer.inbox(DENSE)

        def receive_own(sender: PeerId, *delta: Any) -> None:
            if sender == MALLORY:
                self.num_forged += 1
                honest_receive(sender, *delta)

        reducer.receive = receive_own
        inbox.is_due = lambda *_, **__: bool(inbox.deltas)

    def slander(self) -> None:
        """Complains about every honest reducer, and disputes their updates."""

        def forge(heartbeat: Heartbeat) -> list[Any]:
            complaints = [ReducerComplaint(peer, "it is not there") for peer in HONEST]
            return [heartbeat, *complaints, Dispute(DENSE, heartbeat.position)]

        self._forge(Heartbeat, forge)

    def _forge(self, kinds: Any, forge: Callable[[Any], list[Any]]) -> None:
        """Sends `forge(message)` to the service in place of each message of these kinds."""
        session = self._world.agent(MALLORY).session
        send = session.send

        def send_forged(message: Any) -> None:
            if not isinstance(message, kinds):
                send(message)
                return
            self.num_forged += 1
            for forged in forge(message):
                send(forged)

        session.send = send_forged

    def _scale_updates(self, times_limit: float, *, hides_length: bool) -> None:
        replacements = self._world.machines[MALLORY].worker.replacements
        honest_merge_all = replacements.get(merge_all, merge_all)

        def forge(job: MergeJob, result: MergeResult) -> MergeResult:
            if result.update is None:
                return result
            self.num_forged += 1
            factor = times_limit / (result.report.magnitude.ratio_to(job.limit) or 0.25)
            packet = self._scaled(result.update.packet, factor)
            update = replace(result.update, digest=digest_of(packet), packet=packet)
            update_N = decode_packet(packet, job.store.fragment).dense()
            report = result.report
            if not hides_length:
                report = replace(report, magnitude=magnitude_of(update_N, job.store.fragment))
            checked = job.store.check(update.digest, update_N)
            report = replace(report, update=update.digest, weights=checked.weights)
            return replace(result, report=report, update=update, checked=checked)

        def forged_merge_all(jobs: Sequence[MergeJob]) -> list[MergeResult]:
            return list(map(forge, jobs, honest_merge_all(jobs)))

        replacements[merge_all] = forged_merge_all

    def _scaled(self, packet: bytes, factor: float) -> bytes:
        fragment = self._world.layout[DENSE]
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


def simulate(
    seed: int, first: Callable[[Mallory], None] | None = None, **sections: dict[str, Any]
) -> AttackOutcome:
    """Runs the history of one seed. The first seeds have one attack each, the later ones two.

    Args:
        seed: Chooses the history and the attacks.
        first: An attack in place of the first one that the seed chooses.
        sections: The sections of the manifest that differ from the default.
    """
    rng = random.Random(seed)
    is_basic = seed < len(ATTACKS)
    attacks = [first or ATTACKS[seed % len(ATTACKS)]]
    if not is_basic:
        attacks.append(rng.choice([attack for attack in ATTACKS if attack not in attacks]))
    settings: dict[str, dict[str, Any]] = {
        "model": {"num_experts": 1},
        "sft": {"learning_rate": 0.01},
        "outer": {"rule": "average"},
        "stop": {"tokens": 1 << 30},
    }
    if not is_basic and seed % 4 == 3:
        settings["rounds"] = {"reducers": "host"}
    for name, section in sections.items():
        settings[name] = settings.get(name, {}) | section
    world = World(seed, latency_s=rng.choice([0.001, 0.02, 0.1]), shapes=SHAPES, **settings)
    mallory = Mallory(world, rng)

    async def history() -> None:
        await _start_peers(world, rng, is_reducer=is_basic or rng.random() < 0.6)
        for attack in attacks:
            attack(mallory)
        await world.until_all_move(NUM_DELTAS, 600)
        check_all(world)
        _check_weights(world)
        _check_log(world)
        await _check_stop(world)

    names = tuple(attack.__name__ for attack in attacks)
    violation = ""
    try:
        run(history())
    except AssertionError as error:
        violation = f"seed {seed} ({', '.join(names)}): {error}"
    return AttackOutcome(seed, names, mallory.num_forged, violation)


async def _start_peers(world: World, rng: random.Random, *, is_reducer: bool) -> None:
    """Starts all peers. The hostile one is lucky, and becomes the reducer or the witness."""
    world.start_service()
    may_reduce = world.manifest.rounds.reducers != "host"
    first_choices = [MALLORY] if is_reducer and may_reduce else [HOST, MALLORY]
    probes.set_secret(world.coordinator, _secret_that_prefers(first_choices))
    world.hostile.add(MALLORY)
    world.start(HOST, Role.STORAGE)
    await world.until(lambda: world.agent(HOST).replica.has_weights)
    # A task stays with the peer that has it, so the hostile one comes first.
    step_s = world.step_s * rng.choice([0.2, 1, 1])
    world.start(MALLORY, step_s=step_s).trainer.drift = DRIFT
    await world.until(lambda: world.coordinator.plan.assignments)
    for peer in HONEST:
        world.start(peer).trainer.drift = DRIFT


def _secret_that_prefers(first_choices: list[PeerId]) -> str:
    def is_suitable(secret: str) -> bool:
        ranking = sorted((HOST, MALLORY, *HONEST), key=lambda peer: rendezvous(secret, peer))
        return ranking[: len(first_choices)] == first_choices

    return next(filter(is_suitable, map(str, count())))


def _check_weights(world: World) -> None:
    weights_N = world.agent(HOST).replica.weights[DENSE].values_N
    assert torch.isfinite(weights_N).all()
    # Without attacks, the mean of the peers' progress is about that of one peer.
    merged_progress = DRIFT * world.manifest.rounds.inner_steps * NUM_DELTAS
    progress = float(weights_N.mean())
    assert progress >= MIN_PROGRESS * merged_progress, f"the weights moved by {progress:.3g}"
    trained_progress = DRIFT * world.machines[ANNA].trainer.num_steps
    distance = magnitude_of(weights_N, world.layout[DENSE]).peak
    assert distance <= MAX_DISTANCE * trained_progress, f"the weights are {distance:.3g} away"


def _check_log(world: World) -> None:
    stop_reason = probes.stop_reason(world.coordinator)
    assert stop_reason is None, f"the run is ending: {stop_reason}"
    rollbacks = world.rollbacks()
    assert not rollbacks, f"the run went back: {rollbacks[0]}"
    num_steps = sum(process.trainer.num_steps for process in world.trainer_processes)
    max_tokens = 2 * TOKENS_PER_STEP * num_steps + MAX_EARLY_TOKEN_CLAIMS
    num_tokens = world.coordinator.num_tokens
    assert num_tokens <= max_tokens, f"the log has {num_tokens} tokens"


async def _check_stop(world: World) -> None:
    coordinator = world.coordinator
    honest = (HOST, *HONEST)
    await world.order("stop", "enough")
    await world.until(lambda: all(world.machines[peer].agent is None for peer in honest), 300)
    check_final_weights(world, honest, coordinator.fragment_states)
