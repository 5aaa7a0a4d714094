"""Averages the weights of a run's last rounds, for `decentra pull`.

At a high learning rate the newest weights carry the noise of the last batches, and the mean usually
has a lower loss. After the learning rate has decayed, the newest weights have the lower loss.

Earlier weights are recovered by subtracting recent updates from the newest weights. The run log
lists these updates, and each is stored as a packet. Averaging is done per fragment.

Shapes: N is the number of values in a fragment.
"""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from decentra.config import Manifest
from decentra.config.stages import StageSpec
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.flatten import get_slot_rows, slot_views
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.ids import Digest, FragmentId
from decentra.protocol import log

ROUNDS_PER_AVERAGED_ROUND = 6  # the mean covers the last sixth of a run
MAX_AVERAGED_ROUNDS = 16  # the host retains about this many recent updates
OTHER_ENTRIES_PER_ROUND = 10  # allowance for log entries that are not updates


def is_averaged(manifest: Manifest, stage: StageSpec, progress: float | None) -> bool:
    """Returns True for a pretraining run whose learning rate has not fully decayed.

    Args:
        manifest: The run's manifest.
        stage: The run's current phase, which has its own budget and learning rate schedule.
        progress: The completed fraction of the stage's budget, or None if it has no budget.
    """
    has_decayed = stage.lr_decay > 0 and progress == 1
    return manifest.is_pretraining and not has_decayed


def num_averaged_rounds(num_rounds: int) -> int:
    """Returns the number of rounds that the mean covers in a run of `num_rounds` rounds."""
    return max(1, min(MAX_AVERAGED_ROUNDS, num_rounds // ROUNDS_PER_AVERAGED_ROUND))


def num_entries_to_read(fragment_states: Collection[log.FragmentState]) -> int:
    """Returns how many recent log entries must be read to find the updates for averaging."""
    num_rounds = num_averaged_rounds(max(state.num_updates for state in fragment_states))
    return num_rounds * (len(fragment_states) + OTHER_ENTRIES_PER_ROUND)


def updates_before(
    fragment_state: log.FragmentState,
    entries: Sequence[tuple[int, str, log.Entry]],
) -> list[Digest]:
    """Returns the updates to undo for averaging, newest first, stopping at a rollback.

    Args:
        fragment_state: The fragment's current state in the log.
        entries: The newest entries of the log, oldest first, as `parse_entry` returns them.
    """
    updates = []
    for number, _, entry in reversed(entries):
        if isinstance(entry, log.Rollback):
            break
        if not isinstance(entry, log.Commit) or number > fragment_state.entry:
            continue
        for committed in entry.updates:
            if committed.fragment == fragment_state.fragment:
                updates.append(committed.update)
    return updates[: num_averaged_rounds(fragment_state.num_updates) - 1]


def mean_of_last(newest_N: Tensor, packets: Sequence[bytes], fragment: Fragment) -> Tensor:
    """Replaces the newest weights in place with their mean over this and the preceding rounds.

    Args:
        newest_N: The fragment's newest weights, fp32.
        packets: The encoded updates that produced these weights, newest first.
        fragment: The fragment that the weights belong to.

    Returns:
        `newest_N`.
    """
    num_weights = len(packets) + 1
    for age, packet in enumerate(packets, start=1):
        # Only the newest `age` of the averaged weights contain this update. The rounding must not
        # change between releases, because a stored run always gives the same model.
        decode_packet(packet, fragment, is_lazy=True).add_to(newest_N, age / num_weights - 1)
    return newest_N


def to_state_dict(layout: Layout, vectors: Mapping[FragmentId, Tensor]) -> dict[str, Tensor]:
    """Converts the fp32 [N] vector of each fragment into tensors by parameter name.

    A tensor that lies completely in one fragment is a view of that fragment's vector.
    """
    state: dict[str, Tensor] = {}
    for fragment in layout.fragments:
        for slot, values in slot_views(vectors[fragment.id], fragment):
            if slot.rows is None:
                state[slot.name] = values
                continue
            if slot.name not in state:
                state[slot.name] = torch.empty(slot.full_shape)
            get_slot_rows(state[slot.name], slot).copy_(values)
    return state
