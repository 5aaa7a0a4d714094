"""Limits a guest's credit to the part of the model in which its work counts.

Each fragment is judged separately, but the run counts tokens only in its dense fragments. Without
this limit, a guest could earn all of its tokens with useful deltas of those alone. This module
performs no I/O.
"""

from collections.abc import Collection, Iterable

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.guests import FULL_CREDIT
from decentra.deltas.verdicts import Verdict
from decentra.ids import FragmentId, PeerId, is_trained
from decentra.protocol.messages import UpdateReport


class GuestCredit:
    """Remembers in which fragments each guest's latest delta counted."""

    def __init__(self) -> None:
        self._counted: dict[PeerId, set[FragmentId]] = {}

    def record(self, report: UpdateReport) -> None:
        """Records the verdicts of an update."""
        for delta in report.included:
            if delta.verdict is Verdict.COUNTS:
                self._counted.setdefault(delta.peer, set()).add(report.fragment)
            elif delta.peer in self._counted:
                self._counted[delta.peer].discard(report.fragment)

    def retain_only(self, peers: Collection[PeerId]) -> None:
        """Forgets all other peers."""
        for peer in self._counted.keys() - set(peers):
            del self._counted[peer]

    def factor(
        self,
        guest: PeerId,
        experts: Collection[int],
        fragments: Iterable[Fragment],
        current: FragmentId,
    ) -> float:
        """Returns the factor for a guest's tokens in one fragment.

        Args:
            guest: The guest.
            experts: The experts that it trains.
            fragments: All fragments of the run.
            current: The fragment whose round will judge the guest's next delta.
        """
        counted = self._counted.get(guest, set()) | {current}
        sizes = {
            each.id: each.num_elements for each in fragments if is_trained(each.module, experts)
        }
        num_counted = sum(size for fragment, size in sizes.items() if fragment in counted)
        return min(1.0, num_counted / max(1, sum(sizes.values())) / FULL_CREDIT)
