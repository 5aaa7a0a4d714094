"""The costs of taking part in a run, whatever the machine, and how far apart its rounds have to be.
Arithmetic only.
"""

from __future__ import annotations

from decentra.config import CodecSpec, Manifest, bytes_per_s
from decentra.delta.codec import SPARSE
from decentra.delta.packet import max_packet_bytes
from decentra.delta.reduce import DENSE, codec_of_deltas
from decentra.ids import is_trained
from decentra.modular.layout import Fragment, Layout

# sizes of its deltas that a member sends in a round, at most: its own, and the updates that it
# merges
COPIES = 2.0
# part of the largest packet: which positions are kept takes less room than it might
SPARSE_SHARE = 0.85
HOUR_S = 3600.0
# smaller models are trained with rates that are wrong for larger ones
LARGE_HIDDEN_SIZE, MAX_TUNING_LR = 256, 2e-4
# copies of the weights in a member's folder: two snapshots, the updates since, and one that is
# being written; measured 4.7
DISK_COPIES = 5.0
# in memory, fp32: weights, gradients, moments and exchange (measured 4.8); or weights and exchange
# alone
TRAINED_COPIES, MIRRORED_COPIES = 6.0, 3.0
PROCESS_BYTES = 1.2e9  # both processes of a member, without weights


def up_bytes_per_round(manifest: Manifest, layout: Layout) -> float:
    """Upper bound for the bytes that a member with the run's usual number of experts sends."""
    return COPIES * sum(
        _packet_bytes(manifest, f)
        for f in layout.fragments
        if is_trained(f.module, range(manifest.placement.experts_per_peer))
    )


def needs(manifest: Manifest, layout: Layout) -> dict[str, float]:
    """Bytes a round, of disk and of memory; megabytes an hour where rounds have a least distance."""
    own = sum(
        f.num_elements
        for f in layout.fragments
        if is_trained(f.module, range(manifest.placement.experts_per_peer))
    )
    up, every_s = up_bytes_per_round(manifest, layout), manifest.rounds.every_s
    memory = PROCESS_BYTES + 4 * (
        TRAINED_COPIES * own + MIRRORED_COPIES * (layout.num_elements - own)
    )
    found = {
        "up_bytes_per_round": up,
        "disk_bytes": 4 * DISK_COPIES * layout.num_elements,
        "memory_bytes": memory,
    }
    return found | ({"up_mb_per_hour": up / every_s * HOUR_S / 1e6} if every_s else {})


def for_home_lines(manifest: Manifest, layout: Layout) -> Manifest:
    """Defaults: rounds so far apart that packets take half of a member's uplink, and deadlines that
    such a line can keep.
    """
    if manifest.rounds.every_s is not None or not manifest.rounds.overlap:
        return manifest
    # leaves nothing out
    rounds, last = manifest.rounds, manifest.model_copy(update={"codec": CodecSpec(name=DENSE)})
    every_s = round(up_bytes_per_round(manifest, layout) / (bytes_per_s(rounds.up) / 2), 1)
    longest_s = max(every_s, round(up_bytes_per_round(last, layout) / bytes_per_s(rounds.up), 1))
    late_s = {key: max(getattr(rounds, key), longest_s) for key in ("cut_off_s", "merge_s")}
    return manifest.model_copy(
        update={"rounds": rounds.model_copy(update={"every_s": every_s, **late_s})}
    )


def rate_warning(manifest: Manifest) -> str:
    """Words for a learning rate that would undo what a large model knew before the run; empty where
    it is well.
    """
    if (
        not manifest.files
        or manifest.model.hidden_size < LARGE_HIDDEN_SIZE
        or manifest.train.lr <= MAX_TUNING_LR
    ):
        return ""
    return (
        f"train.lr is {manifest.train.lr:g}, and this run began with a pretrained model: above {MAX_TUNING_LR:g} such models forget what they knew;"
        " 2e-5 is a good start"
    )


def _packet_bytes(manifest: Manifest, fragment: Fragment) -> float:
    codec = codec_of_deltas(fragment, manifest)
    return max_packet_bytes(fragment, codec) * (SPARSE_SHARE if codec in SPARSE else 1.0)
