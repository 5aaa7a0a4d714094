"""Messages for a trainer's user about its fixed share of the experts. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from decentra.config import Manifest
from decentra.ids import PeerId, name_experts
from decentra.protocol import placement
from decentra.protocol.messages import Hello, Share

MAX_NAMED_OWNERS = 8  # in one sentence


class ShareNotices:
    """Turns the run's shares into sentences, each once in the life of a process.

    It compares states, so a peer that was away learns of an overlap when it is back.
    """

    def __init__(self, manifest: Manifest, hello: Hello) -> None:
        self._groups = manifest.expert_groups()
        self._hello = hello
        self._all_overlap = manifest.experts_per_peer == manifest.model.num_experts
        self.experts: tuple[int, ...] = ()  # this peer's share; empty until the service names it
        self._overlaps: dict[PeerId, set[int]] = {}

    def update(self, shares: Sequence[Share]) -> list[str]:
        """Takes the newest shares.

        Args:
            shares: The shares of all owners.

        Returns:
            Sentences about what is new for this peer.
        """
        own = next((share for share in shares if share.peer == self._hello.peer), None)
        if own is None:
            return []
        notices = []
        if own.experts != self.experts:
            self.experts = own.experts
            notices.append(self._describe_share())
        new_overlaps = []
        for other in shares:
            common = set(own.experts).intersection(other.experts)
            if other is own or common == self._overlaps.get(other.peer, set()):
                continue
            self._overlaps[other.peer] = common
            if common:
                new_overlaps.append(f"{name_experts(sorted(common))} with {other.name}")
        if new_overlaps and not self._all_overlap:
            notices.append(_describe_overlaps(new_overlaps))
        return notices

    def _describe_share(self) -> str:
        notice = f"trains {name_experts(self.experts)}"
        if self._has_asked_for_less():
            notice += (
                ", more than it asked for: a share never shrinks or moves,"
                " because those experts hold this peer's data"
            )
        return notice

    def _has_asked_for_less(self) -> bool:
        """Returns whether the share exceeds the request by more than rounding to whole groups."""
        hello = self._hello
        if hello.experts is not None:
            return placement.check_experts(hello.experts, self._groups) != self.experts
        if hello.num_experts is None or hello.num_experts >= len(self.experts):
            return False
        return not placement.is_placed(len(self.experts), hello.num_experts, self._groups)


def _describe_overlaps(overlaps: Sequence[str]) -> str:
    named = list(overlaps[:MAX_NAMED_OWNERS])
    if len(overlaps) > MAX_NAMED_OWNERS:
        named.append(f"experts with {len(overlaps) - MAX_NAMED_OWNERS} more peers")
    return (
        f"shares {' and '.join(named)}. A shared expert learns from all its owners:"
        " taking one peer's data out also takes out what the others taught it"
    )
