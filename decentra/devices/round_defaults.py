"""Chooses a new run's round interval, timeouts and number of senders from the cost model."""

from decentra.config import CodecSpec, Manifest, bytes_per_s
from decentra.config.resolve import MIN_SAMPLE_SIZE
from decentra.config.sections import MAX_SENDERS
from decentra.deltas.fragments.layout import Layout
from decentra.deltas.outer.encoding import DENSE_CODEC
from decentra.devices.forecast import (
    DOWNLOAD_UPLOAD_RATIO,
    GPU_MIN_STEP_S,
    NOTABLE_DELAY_S,
    delta_core_s,
    host_round_s,
    host_speedup,
    peer_download_s,
    round_traffic,
    rounds_per_cycle,
    up_bytes_per_round,
    update_core_s,
    with_codecs,
    with_log_sizes,
)

# Trainers are sampled only if their deltas would lengthen a round by more than this factor, because
# sampling multiplies the number of updates that the host computes and sends.
MAX_SENDER_SLOWDOWN = 2


def _with_default_senders(manifest: Manifest) -> Manifest:
    """Sets `rounds.max_senders` to the number of deltas that the host can handle in a round.

    The baseline is a round without the work per delta. The deltas may lengthen it by the factor
    `MAX_SENDER_SLOWDOWN`, or by `NOTABLE_DELAY_S` if that is more.
    """
    rounds = manifest.rounds
    speedup = host_speedup(manifest)
    update_s = update_core_s(manifest) / speedup
    transfer_s = max(host_round_s(manifest), peer_download_s(manifest)) / rounds_per_cycle(manifest)
    steps_s = rounds.inner_steps * GPU_MIN_STEP_S
    baseline_s = max(rounds.min_interval_s or 0.0, steps_s, transfer_s, update_s)
    allowed_s = max(MAX_SENDER_SLOWDOWN * baseline_s, baseline_s + NOTABLE_DELAY_S)

    delta_bytes = round_traffic(manifest, manifest.experts_per_peer)["host_down_bytes_per_round"]
    receive_s = delta_bytes / (DOWNLOAD_UPLOAD_RATIO * bytes_per_s(rounds.host_uplink))
    merge_s = delta_core_s(manifest) / speedup
    load_per_delta = max(receive_s / allowed_s, merge_s / (allowed_s - update_s), 1 / MAX_SENDERS)
    return _with_rounds(manifest, max_senders=max(MIN_SAMPLE_SIZE, int(1 / load_per_delta)))


def _with_rounds(manifest: Manifest, **changes: float) -> Manifest:
    rounds = manifest.rounds.model_copy(update=changes)
    return manifest.model_copy(update={"rounds": rounds})


def with_pace(manifest: Manifest) -> Manifest:
    """Returns the manifest with the default interval and number of senders, unless it has them."""
    if manifest.rounds.min_interval_s is None:
        interval_s = 0.0 if manifest.is_sync else _default_interval_s(manifest)
        manifest = _with_rounds(manifest, min_interval_s=interval_s)
    if manifest.rounds.max_senders is None and not manifest.is_sync:
        manifest = _with_default_senders(manifest)
    return manifest


def with_round_defaults(manifest: Manifest, layout: Layout) -> Manifest:
    """Returns the manifest with size fields and default round settings for home connections."""
    manifest = with_log_sizes(manifest, layout)
    if manifest.rounds.min_interval_s is None:
        manifest = _with_default_timeout(manifest, layout)
    return with_pace(manifest)


def _default_interval_s(manifest: Manifest) -> float:
    """Returns the interval at which uploads use half of a peer's bandwidth."""
    # In pretraining, the codec of updates is chosen for a host that serves all peers itself.
    if manifest.is_pretraining:
        manifest = with_codecs(manifest, manifest.codec_name, None)
    return round(up_bytes_per_round(manifest) / (bytes_per_s(manifest.rounds.up) / 2), 1)


def _with_default_timeout(manifest: Manifest, layout: Layout) -> Manifest:
    """Sets a straggler timeout that allows for the slowest upload.

    Unless `codec.error_decay` is set, that is the last round's, which uses a dense codec to flush
    the error-feedback residual.
    """
    rounds = manifest.rounds
    dense_manifest = manifest.model_copy(update={"codec": CodecSpec(name=DENSE_CODEC)})
    last_round_bytes = up_bytes_per_round(with_log_sizes(dense_manifest, layout))
    last_round_s = round(last_round_bytes / bytes_per_s(rounds.up), 1)
    timeout_s = max(rounds.straggler_timeout_s, _default_interval_s(manifest), last_round_s)
    return _with_rounds(manifest, straggler_timeout_s=timeout_s)
