"""Turns a round's deltas of one fragment into its update.

The host, trusted peers and `decentra simulate` all use `Aggregator`, so they compute the same
updates. A *part* is one expert in a fragment of experts, and otherwise the entire fragment. Each
part is finished before the next one starts, so that its vectors stay in the CPU's cache. This
module is deterministic and performs no I/O.

Shapes: N elements per fragment, n elements per part, S state vectors of the outer optimizer.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import mode
from typing import TypedDict

import numpy as np
import torch
from torch import Tensor

from decentra.config.rules import AggregationRules, CodecRules
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.bounds import MemberBounds, is_clipped
from decentra.deltas.outer.carry import pack_carry, unpack_carry
from decentra.deltas.outer.encoding import EncodedUpdate, encode_update
from decentra.deltas.outer.guests import Judgement, PartJudge
from decentra.deltas.outer.history import History, by_peer, under_prefix, with_prefix
from decentra.deltas.outer.inputs import PartDelta, RoundInfo, WeightedDelta, split_into_parts
from decentra.deltas.outer.optimizers import (
    BUILT_IN,
    Mean,
    OuterOptimizer,
    PeerDelta,
    num_transferred_vectors,
)
from decentra.deltas.outer.outliers import NOTABLE_FRACTION
from decentra.deltas.outer.reference import measure_members
from decentra.deltas.verdicts import Verdict
from decentra.ids import BUFFER_MODULES, DENSE, PeerId

# Without guests, the members' agreement is measured only this often, for guests who come later.
ROUNDS_PER_IDLE_MEASUREMENT = 8


class AggregatorState(TypedDict, total=False):
    """The state of an `Aggregator`, in three sections with different lifetimes.

    Attributes:
        carry: The blob that passes from reducer to reducer; see `carry`. It belongs to one update.
        optimizer: The exact state of an outer optimizer that only the host runs, fp32 [S, N], or
            None. It belongs to one update too.
        history: What the defences remember about the peers. It stays useful after a rollback.
    """

    carry: bytes
    optimizer: Tensor | None
    history: History


@dataclass(frozen=True)
class RoundResult:
    """The result of `Aggregator.reduce`.

    Attributes:
        update: The encoded update.
        deltas: The deltas with the tokens, weights and scale factors that count.
    """

    update: EncodedUpdate
    deltas: Mapping[PeerId, WeightedDelta]

    @property
    def tokens(self) -> tuple[int, ...]:
        """The tokens that count in each part, summed over the deltas."""
        return tuple(map(sum, zip(*(delta.tokens for delta in self.deltas.values()), strict=True)))


class Aggregator:
    """Computes the updates of one fragment, and owns all state between its rounds.

    A round bounds the members (`bounds`), judges the guests (`guests`), takes the outer step
    (`optimizers`) and encodes it (`encoding`).

    Args:
        fragment: The fragment.
        rules: The rules for bounding and weighting the deltas.
        codecs: The codecs of the deltas and the update.
        optimizer: The outer optimizer.

    Attributes:
        num_rounds: The number of rounds in the history.
    """

    def __init__(
        self,
        fragment: Fragment,
        rules: AggregationRules,
        codecs: CodecRules,
        optimizer: OuterOptimizer,
    ) -> None:
        self.fragment = fragment
        self.num_rounds = 0
        self.rules = rules
        self.codecs = codecs
        # `nn.Module` buffers use a plain mean: a larger step could make a variance negative.
        self._optimizer = Mean() if fragment.module in BUFFER_MODULES else optimizer
        self._num_vectors = optimizer.num_state_vectors
        is_built_in = type(optimizer) is BUILT_IN.get(rules.optimizer)
        self._is_state_carried = is_built_in and num_transferred_vectors(rules) > 0
        self._carry = b""
        self._state_SN: Tensor | None = None
        self._bounds = [MemberBounds(part, rules) for part in fragment.parts]
        self._judges = [PartJudge(part, rules.max_weight) for part in fragment.parts]
        self._last_update = b""  # what the guests could copy
        self._last_rounds: dict[PeerId, int] = {}  # the round of each peer's latest delta
        self._num_waits = Counter[PeerId]()  # the rounds that a guest has been left out since then

    def reduce(self, deltas: Mapping[PeerId, WeightedDelta], info: RoundInfo) -> RoundResult:
        """Computes a round's update.

        To repeat a round that was not committed, first load the earlier `carry` and `optimizer`.

        Args:
            deltas: The deltas by sender, of which one is a member's. They are summed in this order.
            info: The round's other inputs.

        Raises:
            TrainingError: If the outer step contains infinite or NaN values.
        """
        ages = self._begin_round(deltas, info)
        if info.slices is None and self.rules.discounts_stale_deltas:
            deltas = _discounted(deltas, ages, info.active_fraction)
        parts = {peer: split_into_parts(delta, self.fragment) for peer, delta in deltas.items()}
        guests = [peer for peer in deltas if peer in (info.trainers.guests or ())]
        members = [peer for peer in deltas if peer not in guests]
        last_update_N = self._last_update_for_judges(info, has_guests=bool(guests))
        state_SN, residual = self._read_state()

        step_N = torch.empty(self.fragment.num_elements)
        bounded_parts = []
        judgements = []
        for index, (start, length) in enumerate(self.fragment.spans):
            span = slice(start, start + length)
            sent = {peer: parts[peer][index] for peer in members}
            bounded = self._bounds[index].apply(sent, ages, info)
            judgement = None
            if last_update_N is not None:
                sent = {peer: parts[peer][index] for peer in guests}
                judgement = self._judge(index, bounded.values(), sent, last_update_N[span], info)
            step_N[span] = self._step(index, bounded.values(), judgement, state_SN[:, span], info)
            bounded_parts.append(bounded)
            judgements.append(judgement)

        counted = {}
        for peer in members:
            own = [bounded[peer] for bounded in bounded_parts]
            counted[peer] = _as_counted(deltas[peer], own, is_clipped(parts[peer], own, info))
        update = self._encode(step_N, counted, state_SN, residual, info)
        # The limit on the update blames a trainer only if there is no other to compare it with. It
        # also binds when all deltas are long, as after an outage of the host, and then delays them.
        if len(self._last_rounds) == 1 and update.step_fraction < NOTABLE_FRACTION:
            counted = {peer: replace(delta, is_clipped=True) for peer, delta in counted.items()}
        counted |= {peer: _as_judged(peer, deltas[peer], judgements) for peer in guests}
        self._last_update = b"" if info.trainers.guests is None else update.packet
        return RoundResult(update, counted)

    @property
    def agreement(self) -> float | None:
        """For a dense fragment, the usual cosine between two members' deltas, once it is known."""
        usual_T = self._judges[0].usual_T
        return None if usual_T is None or self.fragment.module != DENSE else float(usual_T.sum())

    def state_dict(self, *, with_history: bool = True) -> AggregatorState:
        """Returns the state, which later rounds do not modify.

        Args:
            with_history: Whether to include the history, which is the only section that is copied.
        """
        state = AggregatorState(carry=self._carry, optimizer=self._state_SN)
        if not with_history:
            return state
        history = {
            "num_rounds": torch.tensor(self.num_rounds),
            "last_update": torch.from_numpy(np.frombuffer(self._last_update, np.uint8).copy()),
        }
        for name, counts in (("last_rounds", self._last_rounds), ("num_waits", self._num_waits)):
            history |= with_prefix(name, {peer: torch.tensor(counts[peer]) for peer in counts})
        for index, (bounds, judge) in enumerate(zip(self._bounds, self._judges, strict=True)):
            history |= with_prefix(f"bounds/{index}", bounds.state_dict())
            history |= with_prefix(f"judge/{index}", judge.state_dict())
        return state | {"history": history}

    def load_state_dict(self, state: AggregatorState) -> None:
        """Replaces the sections that `state` contains."""
        self._carry = state.get("carry", self._carry)
        self._state_SN = state.get("optimizer", self._state_SN)
        if (history := state.get("history")) is None:
            return
        self.num_rounds = int(history["num_rounds"])
        self._last_update = history["last_update"].numpy().tobytes()
        self._last_rounds = _counts(by_peer("last_rounds", history))
        self._num_waits = Counter(_counts(by_peer("num_waits", history)))
        for index, (bounds, judge) in enumerate(zip(self._bounds, self._judges, strict=True)):
            bounds.load_state_dict(under_prefix(f"bounds/{index}", history))
            judge.load_state_dict(under_prefix(f"judge/{index}", history))

    def _begin_round(self, deltas: Collection[PeerId], info: RoundInfo) -> dict[PeerId, int]:
        """Records who sends and who waits, and returns the age of each delta in rounds."""
        if info.trainers.present is not None:
            self._retain_only({*info.trainers.present, *deltas}, info.trainers.guests or ())
        previous = self.num_rounds
        self.num_rounds += 1
        ages = {peer: self.num_rounds - self._last_rounds.get(peer, previous) for peer in deltas}
        for peer in [peer for peer in self._num_waits if self._last_rounds.get(peer) == previous]:
            del self._num_waits[peer]
        self._num_waits.update(peer for peer in info.trainers.waiting if peer not in deltas)
        self._last_rounds |= dict.fromkeys(deltas, self.num_rounds)
        return ages

    def _retain_only(self, trainers: set[PeerId], guests: Collection[PeerId]) -> None:
        for counts in (self._last_rounds, self._num_waits):
            for peer in counts.keys() - trainers:
                del counts[peer]
        for bounds, judge in zip(self._bounds, self._judges, strict=True):
            bounds.retain_only(trainers.difference(guests))
            judge.retain_only(trainers.intersection(guests))

    def _last_update_for_judges(self, info: RoundInfo, *, has_guests: bool) -> Tensor | None:
        """Returns the previous update, fp32 [N], or None if the judges can skip this round."""
        is_young = self.num_rounds <= ROUNDS_PER_IDLE_MEASUREMENT
        is_unknown = self.fragment.module == DENSE and self.agreement is None
        is_due = is_young or is_unknown or not self.num_rounds % ROUNDS_PER_IDLE_MEASUREMENT
        if info.trainers.guests is None or not (has_guests or is_due):
            return None
        if not self._last_update:
            return torch.zeros(self.fragment.num_elements)
        return decode_packet(self._last_update, self.fragment).dense()

    def _judge(
        self,
        index: int,
        members: Collection[PartDelta],
        guests: Mapping[PeerId, PartDelta],
        last_update_n: Tensor,
        info: RoundInfo,
    ) -> Judgement | None:
        reference = measure_members(self.fragment.parts[index], members, last_update_n)
        if reference is None:
            return None
        judge = self._judges[index]
        judge.observe(reference)
        trained = {peer: delta for peer, delta in guests.items() if delta.num_tokens}
        return judge.judge(trained, reference, self._num_waits, info.agreement) if trained else None

    def _step(
        self,
        index: int,
        members: Collection[PartDelta],
        judgement: Judgement | None,
        state_Sn: Tensor,
        info: RoundInfo,
    ) -> Tensor | float:
        """Returns a part's outer step, and updates the optimizer's state."""
        deltas = [PeerDelta(each.values, each.weight, each.kept) for each in members if each.weight]
        if judgement is not None and judgement.delta is not None:
            deltas.append(judgement.delta)
        if not deltas:
            return 0.0
        total = sum(delta.weight for delta in deltas)
        deltas = [replace(delta, weight=delta.weight / total) for delta in deltas]
        optimizer = self._optimizer.for_last_round() if info.is_last else self._optimizer
        step_n = optimizer.step(self.fragment.parts[index], deltas, state_Sn)
        return step_n if info.active_fraction == 1 else info.active_fraction * step_n

    def _encode(
        self,
        step_N: Tensor,
        members: Mapping[PeerId, WeightedDelta],
        state_SN: Tensor,
        residual: bytes,
        info: RoundInfo,
    ) -> EncodedUpdate:
        """Encodes the step, and keeps the optimizer's new state and the new residual."""
        update = encode_update(
            self.fragment,
            self.codecs,
            step_N,
            members,
            residual=residual,
            limit=info.limit,
            is_last=info.is_last,
        )
        if update.step_fraction < 1:
            # Trainers add the remainder of a clipped step to their next deltas (error feedback).
            # The state's change is scaled equally, so that momentum does not count it twice.
            old_state_SN, _ = self._read_state()
            state_SN.lerp_(old_state_SN, 1 - update.step_fraction)
        carried_SN = state_SN if self._is_state_carried else state_SN[:0]
        self._carry = pack_carry(self.fragment, carried_SN, update.residual)
        self._state_SN = state_SN if len(state_SN) > len(carried_SN) else None
        return update

    def _read_state(self) -> tuple[Tensor, bytes]:
        """Returns a copy of the optimizer's state, fp32 [S, N], and the residual."""
        num_carried = self._num_vectors if self._is_state_carried else 0
        carried_SN, residual = unpack_carry(self.fragment, self._carry, num_carried)
        if self._is_state_carried:
            return carried_SN, residual
        if self._state_SN is None:
            return torch.zeros(self._num_vectors, self.fragment.num_elements), residual
        return self._state_SN.clone(), residual


