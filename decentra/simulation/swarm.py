"""Simulates the rounds of a fault-free run. The peers run sequentially on one model instance.

The simulation uses the production code for step scheduling, expert assignment, codecs and
aggregation. For a synchronous run, it therefore produces the same weights as a real run.

For an asynchronous run, all rounds are assumed to take the same time, so a peer's speed is modelled
by its number of steps. At the end of a round, the production pacing rules decide which peers send a
delta. The peers keep training, and receive the update after `update_delay` of the next round. This
module performs no I/O.

Shapes: N elements per fragment, W words per packed fragment, L layers, E experts.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.config.rules import ExpertRules
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.outer.aggregator import Aggregator, RoundResult
from decentra.deltas.outer.guests import expected_cosine
from decentra.deltas.outer.inputs import RoundInfo, SliceRound, Trainers, WeightedDelta
from decentra.deltas.outer.optimizers import OuterOptimizer
from decentra.deltas.outer.outliers import is_established
from decentra.deltas.verdicts import Verdict
from decentra.errors import ConfigError
from decentra.ids import FragmentId, PeerId, get_experts, is_trained
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.models.moe.experts import count_routed_tokens
from decentra.models.moe.packing import pack_fragment
from decentra.models.sharing.roles import assign_roles, belongs_to_norm
from decentra.models.sharing.shared import SharedModel
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.protocol import limits, log, pacing, participation, placement
from decentra.protocol.coordination.client_sampling import ClientSampler
from decentra.protocol.messages import NO_DIGEST, Counters, DataSize, DeltaId, Plan
from decentra.runs.exporting import weight_average
from decentra.runs.outer_optimizer import load_outer_optimizer
from decentra.runtime.ranks import Ranks
from decentra.swarm.counting import TokenCounter
from decentra.swarm.tensors import RunTensors

Weights = Mapping[FragmentId, Tensor]  # One fp32 [N] vector per fragment.

# The time from a delta's snapshot to its update, as a fraction of an async round. This holds
# for long rounds with a fast host. In short ones, `tests/bench/pace.py` measures more.
UPDATE_DELAY = 0.24


@dataclass(frozen=True)
class Learner:
    """A peer's training loop, with its own data and optimizer.

    Attributes:
        step: Runs the optimizer step with the given zero-based index, and may return the loss.
        num_steps: The peer's total number of steps in the run.
        forge: For a malicious peer, a function that returns a forged delta to replace the real one.
        claimed_speedup: For a malicious peer, the factor by which it overstates its throughput.
        is_allowed: Whether the peer's deltas are exempt from clipping, as after `decentra allow`.
        is_guest: Whether the peer is a guest, which is judged if the run judges its guests.
        num_experts: The number of movable experts that fit in its memory; default: the run's share.
    """

    step: Callable[[int], float | None]
    num_steps: int
    forge: Callable[[Fragment, WeightedDelta], WeightedDelta] | None = None
    claimed_speedup: float = 1.0
    is_allowed: bool = False
    is_guest: bool = False
    num_experts: int | None = None


class SimulatedModel:
    """A single model instance that is reused by all simulated peers.

    Personal tensors, which are never averaged, are stored separately for each peer.

    Args:
        module: The PyTorch model.
        layout: The partition of the model's shared tensors into fragments.
        parameters: The shared parameters, as for `decentra.Swarm`.

    Attributes:
        tensors: The model's tensors, grouped by role (shared, frozen or personal).

    Raises:
        ConfigError: If the names or shapes of the model's shared tensors differ from the layout.
    """

    def __init__(
        self, module: nn.Module, layout: Layout, parameters: Iterable[Tensor] | None = None
    ) -> None:
        self.module = module
        self.layout = layout
        self.tensors = RunTensors(module, assign_roles(module, parameters), layout)
        roles = self.tensors.roles
        shapes = {name: tensor.shape for name, tensor in roles.shared.items()}
        if differences := shapes.items() ^ layout.shapes.items():
            name, _ = min(differences)
            raise ConfigError(
                f"{name}: the shape is {layout.shapes.get(name)} in the run, but "
                f"{shapes.get(name)} in the model; pass the model that the run was created with"
            )
        self._shared = SharedModel(module, roles.shared)
        self._vectors = {
            fragment.id: torch.empty(fragment.num_elements) for fragment in layout.fragments
        }
        self._shared.attach(layout.fragments, list(self._vectors.values()))
        self._packed = WeakIdKeyDictionary()
        self._ranks = Ranks.connect()
        self.tensors.begin()
        norms = [entry for entry in roles.frozen.values() if belongs_to_norm(entry)]
        self._local_tensors = [*roles.personal.values(), *norms]
        self._initial_local = self._copy_local()
        self._local_by_peer: dict[str, list[Tensor]] = {}
        self._peer = ""

    @property
    def has_per_peer_tensors(self) -> bool:
        """Whether a peer is selected and the model has personal tensors that differ by peer."""
        return bool(self._peer and self.tensors.roles.personal)

    def restart(self, weights: Weights) -> None:
        """Loads the weights and resets all per-peer tensors to their initial values."""
        self._local_by_peer = {}
        self._peer = ""
        self._load_local(self._initial_local)
        self.load(weights)

    def switch_to(self, peer: str) -> None:
        """Saves the current peer's personal tensors and loads the given peer's tensors."""
        self._local_by_peer[self._peer] = self._copy_local()
        self._peer = peer
        self._load_local(self._local_by_peer.get(peer, self._initial_local))

    def _copy_local(self) -> list[Tensor]:
        return [entry.tensor.detach().clone() for entry in self._local_tensors]

    def _load_local(self, values: Sequence[Tensor]) -> None:
        for entry, current_values in zip(self._local_tensors, values, strict=True):
            entry.tensor.data = current_values.clone()  # A personal buffer may change shape.

    def load(self, weights: Weights, trained: Collection[FragmentId] | None = None) -> None:
        """Loads the weights, and enables gradients only for `trained` fragments (default: all).

        The experts in the other fragments are loaded as frozen copies at the model's bit width.
        Their weight vectors must not be modified afterwards, because the packed values are cached.
        """
        trained_fragments = weights if trained is None else trained
        trained_names = {slot.name for key in trained_fragments for slot in self.layout[key].slots}
        self._shared.stop_training(self._shared.shared.keys() - trained_names)
        for fragment, values_N in weights.items():
            if fragment in trained_fragments or not self._shared.packed_bits:
                self._vectors[fragment].copy_(values_N)
                self._shared.transfer("load", fragment, self._ranks)
            else:
                self._load_packed(self.layout[fragment], values_N)

    def _load_packed(self, fragment: Fragment, values_N: Tensor) -> None:
        if values_N not in self._packed:
            self._packed[values_N] = pack_fragment(fragment, values_N, self._shared.packed_bits)
        packed_W = self._packed[values_N]
        self._vectors[fragment.id][: len(packed_W)] = packed_W
        self._shared.transfer("load-packed", fragment.id, self._ranks)

    def copy_to(self, weights: Weights) -> None:
        """Copies the model's current weights into the fragment vectors in `weights`."""
        for fragment, values_N in weights.items():
            self._shared.transfer("snapshot", fragment, self._ranks)
            values_N.copy_(self._vectors[fragment])


