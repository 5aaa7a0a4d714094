"""Spreads the deltas of a round over that round, as Streaming DiLoCo does (arXiv 2501.18512).

A peer keeps training between the snapshot of a fragment and the update that contains it. The longer
this delay, the staler the update. If all fragments are copied at once, most of them wait in the
queues of the peer's and the host's links. A peer therefore copies each fragment at its own
*position* in the round, which all peers derive from the layout.

One small fragment that all peers train is the *anchor*. A peer starts its next round only when its
anchor has been merged. This aligns the peers' rounds without a shared clock, so a reducer waits
only briefly for its last delta. The anchor is sent a *margin* before the end of the round, and the
fragments after it keep the links busy while it is merged.

Positions and progress are fractions of a round. This module performs no I/O.
"""

from collections.abc import Collection
from dataclasses import dataclass

from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.ids import FragmentId, get_experts
from decentra.protocol import timing

GOLDEN_RATIO = (1 + 5**0.5) / 2
# The time for merging a small delta and for the round trips to the host, on a distant home link.
LATENCY_S = 2 * timing.TICK_S
MIN_MARGIN = 1 / 16
# Shorter rounds are not streamed, because their deltas are in flight for most of a round anyway.
MAX_MARGIN = 1 / 2
# A fragment is skipped if its previous delta is overdue this shortly before its position.
# That delta is merged in the present round, so the next one would wait for a whole round.
MIN_REMAINING_FRACTION = 1 / 4
# The approximate size of a log entry with one update, and of each delta that it lists.
ENTRY_BYTES = 700
SENDER_BYTES = 200
MAX_LOG_LOAD = 1 / 4  # the fraction of a round that the host may spend on sending those entries


def find_anchor(layout: Layout, trained: Collection[FragmentId]) -> FragmentId:
    """Returns the smallest trained fragment, preferring those that all peers train."""
    candidates = [fragment for fragment in _interleaved(layout) if fragment.id in trained]
    anchor = min(candidates, key=lambda each: (bool(get_experts(each.module)), each.num_elements))
    return anchor.id


def fragment_positions(
    layout: Layout, anchor: FragmentId, margin: float
) -> dict[FragmentId, float]:
    """Returns the position of each fragment in [0, 1), in increasing order.

    The gap after a fragment is proportional to its size, so the links carry a constant load. The
    anchor has the last position that leaves the margin.
    """
    total_elements = max(1, layout.num_elements)
    positions = {}
    offset = 0
    for fragment in _interleaved(layout):
        if fragment.id == anchor:
            continue
        ends_at = (offset + fragment.num_elements) / total_elements
        if anchor not in positions and ends_at > 1 - margin:
            positions[anchor] = offset / total_elements
            offset += layout[anchor].num_elements
        positions[fragment.id] = offset / total_elements
        offset += fragment.num_elements
    positions.setdefault(anchor, offset / total_elements)
    return positions


def _interleaved(layout: Layout) -> list[Fragment]:
    """Returns the fragments in a low-discrepancy order, which spreads each range of experts."""
    indexed = sorted(enumerate(layout.fragments), key=lambda pair: pair[0] * GOLDEN_RATIO % 1)
    return [fragment for _, fragment in indexed]


def compute_margin(round_s: float, step_s: float) -> float:
    """Returns the fraction at the end of a round in which the anchor is merged.

    The result is 1 if the round is too short for streaming. All fragments are then sent at once.

    Args:
        round_s: The expected duration of a round.
        step_s: The duration of a training step. A snapshot has to wait for the end of a step.
    """
    margin_s = max(MIN_MARGIN * round_s, step_s + LATENCY_S)
    return margin_s / round_s if margin_s <= MAX_MARGIN * round_s else 1.0


def is_log_affordable(num_senders: Collection[int], capacity_bytes: float) -> bool:
    """Returns whether the host can send a separate log entry for each fragment of a round.

    Fragments that are sent at once share an entry, which lists each sender only once. With a small
    model and many trainers, separate entries are larger than the updates themselves.

    Args:
        num_senders: The number of trainers of each fragment.
        capacity_bytes: What the host can send to each peer in a round.
    """
    log_bytes = ENTRY_BYTES * len(num_senders) + SENDER_BYTES * sum(num_senders)
    return log_bytes <= MAX_LOG_LOAD * capacity_bytes


@dataclass
class FragmentStream:
    """The fragments that a peer has yet to send in its present round.

    Attributes:
        positions: The position of each of these fragments, in increasing order.
        margin: See `compute_margin`.
        anchor: The anchor, or None if the fragments are sent at once.
        lag: How much later than their positions they are sent, because a link was congested.
    """

    positions: dict[FragmentId, float]
    margin: float = 1.0
    anchor: FragmentId | None = None
    lag: float = 0.0

    @classmethod
    def begin(
        cls, layout: Layout, trained: Collection[FragmentId], margin: float
    ) -> FragmentStream:
        """Returns the stream of a new round. With a margin of 1, all fragments are due at once."""
        if margin == 1 or not trained:
            return cls(dict.fromkeys(trained, 0.0))
        anchor = find_anchor(layout, trained)
        positions = fragment_positions(layout, anchor, margin)
        own = {fragment: at for fragment, at in positions.items() if fragment in trained}
        return cls(own, margin, anchor)

    @property
    def next_due(self) -> float:
        """The progress at which the next fragment is due. The stream must not be empty."""
        return next(iter(self.positions.values())) + self.lag

    def postpone(self, progress: float) -> None:
        """Shifts the remaining fragments, so that none of them is overdue at this progress."""
        if self.positions:
            self.lag += max(0.0, progress - self.next_due)

    def skip(self, fragments: Collection[FragmentId], progress: float) -> set[FragmentId]:
        """Removes and returns those of the fragments that are due soon."""
        skipped = set(self._due_at(progress + MIN_REMAINING_FRACTION)).intersection(fragments)
        for fragment in skipped:
            del self.positions[fragment]
        return skipped

    def take(self, progress: float, in_flight: Collection[FragmentId]) -> list[FragmentId]:
        """Removes and returns the fragments that are due and have no delta in flight."""
        fragments = [fragment for fragment in self._due_at(progress) if fragment not in in_flight]
        for fragment in fragments:
            del self.positions[fragment]
        return fragments

    def _due_at(self, progress: float) -> list[FragmentId]:
        return [
            fragment
            for fragment, position in self.positions.items()
            if position + self.lag <= progress
        ]