def _discounted(
    deltas: Mapping[PeerId, WeightedDelta], ages: Mapping[PeerId, int], active_fraction: float
) -> dict[PeerId, WeightedDelta]:
    """Returns the deltas with the ages by which their weights are divided.

    A delta that spans several rounds is stale, because faster trainers have already made much of
    the same progress. This is FedAsync's polynomial discount with exponent 1 (arXiv 1903.03934,
    section 5.2).
    """
    # The minimum stops a trainer from gaining weight by sending ahead of schedule.
    min_age = round(1 / active_fraction)
    return {peer: replace(delta, age=max(ages[peer], min_age)) for peer, delta in deltas.items()}


def _as_counted(
    delta: WeightedDelta, parts: Sequence[PartDelta], is_clipped: bool
) -> WeightedDelta:
    """Returns a member's delta with the bounded tokens, weights and factors of its parts."""
    return replace(
        delta,
        tokens=tuple(part.num_tokens for part in parts),
        weights=tuple(part.weight for part in parts),
        fractions=tuple(part.kept for part in parts),
        is_clipped=is_clipped,
    )


def _as_judged(
    peer: PeerId, delta: WeightedDelta, judgements: Sequence[Judgement | None]
) -> WeightedDelta:
    """Returns a guest's delta with the tokens that it has earned, and its most common verdict."""
    tokens = tuple(each.tokens.get(peer, 0) if each else 0 for each in judgements)
    verdicts = [each.verdicts[peer] for each in judgements if each and peer in each.verdicts]
    return replace(delta, tokens=tokens, verdict=mode(verdicts or [Verdict.NO_REFERENCE]))


def _counts(tensors: Mapping[PeerId, Tensor]) -> dict[PeerId, int]:
    return {peer: int(count) for peer, count in tensors.items()}