@dataclass
class Costs:
    """The cumulative network traffic and training time of the simulated rounds.

    Attributes:
        num_bytes: The total size of all delta packets, plus the update packets sent to each peer.
        delta_bytes: The part of `num_bytes` that the peers upload.
        awaited_bytes: The bytes on the critical path. In each round, these are the largest peer
            upload plus the host's uploads to all peers.
        training_s: The slowest peer's training time on this machine, summed over rounds.
    """

    num_bytes: int = 0
    delta_bytes: int = 0
    awaited_bytes: int = 0
    training_s: float = 0.0


@dataclass
class _Peer:
    """The training and synchronisation state of a simulated peer.

    Attributes:
        pending_updates: The pending updates that have not yet been applied to the peer's local
            weights.
        sent: The peer's step and token counts when it sent its latest delta.
        kept: The merged fraction of each round's delta, averaged over the fragments by size.
    """

    learner: Learner
    experts: tuple[int, ...]
    live: dict[FragmentId, Tensor]
    trackers: dict[FragmentId, DeltaTracker]
    pending_updates: dict[FragmentId, Tensor] = field(default_factory=dict)
    counter: TokenCounter = field(default_factory=TokenCounter)
    routed_LE: Tensor | None = None
    steps: range = range(0)
    merged_steps: float = 0.0
    kept: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))
    sent: Counters = field(default_factory=Counters)

    @property
    def num_tokens(self) -> int:
        """The number of tokens processed so far, or the step count if tokens cannot be counted."""
        return max(self.steps.stop, self.counter.num_tokens)

    def report(self, num_rounds: int) -> Counters:
        """Returns the peer's heartbeat counters, treating each round as one second."""
        return Counters(
            num_steps=self.steps.stop,
            num_tokens=self.num_tokens,
            tokens_per_s=self.learner.claimed_speedup * self.num_tokens / num_rounds,
            round_steps=self.sent.round_steps,
        )

    def start_delta(self) -> None:
        """Records the current counters when the peer sends a delta."""
        round_steps = self.steps.stop - self.sent.num_steps
        self.sent = Counters(self.steps.stop, self.num_tokens, round_steps=round_steps)

    def get_progress(self, fragment: Fragment) -> TrainerProgress:
        """Returns the step and token counts for a fragment, as a real trainer would report them."""
        experts = list(get_experts(fragment.module))
        if experts and self.routed_LE is not None:
            tokens_E = self.routed_LE.sum(dim=0) // len(self.routed_LE)
            return TrainerProgress(self.steps.stop, tuple(tokens_E[experts].tolist()))
        return TrainerProgress(self.steps.stop, (self.num_tokens,) * len(fragment.parts))


