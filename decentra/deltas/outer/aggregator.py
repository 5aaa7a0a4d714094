"""Turns a round's deltas of one fragment into its update.

The host, trusted peers and `decentra simulate` all use `Aggregator`, so they compute the same
updates. A *part* is one expert in a fragment of experts, and otherwise the entire fragment. Each
part is finished before the next one starts, so that its vectors stay in the CPU's cache. This
module is deterministic and performs no I/O.

Shapes: N elements per fragment, n elements per part, S state vectors of the outer optimizer.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import mode
from typing import TypedDict

import numpy as np
import torch
from torch import Tensor

from decentra.config.rules import AggregationRules, CodecRules
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.attendance import Attendance
from decentra.deltas.outer.bounds import MemberBounds, is_clipped
from decentra.deltas.outer.carry import pack_carry, unpack_carry
from decentra.deltas.outer.encoding import EncodedUpdate, encode_update
from decentra.deltas.outer.guests import Judgement, PartJudge
from decentra.deltas.outer.history import History, under_prefix, with_prefix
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

# Without guests, the members' cosine is measured only this often, for guests who come later.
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


@dataclass(frozen=True)
class _Past:
    """What a round must forget if it is repeated.

    Attributes:
        attendance: Who took part in the rounds so far.
        last_update: With guests, the packet of the latest update, which they could copy.
    """

    attendance: Attendance = field(default_factory=Attendance)
    last_update: bytes = b""


class Aggregator:
    """Computes the updates of one fragment, and owns all state between its rounds.

    A round bounds the members (`bounds`), judges the guests (`guests`), takes the outer step
    (`optimizers`) and encodes it (`encoding`).

    Args:
        fragment: The fragment.
        rules: The rules for bounding and weighting the deltas.
        codecs: The codecs of the deltas and the update.
        optimizer: The outer optimizer.
    """

    def __init__(
        self,
        fragment: Fragment,
        rules: AggregationRules,
        codecs: CodecRules,
        optimizer: OuterOptimizer,
    ) -> None:
        self.fragment = fragment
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
        self._past = _Past()
        self._before_last_round: tuple[int | None, _Past] = (None, self._past)

    def reduce(self, deltas: Mapping[PeerId, WeightedDelta], info: RoundInfo) -> RoundResult:
        """Computes a round's update.

        To repeat a round that was not committed, load the earlier `carry` and `optimizer`, and pass
        the same `RoundInfo.version`.

        Args:
            deltas: The deltas by sender, of which one is a member's. They are summed in this order.
            info: The round's other inputs.

        Raises:
            TrainingError: If the outer step contains infinite or NaN values.
        """
        past = self._begin_round(deltas, info)
        ages = {peer: past.attendance.age(peer) for peer in deltas}
        if info.slices is None and self.rules.discounts_stale_deltas:
            deltas = _discounted(deltas, ages, info.active_fraction)
        parts = {peer: split_into_parts(delta, self.fragment) for peer, delta in deltas.items()}
        guests = [peer for peer in deltas if peer in (info.trainers.guests or ())]
        members = [peer for peer in deltas if peer not in guests]
        last_update_N = self._last_update_for_judges(past, info, has_guests=bool(guests))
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
                judgement = self._judge(
                    index, bounded.values(), sent, last_update_N[span], past, info
                )
            step_N[span] = self._step(index, bounded.values(), judgement, state_SN[:, span], info)
            bounded_parts.append(bounded)
            judgements.append(judgement)

        counted = {}
        for peer in members:
            own = [bounded[peer] for bounded in bounded_parts]
            counted[peer] = _as_counted(deltas[peer], own, is_clipped(parts[peer], own, info))
        update = self._encode(step_N, counted, state_SN, residual, info)
        attendance = past.attendance.after(deltas, info.trainers)
        self._past = _Past(attendance, b"" if info.trainers.guests is None else update.packet)

        # The limit on the update blames a trainer only if there is no other to compare it with. It
        # also binds when all deltas are long, as after an outage of the host, and then delays them.
        if len(attendance.last_rounds) == 1 and update.step_fraction < NOTABLE_FRACTION:
            counted = {peer: replace(delta, is_clipped=True) for peer, delta in counted.items()}
        for peer in guests:
            credit = info.trainers.credit.get(peer, 1.0)
            counted[peer] = _as_judged(peer, deltas[peer], judgements, credit)
        return RoundResult(update, counted)

    @property
    def num_rounds(self) -> int:
        """The number of rounds in the history."""
        return self._past.attendance.num_rounds

    @property
    def member_cosine(self) -> float | None:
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
        history = self._past.attendance.state_dict()
        history["last_update"] = torch.tensor(np.frombuffer(self._past.last_update, np.uint8))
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
        last_update = history["last_update"].numpy().tobytes()
        self._past = _Past(Attendance.from_state_dict(history), last_update)
        self._before_last_round = (None, self._past)
        for index, (bounds, judge) in enumerate(zip(self._bounds, self._judges, strict=True)):
            bounds.load_state_dict(under_prefix(f"bounds/{index}", history))
            judge.load_state_dict(under_prefix(f"judge/{index}", history))

    def _begin_round(self, senders: Collection[PeerId], info: RoundInfo) -> _Past:
        """Forgets the peers that have left, and returns what precedes this round."""
        version, past = self._before_last_round
        if version is None or version != info.version:
            past = self._past
        self._before_last_round = (info.version, past)
        if info.trainers.present is not None:
            present, guests = {*info.trainers.present, *senders}, info.trainers.guests or ()
            for bounds, judge in zip(self._bounds, self._judges, strict=True):
                bounds.retain_only(present.difference(guests))
                judge.retain_only(present.intersection(guests))
        return past

    def _last_update_for_judges(
        self, past: _Past, info: RoundInfo, *, has_guests: bool
    ) -> Tensor | None:
        """Returns the previous update, fp32 [N], or None if the judges can skip this round."""
        num_periods, remainder = divmod(past.attendance.num_rounds, ROUNDS_PER_IDLE_MEASUREMENT)
        is_unknown = self.fragment.module == DENSE and self.member_cosine is None
        is_due = is_unknown or not num_periods or not remainder
        if info.trainers.guests is None or not (has_guests or is_due):
            return None
        if not past.last_update:
            return torch.zeros(self.fragment.num_elements)
        return decode_packet(past.last_update, self.fragment).dense()

    def _judge(
        self,
        index: int,
        members: Collection[PartDelta],
        guests: Mapping[PeerId, PartDelta],
        last_update_n: Tensor,
        past: _Past,
        info: RoundInfo,
    ) -> Judgement | None:
        reference = measure_members(self.fragment.parts[index], members, last_update_n)
        if reference is None:
            return None
        judge = self._judges[index]
        # Without a last update to leave out, the members' cosine is several times the usual one.
        if past.last_update:
            judge.observe(reference)
        trained = {peer: delta for peer, delta in guests.items() if delta.num_tokens}
        if not trained:
            return None
        return judge.judge(trained, reference, past.attendance.num_waits, info.member_cosine)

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
    peer: PeerId, delta: WeightedDelta, judgements: Sequence[Judgement | None], credit: float
) -> WeightedDelta:
    """Returns a guest's delta with the tokens that it has earned, and its most common verdict."""
    tokens = tuple(round(credit * each.tokens.get(peer, 0)) if each else 0 for each in judgements)
    verdicts = [each.verdicts[peer] for each in judgements if each and peer in each.verdicts]
    return replace(delta, tokens=tokens, verdict=mode(verdicts or [Verdict.NO_REFERENCE]))
