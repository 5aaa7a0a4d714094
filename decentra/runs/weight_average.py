"""The model that people get: the mean of a run's last weights. It predicts better than the newest
ones, which carry the noise of the last batches.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from decentra.compression.packet import decode_packet
from decentra.fragments.flatten import scatter, view_of
from decentra.fragments.layout import Fragment, Layout
from decentra.ids import Digest, FragmentId
from decentra.protocol import log

# a mean goes over the last sixth of a run's merges, and over this number at most: hosts keep about
# as many updates
PART, MOST = 6, 16
NUM_LINES = 10 * MOST  # newest lines of the log that are read; some of them are no merges


def num_averaged(num_merges: int) -> int:
    return max(1, min(MOST, num_merges // PART))


def updates_before(
    fragment_state: log.FragmentState, lines: Sequence[tuple[int, str, log.Entry]]
) -> list[Digest]:
    """The updates that led to these weights, newest first, as many as the mean goes back over. None
    from before a rollback.
    """
    found = list[Digest]()
    for number, _, entry in reversed(lines):
        if isinstance(entry, log.Rollback):
            break
        if isinstance(entry, log.Commit) and number <= fragment_state.entry:
            found += [
                move.update for move in entry.moves if move.fragment == fragment_state.fragment
            ]
    return found[: num_averaged(fragment_state.num_updates) - 1]


def mean_of_last(newest_N: Tensor, packets: Sequence[bytes], fragment: Fragment) -> Tensor:
    """Mean of the weights fp32 [N] and of those before each of these updates, newest first. Changes
    ``newest_N``.
    """
    for age, packet in enumerate(packets, 1):
        decode_packet(packet, fragment).add_to(newest_N, age / (len(packets) + 1) - 1)
    return newest_N


def state_of(layout: Layout, vectors: Mapping[FragmentId, Tensor]) -> dict[str, Tensor]:
    """Weights by parameter name, from each fragment's fp32 [N]. A parameter that is in one fragment
    as a whole is a view.
    """
    state: dict[str, Tensor] = {}
    for fragment in layout.fragments:
        for slot, values in scatter(vectors[fragment.id], fragment):
            if slot.rows is None:
                state[slot.name] = values
            else:
                view_of(state.setdefault(slot.name, torch.empty(slot.whole_shape)), slot).copy_(
                    values
                )
    return state