@dataclass
class _FragmentHistory:
    """The host's aggregation state for one fragment. `updates` is ordered newest first."""

    aggregator: Aggregator
    logged: log.FragmentState
    updates: deque[bytes]


class SimulatedSwarm:
    """Simulates the peers and the host of a run.

    Args:
        manifest: The run's manifest. Its budget must be in epochs or rounds.
        model: The model that the learners train.
        weights: The initial weights. They are not modified.
        learners: The training loops, keyed by peer name. Peers join and are assigned experts in
            this order.
        optimizer: Overrides the run's outer optimizer.

    Attributes:
        weights: The global weights. Each round allocates new tensors for them.
        num_rounds: The number of rounds started so far.
        costs: The cumulative network traffic and training time.
        update_delay: The fraction of the next round after which the peers apply an update.
    """

    def __init__(
        self,
        manifest: Manifest,
        model: SimulatedModel,
        weights: Weights,
        learners: Mapping[str, Learner],
        *,
        optimizer: OuterOptimizer | None = None,
    ) -> None:
        self.weights = dict(weights)
        self.num_rounds = 0
        self.costs = Costs()
        self.update_delay = 0.0 if manifest.is_sync else UPDATE_DELAY
        self._previous_weights = weights
        self._manifest = manifest
        self._rules = rules = resolve(manifest)
        self._model = model
        self._plan = Plan()
        self._sampler = ClientSampler()
        self._allowed = {PeerId(name) for name, learner in learners.items() if learner.is_allowed}
        guests = [PeerId(name) for name, learner in learners.items() if learner.is_guest]
        self._is_judging = rules.aggregation.judges_guests and len(guests) < len(learners)
        # Whether each judged guest's latest delta counted.
        self._guests = dict.fromkeys(guests if self._is_judging else (), False)
        self._member_cosines: dict[FragmentId, float] = {}
        optimizer = optimizer or load_outer_optimizer(manifest)
        fragments = model.layout.fragments
        self._peers: dict[PeerId, _Peer] = {}
        sizes = {name: learner.num_experts for name, learner in learners.items()}
        # Sort by name, which is the order in which a real host sums the deltas.
        for name, experts in sorted(assign_experts(rules.experts, sizes, self._guests).items()):
            trained_fragments = [
                fragment for fragment in fragments if is_trained(fragment.module, experts)
            ]
            self._peers[name] = _Peer(
                learners[name],
                experts,
                live={fragment.id: weights[fragment.id].clone() for fragment in trained_fragments},
                trackers={
                    fragment.id: DeltaTracker(fragment, rules.codecs)
                    for fragment in trained_fragments
                },
            )
        self._histories = {}
        num_kept_updates = weight_average.MAX_AVERAGED_ROUNDS if manifest.is_pretraining else 0
        for fragment in fragments:
            aggregator = Aggregator(fragment, rules.aggregation, rules.codecs, optimizer)
            logged = log.FragmentState(fragment.id, NO_DIGEST)
            updates = deque[bytes](maxlen=num_kept_updates)
            self._histories[fragment.id] = _FragmentHistory(aggregator, logged, updates)

    @property
    def is_over(self) -> bool:
        """Whether the last round has begun."""
        return self.num_rounds >= self._manifest.stop.num_sync_rounds

    def coverage(self) -> dict[str, float]:
        """Returns the fraction of each peer's steps that remains after clipping, from 0 to 1."""
        return {
            name: peer.merged_steps / max(1, peer.steps.stop) for name, peer in self._peers.items()
        }

    def pulled_weights(self) -> Weights:
        """Returns the weights that `decentra pull` would write now."""
        progress = self.num_rounds / self._manifest.stop.num_sync_rounds
        if weight_average.is_averaged(self._manifest, self._rules.stages.first, progress):
            return self.averaged_weights()
        return self.weights

    def averaged_weights(self) -> Weights:
        """Returns the weights of a pretraining run, averaged over the most recent rounds."""
        num_undone = weight_average.num_averaged_rounds(self.num_rounds) - 1
        pulled = {}
        for fragment in self._model.layout.fragments:
            updates = list(self._histories[fragment.id].updates)[:num_undone]
            newest_N = self.weights[fragment.id].clone()
            pulled[fragment.id] = weight_average.mean_of_last(newest_N, updates, fragment)
        return pulled

    def run(self) -> None:
        """Runs the remaining rounds and loads `pulled_weights` into the model."""
        while not self.is_over:
            self.run_round()
        self.load_pulled_weights()

    def load_pulled_weights(self) -> None:
        """Loads `pulled_weights` into the model."""
        self._model.load(self.pulled_weights())

    def run_round(self) -> None:
        """Runs each peer's local steps, reduces the deltas, and applies the updates.

        Raises:
            TrainingError: If training diverges.
        """
        self.num_rounds += 1
        self.costs.training_s += max(map(self._train, self._peers))
        self._model.tensors.check_unshared()
        self._previous_weights = dict(self.weights)
        sent_bytes = dict.fromkeys(self._peers, 0)
        update_bytes = 0
        senders = self._choose_senders()
        for fragment in self._model.layout.fragments:
            deltas = self._collect_deltas(fragment, set(senders) - self._guests.keys())
            if not deltas:
                continue
            deltas |= self._collect_deltas(fragment, set(senders) & self._guests.keys())
            result = self._reduce(fragment, deltas)
            self._apply(fragment, result)
            update_bytes += len(result.update.packet) * len(self._peers)
            for name, delta in deltas.items():
                sent_bytes[name] += len(delta.packet)
        self.costs.num_bytes += sum(sent_bytes.values()) + update_bytes
        self.costs.delta_bytes += sum(sent_bytes.values())
        self.costs.awaited_bytes += max(sent_bytes.values()) + update_bytes

    def _train(self, name: PeerId) -> float:
        """Runs the peer's local steps for this round and returns the elapsed time in seconds."""
        peer = self._peers[name]
        self._model.switch_to(name)
        size = DataSize(0, peer.learner.num_steps)
        peer.steps = size.steps_in_round(self.num_rounds, self._manifest.stop.num_sync_rounds)
        delay_steps = round(self.update_delay * len(peer.steps))
        started_at = time.perf_counter()
        self._make_steps(peer, peer.steps[:delay_steps], self._previous_weights)
        while peer.pending_updates:
            fragment, shift_N = peer.pending_updates.popitem()
            peer.live[fragment].add_(shift_N)
        self._make_steps(peer, peer.steps[delay_steps:], self.weights)
        return time.perf_counter() - started_at

    def _make_steps(self, peer: _Peer, steps: range, committed: Weights) -> None:
        """Runs the steps, using `committed` weights for experts that the peer does not train."""
        if not steps:
            return
        self._model.load({**committed, **peer.live}, trained=peer.live)
        with self._track_tokens(peer):
            for number in steps:
                peer.learner.step(number)
        self._model.copy_to(peer.live)

    @contextmanager
    def _track_tokens(self, peer: _Peer) -> Iterator[None]:
        """Adds the tokens that the model processes inside the context to the peer's counters."""
        module = self._model.module
        before_LE = count_routed_tokens(module) if self._manifest.counts_routed_tokens else None
        with module.register_forward_pre_hook(peer.counter, with_kwargs=True):
            yield
        if before_LE is not None:
            new_LE = count_routed_tokens(module) - before_LE
            peer.routed_LE = new_LE if peer.routed_LE is None else peer.routed_LE + new_LE

    def _choose_senders(self) -> list[PeerId]:
        """Returns the peers that send a delta this round, selected as a real host would."""
        if self._manifest.is_sync or self.is_over:
            self._plan = Plan()
            return list(self._peers)
        reports = {name: peer.report(self.num_rounds) for name, peer in self._peers.items()}
        shares = {name: peer.experts for name, peer in self._peers.items()}
        slow = pacing.find_slow_trainers(reports, shares, self._guests)
        others = [name for name in reports if name not in slow.trainers]
        sample = self._sampler.choose(others, self._guests, self._rules.pacing.sample_size)
        self._plan = Plan(current_trainers=sample, slow=slow)

        senders = []
        for name, peer in self._peers.items():
            is_due = pacing.is_delta_due(
                self._plan,
                self._rules.pacing,
                name,
                num_steps=peer.steps.stop - peer.sent.num_steps,
                num_tokens=peer.num_tokens - peer.sent.num_tokens,
            )
            if is_due:
                peer.start_delta()
                senders.append(name)
        return senders

    def _get_trainers(self, fragment: Fragment) -> list[PeerId]:
        return [name for name, peer in self._peers.items() if fragment.id in peer.trackers]

    def _collect_deltas(
        self, fragment: Fragment, senders: Collection[PeerId]
    ) -> dict[PeerId, WeightedDelta]:
        deltas = {}
        trainers = self._get_trainers(fragment)
        for name in [name for name in trainers if name in senders]:
            peer = self._peers[name]
            tracker = peer.trackers[fragment.id]
            live_N = peer.live[fragment.id]
            weights_N = self.weights[fragment.id]
            delta = tracker.encode(
                live_N,
                weights_N,
                peer.get_progress(fragment),
                DeltaId(name, self.num_rounds),
                is_last=self.is_over,
                num_trainers=len((set(trainers) - self._guests.keys()) | {name}),
            )
            decay_N = tracker.decay(live_N, weights_N)
            if decay_N is not None:
                live_N.add_(decay_N)
            if delta is not None:
                honest_delta = WeightedDelta(
                    delta.decoded(fragment), delta.tokens, packet=delta.packet
                )
                forge = peer.learner.forge
                sent = honest_delta if forge is None else forge(fragment, honest_delta)
                deltas[name] = replace(sent, num_steps=delta.num_covered_steps)
        return deltas

    def _reduce(self, fragment: Fragment, deltas: Mapping[PeerId, WeightedDelta]) -> RoundResult:
        rules = self._rules
        history = self._histories[fragment.id]
        trainers = Trainers(
            num_joined=len(self._peers),
            allowed=self._allowed,
            slow=self._plan.slow.trainers,
            guests=self._guests if self._is_judging else None,
            waiting=pacing.waiting_guests(self._plan, self._guests),
        )
        info = RoundInfo(
            trainers,
            slices=self._describe_slices() if rules.is_sync else None,
            limit=limits.get_limit(rules.limit, rules.stages.first, history.logged),
            active_fraction=pacing.active_fraction(
                self._plan, deltas, self._get_trainers(fragment), self._guests
            ),
            member_cosine=expected_cosine(fragment.id, self._member_cosines),
        )
        result = history.aggregator.reduce(deltas, info)
        if fragment is self._model.layout.fragments[0]:
            for name in deltas.keys() & self._guests.keys():
                self._guests[name] = result.deltas[name].verdict is Verdict.COUNTS
        other_limits = limits.other_expert_limits(
            history.logged,
            [other.logged for other in self._histories.values()],
            [self._peers[name].experts for name in deltas if name not in self._guests],
            trained_experts={expert for peer in self._peers.values() for expert in peer.experts},
        )
        limit = limits.next_limit(
            rules.limit, rules.stages.first, history.logged, result.update.magnitude, other_limits
        )
        history.logged = replace(history.logged, limit=limit)
        history.updates.appendleft(result.update.packet)
        if history.aggregator.member_cosine is not None:
            self._member_cosines[fragment.id] = history.aggregator.member_cosine
        return result

    def _describe_slices(self) -> SliceRound:
        declared = {str(name): peer.learner.num_steps for name, peer in self._peers.items()}
        fractions = participation.capped_step_fractions(self._rules.aggregation, declared)
        fractions |= dict.fromkeys(self._allowed, 1.0)
        steps = {name: fractions[name] * len(peer.steps) for name, peer in self._peers.items()}
        num_rounds = self._rules.slices.num_rounds
        total_steps = {name: declared[name] for name in self._peers}
        established = [
            name
            for name, peer in self._peers.items()
            if is_established(map(peer.kept.get, range(1, self.num_rounds)))
        ]
        return SliceRound(steps, total_steps, num_rounds, self.is_over, established)

    def _apply(self, fragment: Fragment, result: RoundResult) -> None:
        """Adds the update to the global weights and queues the change to each peer's weights.

        The update rules are listed in the table in `delta_tracker`.
        """
        update_N = decode_packet(result.update.packet, fragment).dense()
        self.weights[fragment.id] = self.weights[fragment.id] + update_N
        step_fraction = result.update.step_fraction
        for name, peer in self._peers.items():
            if name in result.deltas:
                tracker = peer.trackers[fragment.id]
                delta = tracker.count(step_fraction)
                shift_N = tracker.subtract_merged(update_N.clone(), delta, step_fraction)
                peer.pending_updates[fragment.id] = shift_N
                merged_fraction = fmean(result.deltas[name].fractions or [1])
                peer.merged_steps += merged_fraction * len(peer.steps) / len(peer.trackers)
                num_trained = sum(map(len, peer.live.values()))
                peer.kept[self.num_rounds] += merged_fraction * fragment.num_elements / num_trained
            elif fragment.id in peer.trackers:
                peer.pending_updates[fragment.id] = update_N


def assign_experts(
    rules: ExpertRules, sizes: Mapping[str, int | None], guests: Collection[PeerId] = ()
) -> placement.Placement:
    """Returns the experts of peers that join in this order, and ask for so many or the default.

    The members cover all experts, so the guests are placed last.
    """
    groups = rules.groups
    shares: dict[PeerId, tuple[int, ...]] = {}
    if rules.has_fixed_shares:
        for index, peer in enumerate(map(PeerId, sizes)):
            size = rules.share_size(index)
            shares[peer] = placement.grow_share((), size, groups, shares.values())
        return shares

    def place(peer: PeerId) -> None:
        size = sizes[peer] or rules.share_size()
        shares[peer] = placement.place(peer, size, groups, shares)

    for peer in [PeerId(name) for name in sizes if name not in guests]:
        place(peer)
    assigned_experts = set[int]().union(*shares.values())
    orphans = [group for group in groups if group[0] not in assigned_experts]
    shares.update(placement.adopt(orphans, shares))
    for peer in guests:
        place(peer)
    return shares
