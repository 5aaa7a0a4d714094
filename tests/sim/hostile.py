"""Three honest trainers and a hostile one, with one or two attacks. One seed gives one history.

The hostile peer runs the product's code and changes what it sends. It is not trusted, and has an
open port. In every third seed the host is lost and taken over meanwhile. With the default
settings, this must hold:

- Each honest delta counts once, and the honest peers have equal weights.
- The weights move no further than training explains. They move the way that the honest peers train,
  unless the hostile peer is not judged and reverses deltas of an ordinary length.
- The log has not many more tokens than were trained.
- The honest peers' deltas keep counting, and `stop` ends the run with the weights of the log.

Half of the later odd seeds have outer momentum and trusted reducers. In a quarter, the hostile
peer is a judged guest.

Later even seeds have epochs. There the organiser excuses the hostile peer if it stalls. Each honest
slice must be in the weights once. With the same exception, two thirds of the honest progress must
remain.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.outer.norms import compute_magnitude
from decentra.errors import DecentraError
from decentra.ids import Digest, FragmentId, PeerId, compute_digest
from decentra.peer.sending.delta_pusher import OutgoingDelta
from decentra.peer.sending.delta_tracker import Delta
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import timing
from decentra.protocol.messages import Heartbeat, IncludedDelta, UpdateReport
from decentra.protocol.requests import PutUpdates
from tests.sim.clock import now, run
from tests.sim.epochs import check_coverage, host_weights, with_epochs
from tests.sim.invariants import check_all, check_final_weights
from tests.sim.liar import LIES, Liar
from tests.sim.momentum import NESTEROV, check_momentum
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
TOTAL_STEPS = 30  # of each trainer, in a run with epochs
RECONNECT_EVERY_S = 7.0
INVENTED = Digest("f" * 64)


@dataclass(frozen=True)
class AttackOutcome:
    """What happened with one seed. `num_forged` counts messages, deltas and updates."""

    seed: int
    attacks: tuple[str, ...]
    num_forged: int
    num_take_overs: int
    has_epochs: bool
    violation: str = ""


class Mallory:
    """Changes what the peer `MALLORY` sends. Each public method starts an attack.

    Attributes:
        can_cancel_progress: Whether an attack has begun that the run does not promise to resist.
    """

    def __init__(self, world: World, rng: random.Random) -> None:
        self.num_forged = 0
        self.can_cancel_progress = False
        self._world = world
        self._rng = rng
        self._tasks: list[asyncio.Task[None]] = []

    def inflate(self) -> None:
        """Scales its deltas, perhaps reverses them, and claims huge numbers of tokens."""
        factor = self._rng.choice([-1e6, -100.0, -2.0, 100.0, 1e6])
        self.can_cancel_progress = factor == -2 and not self._world.manifest.outer.judges_guests
        pusher = self._world.agent(MALLORY).sender.pusher
        honest_outgoing = pusher.outgoing

        def forged_outgoing(fragment: FragmentId, delta: Delta) -> OutgoingDelta:
            header, packet = honest_outgoing(fragment, delta)
            self.num_forged += 1
            return OutgoingDelta(replace(header, tokens=(1 << 39,)), self._scaled(packet, factor))

        pusher.outgoing = forged_outgoing

    def replay(self) -> None:
        """Repeats its old heartbeats, and delivers its old deltas again."""
        earlier: list[Any] = []

        def forge(message: Any) -> list[Any]:
            earlier.append(message)
            own_offers = [offer for offer in self._world.offers if offer.sender == MALLORY]
            if own_offers:
                self._world.deliver_late(self._rng.choice(own_offers))
            return [message, self._rng.choice(earlier)]

        self._forge(Heartbeat, forge)

    def invent_updates(self) -> None:
        """Sends the host an update of its own, and reports it to the service as the host would."""
        world = self._world
        agent = world.agent(MALLORY)
        packet = encode_packet(
            world.layout[DENSE], -DRIFT * torch.ones(world.layout[DENSE].num_elements), "fp32"
        )

        async def upload(report: UpdateReport) -> None:
            with suppress(DecentraError):
                await agent.links.upload(agent.view.host, PutUpdates((report,)), [packet])

        def forge(heartbeat: Heartbeat) -> list[Any]:
            if not world.offers or not agent.view.state.number:
                return [heartbeat]
            offer = world.offers[-1]
            report = UpdateReport(
                fragment=DENSE,
                start=agent.view.state.fragment_states[DENSE].entry,
                reducer=agent.view.host,
                update=compute_digest(packet),
                num_bytes=len(packet),
                included=(IncludedDelta(offer.sender, offer.header.delta_id, 8),),
                tokens=(8,),
                weights=INVENTED,
            )
            self._tasks.append(asyncio.create_task(upload(report)))
            return [heartbeat, report]

        self._forge(Heartbeat, forge)

    def stall(self) -> None:
        """Sends no deltas. It reconnects often, so that it stays present."""
        self._world.agent(MALLORY).sender.pusher.push = lambda *_: None
        loop = asyncio.get_running_loop()

        def reconnect() -> None:
            self._world.cut(MALLORY, None)
            self._world.reconnect(MALLORY, None)
            self.num_forged += 1
            loop.call_later(RECONNECT_EVERY_S, reconnect)

        loop.call_later(RECONNECT_EVERY_S, reconnect)

    def lie_about_weights(self) -> None:
        """Says that the newest weights are lost, and names others to go back to."""
        invented = ((DENSE, INVENTED),)
        self._forge(Heartbeat, lambda heartbeat: [replace(heartbeat, stuck_weights=invented)])

    def lie_to_neighbours(self) -> None:
        """Serves false or slow blobs and logs."""
        self.num_forged += 1
        Liar(self._world, self._world.agent(MALLORY), self._rng.choice(LIES), self._rng).begin()

    def slander(self) -> None:
        """Says of ever other reducers that they have failed it."""

        def forge(heartbeat: Heartbeat) -> list[Any]:
            return [replace(heartbeat, failed_peers=tuple(self._rng.sample([HOST, *HONEST], 2)))]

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

    def _scaled(self, packet: bytes, factor: float) -> bytes:
        fragment = self._world.layout[DENSE]
        return encode_packet(fragment, factor * decode_packet(packet, fragment).dense(), "fp32")


ATTACKS = (
    Mallory.inflate,
    Mallory.replay,
    Mallory.invent_updates,
    Mallory.stall,
    Mallory.lie_about_weights,
    Mallory.lie_to_neighbours,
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
    settings: dict[str, Any] = {
        "shapes": SHAPES,
        "model": {"num_experts": 1},
        "sft": {"learning_rate": 0.01},
        "outer": {"optimizer": "mean"},
        "stop": {"tokens": 1 << 30},
    }
    has_epochs = seed % 2 == 0 and not is_basic
    if has_epochs:
        settings |= with_epochs(peers=4, rounds=6)
        settings["outer"]["lr"] = 4  # the plain sum, so that the tallies are not scaled
    has_momentum = seed % 4 == 1 and not is_basic and not sections
    if has_momentum:
        settings["outer"] = NESTEROV
    if seed % 8 == 7 and not sections:
        settings["outer"]["judges_guests"] = True
    for name, section in sections.items():
        settings[name] = settings.get(name, {}) | section
    world = World(seed, latency_s=rng.choice([0.001, 0.02, 0.1]), **settings)
    world.blobs = {} if has_momentum else None
    mallory = Mallory(world, rng)

    async def history() -> None:
        await _start_peers(world, rng, are_others_trusted=seed % 8 not in (2, 3))
        for attack in attacks:
            attack(mallory)
        loses_host = not is_basic and seed % 3 == 0
        if has_epochs:
            await _train_epochs(world, rng, mallory, loses_host=loses_host)
            return
        await world.until_all_move(NUM_DELTAS // 2, 600)
        applied = None
        if loses_host:
            applied = await _replace_host(world, rng)
        await world.until_all_move(NUM_DELTAS // 2, 600)
        await world.let_trainers_catch_up()
        check_all(world)
        _check_weights(world, mallory)
        if has_momentum:
            check_momentum(world)
        _check_log(world, applied)
        await _check_stop(world)

    names = tuple(attack.__name__ for attack in attacks)
    violation = ""
    try:
        run(history())
    except AssertionError as error:
        violation = f"seed {seed} ({', '.join(names)}): {error}"
    return AttackOutcome(
        seed, names, mallory.num_forged, len(world.hosts) - 1, has_epochs, violation
    )


async def _start_peers(world: World, rng: random.Random, *, are_others_trusted: bool) -> None:
    """Starts all peers, the hostile one first."""
    world.hostile.add(MALLORY)
    world.start_host()
    await world.until(lambda: world.agent(HOST).replica.has_weights)
    step_s = world.step_s * rng.choice([0.2, 1, 1])
    start = partial(world.start, total_steps=TOTAL_STEPS)
    start(MALLORY, step_s=step_s, is_trusted=False).trainer.drift = DRIFT
    await world.until(lambda: world.agent(MALLORY).replica.has_weights)
    for peer in HONEST:
        start(peer, is_trusted=are_others_trusted).trainer.drift = DRIFT


async def _train_epochs(
    world: World, rng: random.Random, mallory: Mallory, *, loses_host: bool
) -> None:
    await _excuse_until(world, lambda: world.state.num_rounds >= 2)
    if loses_host:
        await _replace_host(world, rng)
    await _excuse_until(world, lambda: all(world.machines[peer].agent is None for peer in HONEST))
    assert world.state.progress == 1
    check_coverage(world)
    check_final_weights(world, HONEST, world.state.fragment_states)
    num_tallies = world.machines[ANNA].trainer.num_tallies
    distance = float(host_weights(world)[DENSE][num_tallies:].mean())
    progress = distance / (len(HONEST) * TOTAL_STEPS * DRIFT)
    min_progress = -MAX_DISTANCE if mallory.can_cancel_progress else 2 / 3
    assert min_progress <= progress <= MAX_DISTANCE, f"{progress:.2f} of the honest progress remain"


async def _excuse_until(world: World, condition: Callable[[], bool]) -> None:
    """Acts as an organiser who reads `status`."""
    deadline = now() + 600
    while not condition():
        await world.until(lambda: now() < deadline, 0)
        if world.coordinator.views.clock.awaited == (MALLORY,):
            await world.order("excuse", MALLORY)
        await asyncio.sleep(1)


async def _replace_host(world: World, rng: random.Random) -> Digest:
    """Takes over from any peer's folder. The former host may come back, and has to stop then.

    Returns:
        The newest weights that an honest peer had.
    """
    former = world.host
    world.crash_service()
    world.crash(HOST)
    await asyncio.sleep(rng.uniform(0, 20))
    newest = max((world.agent(peer).replica.weights for peer in HONEST), key=WeightTable.num_rounds)
    applied = newest.num_rounds()
    weights = newest[DENSE].digest
    assert world.take_over(rng.choice([MALLORY, *HONEST]))
    await world.until(lambda: not world.service.blocked_reason, 120)
    assert world.state.num_rounds >= applied, "a round that a reachable peer applied is lost"
    if rng.random() < 0.5:
        world.start_host(former)
        await world.until(lambda: former.has_stopped, 120)
    return weights


def _check_weights(world: World, mallory: Mallory) -> None:
    weights_N = world.agent(world.host.peer).replica.weights[DENSE].values_N
    assert torch.isfinite(weights_N).all()
    # Without attacks, the mean of the peers' progress is about that of one peer.
    merged_progress = DRIFT * world.manifest.rounds.inner_steps * NUM_DELTAS
    progress = float(weights_N.mean())
    has_progressed = progress >= MIN_PROGRESS * merged_progress
    assert has_progressed or mallory.can_cancel_progress, f"the weights moved by {progress:.3g}"
    trained_progress = DRIFT * world.machines[ANNA].trainer.num_steps
    distance = compute_magnitude(weights_N, world.layout[DENSE]).peak
    assert distance <= MAX_DISTANCE * trained_progress, f"the weights are {distance:.3g} away"


def _check_log(world: World, applied: Digest | None) -> None:
    """If nobody got the last update of a lost host, the run goes on from `applied`."""
    stop_reason = world.state.stop_reason
    assert stop_reason is None, f"the run is ending: {stop_reason}"
    rollbacks = [entry for entry in world.rollbacks() if entry.weights != ((DENSE, applied),)]
    assert not rollbacks, f"the run went back: {rollbacks[0]}"
    num_steps = sum(process.trainer.num_steps for process in world.trainer_processes)
    max_tokens = 2 * TOKENS_PER_STEP * num_steps + MAX_EARLY_TOKEN_CLAIMS
    num_tokens = world.state.num_tokens
    assert num_tokens <= max_tokens, f"the log has {num_tokens} tokens"


async def _check_stop(world: World) -> None:
    honest = (world.host.peer, *HONEST)
    timeout_s = timing.EXPIRY_S / 2 + 60  # a present peer may be in a long step
    await world.order("stop", "enough")
    await world.until(lambda: all(world.machines[peer].agent is None for peer in honest), timeout_s)
    check_final_weights(world, honest, world.state.fragment_states)
