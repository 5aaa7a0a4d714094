"""Applies `guest_rules` to the parts of each fragment, and keeps their history between rounds.

The rules need the agreement of two members. Until two have trained the dense weights in the same
round, no guest counts. After that, one member per part is enough.

Shapes: N elements per fragment, n elements per part, T tensors per part.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from statistics import median

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import WeightedDelta, split_into_parts
from decentra.deltas.outer.guest_rules import GuestMean, Members, PartJudge
from decentra.deltas.outer.outliers import TINY
from decentra.deltas.verdicts import Verdict
from decentra.ids import DENSE, FragmentId, PeerId

# With one member, an expert is assumed to have this fraction of the dense weights' agreement.
EXPERT_AGREEMENT = 0.5


@dataclass
class GuestJudge:
    """Judges the guests' deltas of all fragments of a run.

    Different fragments may be judged in different threads.

    Attributes:
        max_weight: The cap on a guest's weight, as a multiple of a member's.
    """

    max_weight: float
    _parts: dict[FragmentId, list[PartJudge]] = field(default_factory=dict)
    _last_updates: dict[FragmentId, bytes] = field(default_factory=dict)
    _dense_agreements: dict[FragmentId, float] = field(default_factory=dict)

    def judge(
        self,
        fragment: Fragment,
        members: Mapping[PeerId, WeightedDelta],
        guests: Mapping[PeerId, WeightedDelta],
    ) -> tuple[list[GuestMean | None], dict[PeerId, WeightedDelta]]:
        """Returns each part's mean of the guests that count, and the guests' deltas as accepted.

        Args:
            fragment: The fragment of the deltas.
            members: The members' deltas, after clipping.
            guests: The guests' deltas as they were received.
        """
        if fragment.id not in self._parts:
            self._parts[fragment.id] = [PartJudge(part, self.max_weight) for part in fragment.parts]
        last_N = torch.zeros(fragment.num_elements)
        if fragment.id in self._last_updates:
            last_N = decode_packet(self._last_updates[fragment.id], fragment).dense()
        parts = {
            peer: split_into_parts(delta.delta, fragment)
            for peer, delta in {**members, **guests}.items()
        }
        means: list[GuestMean | None] = []
        tokens = {peer: [0] * len(fragment.parts) for peer in guests}
        verdicts: dict[PeerId, list[Verdict]] = {peer: [] for peer in guests}
        for index, (start, length) in enumerate(fragment.spans):
            judge = self._parts[fragment.id][index]
            own = [(parts[peer][index], delta) for peer, delta in members.items()]
            measured = judge.measure(own, index, last_N[start : start + length])
            usual_T = None if measured is None else self._usual(fragment, judge, measured)
            if measured is None or usual_T is None:
                means.append(None)
                continue
            judged = {}
            for peer, delta in guests.items():
                if delta.tokens[index]:
                    guest = judge.bound(
                        parts[peer][index], delta.tokens[index], delta.age, measured
                    )
                    judge.check_agreement(peer, guest, measured, usual_T)
                    judged[peer] = guest
            counted = [guest for guest in judged.values() if guest.weight > TINY]
            if counted:
                judge.share_weights(counted, measured)
            means.append(judge.average(counted, measured) if counted else None)
            for peer, guest in judged.items():
                verdicts[peer].append(guest.verdict)
                tokens[peer][index] = guest.earned_tokens
        accepted = {}
        for peer, delta in guests.items():
            verdict = max(verdicts[peer], key=verdicts[peer].count, default=Verdict.NO_REFERENCE)
            accepted[peer] = replace(delta, tokens=tuple(tokens[peer]), verdict=verdict)
        return means, accepted

    def record_update(self, fragment: FragmentId, packet: bytes) -> None:
        """Stores the update that the next round's guests could copy."""
        self._last_updates[fragment] = packet

    def retain_only(self, fragment: FragmentId, trainers: Collection[PeerId]) -> None:
        """Forgets a fragment's other trainers, who start on probation if they return."""
        for judge in self._parts.get(fragment, ()):
            for peer in judge.records.keys() - set(trainers):
                del judge.records[peer]

    def _usual(self, fragment: Fragment, judge: PartJudge, members: Members) -> Tensor | None:
        """Returns each tensor's summand of the agreement of two members, if that is known."""
        if judge.usual_T is not None:
            if fragment.module == DENSE:
                self._dense_agreements[fragment.id] = float(judge.usual_T.sum())
            return judge.usual_T
        if not (known := list(self._dense_agreements.values())):
            return None
        return EXPERT_AGREEMENT * median(known) * (members.norms_T / members.norm).square()
