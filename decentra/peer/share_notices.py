"""Builds the messages that tell a user which experts their peer trains.

In an MoE run, the coordinator on the host can assign each peer a fixed subset of the experts,
called its share. Shares may overlap. This module performs no I/O.
"""

from collections.abc import Sequence

from decentra.config.rules import ExpertRules
from decentra.ids import PeerId, name_experts
from decentra.protocol import placement
from decentra.protocol.messages import Hello, Share

MAX_NAMED_OWNERS = 8  # per message


class ShareNotices:
    """Generates notices about this peer's assigned experts, each at most once per process.

    Notices come from comparing the current assignment with the previous one, so a peer that was
    offline still reports new overlaps after it reconnects.
    """

    def __init__(self, rules: ExpertRules, hello: Hello) -> None:
        self._groups = rules.groups
        self._hello = hello
        self._all_overlap = rules.share_size() == rules.num_experts
        self.experts: tuple[int, ...] = ()  # empty until this peer is assigned its experts
        self._overlaps: dict[PeerId, set[int]] = {}

    def update(self, shares: Sequence[Share]) -> list[str]:
        """Records the latest expert assignment and returns notices about the changes.

        Args:
            shares: The assigned experts of all peers.

        Returns:
            Messages about changes to this peer's experts and about new overlaps with other peers.
        """
        local_share = next((share for share in shares if share.peer == self._hello.peer), None)
        if local_share is None:
            return []
        notices = []
        if local_share.experts != self.experts:
            self.experts = local_share.experts
            notices.append(self._describe_share())
        new_overlaps = []
        for other in shares:
            overlap = set(local_share.experts).intersection(other.experts)
            if other is local_share or overlap == self._overlaps.get(other.peer, set()):
                continue
            self._overlaps[other.peer] = overlap
            if overlap:
                new_overlaps.append(f"{name_experts(sorted(overlap))} with {other.name}")
        if new_overlaps and not self._all_overlap:
            notices.append(_describe_overlaps(new_overlaps))
        return notices

    def _describe_share(self) -> str:
        notice = f"trains {name_experts(self.experts)}"
        if self._has_excess_experts():
            notice += (
                ", more than requested: assigned experts are never removed or reassigned, because "
                "they have been trained on this peer's data"
            )
        return notice

    def _has_excess_experts(self) -> bool:
        """Returns whether the peer got more experts than requested, ignoring rounding to groups."""
        hello = self._hello
        if hello.experts is not None:
            return placement.check_experts(hello.experts, self._groups) != self.experts
        if hello.num_experts is None or hello.num_experts >= len(self.experts):
            return False
        return not placement.is_placed(len(self.experts), hello.num_experts, self._groups)


def _describe_overlaps(overlaps: Sequence[str]) -> str:
    shown_overlaps = list(overlaps[:MAX_NAMED_OWNERS])
    if len(overlaps) > MAX_NAMED_OWNERS:
        shown_overlaps.append(f"experts with {len(overlaps) - MAX_NAMED_OWNERS} more peers")
    return (
        f"shares {' and '.join(shown_overlaps)}. A shared expert learns from all its owners:"
        " removing one peer's contribution to it also removes the others' contributions"
    )
