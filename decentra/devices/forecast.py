"""An analytical cost model for a run: disk space, network traffic and time per round.

The estimates are used to check whether a run fits a machine, to warn the organiser about
bottlenecks, and to choose defaults (`round_defaults`). They are computed from the run's
configuration (the manifest), without loading the model. `footprint` estimates a peer's memory.

Terms:
    Codec: A compression scheme for deltas and updates, either dense (quantized) or sparse (top-k).
    Recipe: The built-in training script.
    Open port: A port that accepts incoming connections. A peer needs one to forward updates.
"""

from decentra.config import CodecName, Manifest, RunKind, bytes_per_s
from decentra.config.resolve import resolve
from decentra.config.rules import CodecRules
from decentra.config.sections import MAX_COUNT
from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS
from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.fragments.layout import MAX_ELEMENTS, MAX_FRAGMENTS, Fragment, Layout
from decentra.deltas.outer.encoding import FINE_CODEC, get_delta_codec
from decentra.deltas.outer.optimizers import BUILT_IN, num_transferred_vectors
from decentra.devices.footprint import (
    FLOAT_BYTES,
    SIDECAR_COPIES,
    Workload,
    default_workload,
    is_large,
    mappable_bytes,
    optimizer_state_bytes,
    peer_memory,
    stacks_bytes,
)
from decentra.ids import BUFFERS, DENSE, ModuleId, expert_module, get_experts
from decentra.protocol.coordination.progress_tracker import DEFAULT_PEERS
from decentra.runtime.units import DAY_S, format_bytes
from decentra.storage.fragment_store import MAX_UPDATES_PER_CHECKPOINT, ROUNDS_PER_CHECKPOINT
from decentra.storage.optimizer_states import max_states
from decentra.storage.retention import COPIES_PER_CHECKPOINT, make_retention

SPARSE_FRACTION = 0.85  # Typical size of a sparse delta as a fraction of its maximum size.
HOUR_S = 3600.0
ANY_EXPERT = expert_module(0)
DEFAULT_NUM_PEERS = 4  # Default peer count for pretraining and for dividing up the experts.
MIN_ROUND_S = 0.1  # Messaging overhead per round, regardless of model size.
NOTABLE_DELAY_S = 1.0  # Advice must save at least this time per round,
NOTABLE_SPEEDUP = 1.25  # and shorten the round or the run by this factor.
DOWNLOAD_UPLOAD_RATIO = 4  # Assumed ratio of a link's download bandwidth to its upload bandwidth.
# Full fine-tuning of a model with at least this hidden size triggers a warning if the learning rate
# exceeds `MAX_TUNING_LR`. Smaller models tolerate higher learning rates.
LARGE_HIDDEN_SIZE = 256
MAX_TUNING_LR = 2e-4
HOST_PROCESS_BYTES = 0.5e9
# The host uses one thread per this many weights, limited by its CPU cores.
WEIGHTS_PER_HOST_THREAD = 8 * MAX_ELEMENTS
MAX_HOST_THREADS = 8
JUDGE_BYTES_PER_WEIGHT = 2.3  # The guests' drift in bf16, and the last update.
# The following constants are numbers of fp32 copies of the respective tensors.
HOST_THREAD_COPIES = 12.0  # Working memory for the fragment that one thread processes (estimated).
DISK_COPIES = 5.0  # Two checkpoints, later updates and a checkpoint being written (measured: 4.7).
OPTIMIZER_DISK_COPIES = 2.0  # The old file and its replacement.
# The host also stores the initial weights and the weights from the last rollback.
HOST_DISK_COPIES = DISK_COPIES + 2.0
USABLE_DEVICE_FRACTION = 0.9  # The remainder is headroom for allocator fragmentation.

FLOPS_PER_TOKEN_AND_PARAMETER = 6
GPU_FLOPS_PER_S = 2e13  # Assumed throughput of a gaming GPU (not measured).
GPU_MIN_STEP_S = 0.02  # Assumed minimum step time of a gaming GPU (not measured).
# Host CPU time per round, fitted to models of 1 B and 7 B parameters on one busy 2 GHz server core.
# An idle core is considerably faster.
HOST_S_PER_WEIGHT = 45e-9
HOST_S_PER_SPARSE_BYTE = 160e-9  # Per delta.
HOST_S_PER_DENSE_VALUE = 10e-9  # Per delta (estimated).
# Fraction of the host's CPU time that cannot be parallelised.
HOST_SERIAL_FRACTION = 0.25
# Maximum average write rate for the recipe's optimizer state, to limit SSD wear in long runs.
OPTIMIZER_BYTES_PER_S = 250e3


# ---------------------------------------------------------------- traffic and disk


def with_log_sizes(manifest: Manifest, layout: Layout) -> Manifest:
    """Returns a copy of the manifest with parameter counts and delta sizes set from the layout."""
    experts = [fragment for fragment in layout.fragments if get_experts(fragment.module)]
    dense = [fragment for fragment in layout.fragments if not get_experts(fragment.module)]
    parameter_fragments = [fragment for fragment in dense if fragment.module != BUFFERS]
    codecs = resolve(manifest).codecs
    sizes = {
        "trainable_dense": sum(fragment.num_elements for fragment in dense),
        "trainable_experts": sum(fragment.num_elements for fragment in experts),
        "dense_delta_bytes": sum(
            _delta_bytes(codecs, fragment) for fragment in parameter_fragments
        ),
        "expert_delta_bytes": sum(_delta_bytes(codecs, fragment) for fragment in experts),
    }
    size = manifest.model.size.model_copy(update=sizes)
    model = manifest.model.model_copy(update={"size": size})
    return manifest.model_copy(update={"model": model})


def _delta_bytes(codecs: CodecRules, fragment: Fragment) -> int:
    codec = get_delta_codec(fragment, codecs)
    return round(_typical_bytes(codec, max_packet_bytes(fragment, codec)))


def _typical_bytes(codec: str, max_bytes: int) -> float:
    return max_bytes * SPARSE_FRACTION if codec in SPARSE_CODECS else max_bytes


def _size_ratio(codec: str, reference: str) -> float:
    """Returns the typical size of a codec's packets relative to those of another."""

    def typical_size(name: str) -> float:
        return _typical_bytes(name, CODECS[name].max_size(((0, 1 << 20),)))

    return typical_size(codec) / typical_size(reference)


def _update_size_ratio(manifest: Manifest, module: ModuleId) -> float:
    """Returns the ratio of the encoded update size to the encoded delta size for a module."""
    delta_codec = resolve(manifest).codecs.for_module(module)
    ratio = _size_ratio(manifest.codec.updates or delta_codec, delta_codec)
    if manifest.is_sync or not manifest.is_pretraining:
        return ratio
    # The delta of a fragment's only trainer is forwarded as the update, in its own codec.
    share = manifest.experts_per_peer / manifest.model.num_experts if get_experts(module) else 1
    shared_fraction = min(max(expected_peers(manifest) * share - 1, 0), 1)
    return 1 + shared_fraction * (ratio - 1)


def up_bytes_per_round(manifest: Manifest) -> float:
    """Estimates the maximum bytes that a peer uploads per round when it also acts as a reducer.

    Parameters that all peers train cost about one delta plus one update, as in a reduce-scatter
    followed by an all-gather. An expert with a single owner costs no delta, because the owner is
    also its reducer. The owner instead uploads one copy of the update per recipient.
    """
    size = manifest.model.size
    share = manifest.experts_per_peer / manifest.model.num_experts
    update_factor = _update_size_ratio(manifest, ANY_EXPERT)
    expert_factor = 1 + update_factor
    num_peers = manifest.placement.num_shares
    if num_peers is not None:
        num_owners = max(1.0, num_peers * share)
        # Each update is sent to the other peers and to the host.
        expert_factor = (1 - 1 / num_owners) + update_factor * num_peers / num_owners
    dense_bytes = (1 + _update_size_ratio(manifest, DENSE)) * size.dense_delta_bytes
    return dense_bytes + expert_factor * share * size.expert_delta_bytes


def round_traffic(manifest: Manifest, num_experts: int) -> dict[str, float]:
    """Returns the per-round traffic between one peer and the host when the host is the reducer."""
    size = manifest.model.size
    update_bytes = _update_size_ratio(manifest, DENSE) * size.dense_delta_bytes
    update_bytes += _update_size_ratio(manifest, ANY_EXPERT) * size.expert_delta_bytes
    share = num_experts / manifest.model.num_experts
    delta_bytes = size.dense_delta_bytes + share * size.expert_delta_bytes
    return {
        "up_bytes_per_round": delta_bytes,
        "down_bytes_per_round": update_bytes,
        "host_down_bytes_per_round": delta_bytes,  # from each peer
        "host_up_bytes_per_round": update_bytes,  # to each peer
    }


def _total_traffic(manifest: Manifest, num_experts: int) -> dict[str, float]:
    """Returns a peer's total traffic in a sync run, whose last round uses a more precise codec."""
    size = manifest.model.size
    per_round = round_traffic(manifest, num_experts)
    num_trained = (
        size.trainable_dense + size.trainable_experts * num_experts // manifest.model.num_experts
    )
    num_trainable = size.trainable_dense + size.trainable_experts

    def total(round_bytes: float, num_elements: int) -> float:
        last_bytes = max(round_bytes, CODECS[FINE_CODEC].max_size(((0, num_elements),)))
        return (manifest.stop.num_sync_rounds - 1) * round_bytes + last_bytes

    return {
        "total_up_bytes": total(per_round["up_bytes_per_round"], num_trained),
        "total_down_bytes": total(per_round["down_bytes_per_round"], num_trainable),
    }


def _optimizer_disk_bytes(manifest: Manifest, workload: Workload) -> int:
    """Returns the disk space for optimizer state, or 0 for a custom training loop."""
    if manifest.kind is RunKind.CUSTOM:
        return 0
    return round(OPTIMIZER_DISK_COPIES * optimizer_state_bytes(manifest, workload))


def _logged_bytes(manifest: Manifest) -> float:
    """Returns the bytes that each peer stores per round: the update plus amortised checkpoints."""
    update_bytes = round_traffic(manifest, 0)["down_bytes_per_round"]
    period = ROUNDS_PER_CHECKPOINT if manifest.is_sync else MAX_UPDATES_PER_CHECKPOINT
    return update_bytes + max(update_bytes, manifest.model.size.trainable_bytes / period)


def _written_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the bytes that a trainer writes to disk in a round of minimum duration."""
    num_bytes = _logged_bytes(manifest)
    if manifest.kind is RunKind.RECIPE:
        num_bytes += OPTIMIZER_BYTES_PER_S * shortest_round_s(manifest)
    if workload.place == "disk" and not manifest.is_adapter:
        num_bytes += stacks_bytes(manifest.model.size, workload)
    return num_bytes


def _host_written_bytes(manifest: Manifest) -> float:
    """Returns the bytes that the host writes to disk per round.

    In addition to updates and checkpoints, the host writes error-feedback residuals, and the outer
    optimizer's state unless that stays in memory. In a sync run, it also writes the peers' deltas.
    """
    weights_bytes = manifest.model.size.trainable_bytes
    num_bytes = _logged_bytes(manifest) + _num_state_vectors(manifest) * weights_bytes
    if not manifest.codec.error_decay:
        num_bytes += CODECS[FINE_CODEC].max_size(((0, weights_bytes // FLOAT_BYTES),))
        num_bytes += _momentum_bytes(manifest)
    if manifest.is_sync:
        traffic = round_traffic(manifest, manifest.experts_per_peer)
        num_bytes += expected_peers(manifest) * traffic["up_bytes_per_round"]
    return num_bytes


def _momentum_bytes(manifest: Manifest) -> int:
    """Returns the size of the outer optimizer's state, if reducers hand it over in int8."""
    spans = ((0, manifest.model.size.trainable_bytes // FLOAT_BYTES),)
    num_vectors = num_transferred_vectors(resolve(manifest).aggregation)
    return num_vectors * CODECS[FINE_CODEC].max_size(spans)


def _num_state_vectors(manifest: Manifest) -> int:
    """Returns the number of fp32 state vectors of an outer optimizer that only the host runs."""
    optimizer = BUILT_IN.get(manifest.outer.optimizer)  # Custom optimizers may not be installed.
    is_handed_over = resolve(manifest).aggregation.is_reduced_by_peers
    return 0 if optimizer is None or is_handed_over else optimizer.num_state_vectors


def describe_writes(manifest: Manifest, round_bytes: float) -> str:
    """Formats per-round disk writes as a daily total, or a run total if the run is under a day."""
    interval_s = shortest_round_s(manifest) / rounds_per_cycle(manifest)
    num_rounds = min(manifest.stop.rounds or 0, MAX_COUNT)
    if num_rounds and num_rounds * interval_s < DAY_S:
        return f"about {format_bytes(num_rounds * round_bytes)} in the whole run"
    return f"about {format_bytes(round_bytes * DAY_S / interval_s)} a day"


def initial_download_bytes(manifest: Manifest) -> int:
    """Returns the maximum bytes that a new peer downloads from the run before it can train."""
    return manifest.model.size.trainable_bytes + manifest.file_bytes


def forecast_resources(manifest: Manifest, workload: Workload | None = None) -> dict[str, float]:
    """Returns memory, disk, traffic and time estimates for a peer and for the host.

    Disk estimates exclude a base model in the Hugging Face Hub cache. `up_mb_per_hour` is only
    present if rounds have a minimum interval, and traffic totals are only present for sync runs.
    `first_download_bytes` applies to a peer that joins before round 1, and `late_download_bytes`
    is the maximum for a peer that joins later. Memory estimates include the experts that the peer
    does not train. With less memory, those experts are memory-mapped and rewritten in every round.
    """
    workload = workload or default_workload(manifest)
    size = manifest.model.size
    num_trainable = size.trainable_dense + size.trainable_experts
    num_mapped = size.trainable_experts if is_large(size) else 0
    num_in_host_memory = SIDECAR_COPIES * (num_trainable - num_mapped) + num_mapped
    fragment_size = max(MAX_ELEMENTS, num_trainable / MAX_FRAGMENTS)
    num_in_host_memory += (max_host_threads(manifest) - 1) * HOST_THREAD_COPIES * fragment_size
    retention = make_retention(resolve(manifest))
    host_copies = HOST_DISK_COPIES + COPIES_PER_CHECKPOINT * retention.max_checkpoints()
    host_copies += max_states(retention) * _num_state_vectors(manifest)
    num_on_host_disk = host_copies * num_trainable + num_mapped
    optimizer_bytes = _optimizer_disk_bytes(manifest, workload)
    files_bytes = manifest.file_bytes + optimizer_bytes
    if workload.place == "disk":
        files_bytes += round(stacks_bytes(size, workload))
    initial_bytes = 0 if manifest.model.has_new_adapter else size.trainable_bytes
    others_bytes = mappable_bytes(manifest, workload.num_experts)
    estimates = {
        "memory_bytes": peer_memory(manifest, workload).total_bytes + others_bytes,
        "mappable_bytes": others_bytes,
        "written_bytes_per_round": _written_bytes(manifest, workload),
        "disk_bytes": FLOAT_BYTES * (DISK_COPIES * num_trainable + num_mapped) + files_bytes,
        "optimizer_disk_bytes": optimizer_bytes,
        "first_download_bytes": initial_bytes + manifest.file_bytes,
        "late_download_bytes": initial_download_bytes(manifest),
        "late_download_s": newcomer_download_s(manifest),
        "shortest_round_s": shortest_round_s(manifest),
        "host_cpu_s_per_round": host_cpu_s(manifest),
        "host_mappable_bytes": mappable_bytes(manifest, 0),
        "host_written_bytes_per_round": _host_written_bytes(manifest),
        "host_memory_bytes": HOST_PROCESS_BYTES + FLOAT_BYTES * num_in_host_memory,
        "host_disk_bytes": FLOAT_BYTES * num_on_host_disk + manifest.file_bytes,
        **round_traffic(manifest, workload.num_experts),
    }
    held_bytes = _momentum_bytes(manifest)
    if manifest.codec.error_decay and resolve(manifest).codecs.has_residuals:
        held_bytes += CODECS[FINE_CODEC].max_size(((0, num_trainable),))
    estimates["host_memory_bytes"] += held_bytes
    estimates["host_disk_bytes"] += held_bytes
    if manifest.outer.judges_guests:
        estimates["host_memory_bytes"] += JUDGE_BYTES_PER_WEIGHT * num_trainable
    if manifest.is_sync:
        estimates |= _total_traffic(manifest, workload.num_experts)
        estimates["history_bytes"] = min(
            estimates["total_down_bytes"], manifest.rounds.history_bytes
        )
        last_slice_bytes = CODECS[FINE_CODEC].max_size(((0, num_trainable),))
        slice_bytes = max(last_slice_bytes, estimates["up_bytes_per_round"])
        slices_bytes = expected_peers(manifest) * slice_bytes
        estimates["host_disk_bytes"] += estimates["history_bytes"] + slices_bytes
    elif manifest.rounds.min_interval_s:
        up_bytes = estimates["up_bytes_per_round"]
        estimates["up_mb_per_hour"] = up_bytes / manifest.rounds.min_interval_s * HOUR_S / 1e6
    return estimates


def expected_peers(manifest: Manifest) -> int:
    """Returns the number of peers that the run is configured for, or a default if unset."""
    if manifest.placement.num_shares is not None:
        return manifest.placement.num_shares
    is_finetuning = manifest.model.is_pretrained and not manifest.is_pretraining
    default = DEFAULT_PEERS if is_finetuning else DEFAULT_NUM_PEERS
    return manifest.stop.peers or default


def rounds_per_cycle(manifest: Manifest) -> float:
    """Returns the number of rounds needed for every expected peer to send one delta."""
    sample_size = resolve(manifest).pacing.sample_size
    return 1.0 if manifest.is_sync else max(1.0, expected_peers(manifest) / sample_size)


def host_bytes_per_interval(manifest: Manifest) -> float:
    """Returns the host's upload volume over `rounds_per_cycle` rounds of an async run, in bytes.

    With many peers, only a subset contributes to each round (partial participation), but every
    round's update is sent to all peers.
    """
    update_bytes = round_traffic(manifest, manifest.experts_per_peer)["host_up_bytes_per_round"]
    return rounds_per_cycle(manifest) * expected_peers(manifest) * update_bytes


# ---------------------------------------------------------------- time


def compute_s(manifest: Manifest, num_tokens: int) -> float:
    """Returns the seconds that the expected peers' GPUs compute for so many tokens."""
    token_flops = FLOPS_PER_TOKEN_AND_PARAMETER * manifest.model.size.active_parameters
    return min(num_tokens, MAX_COUNT) * token_flops / (expected_peers(manifest) * GPU_FLOPS_PER_S)


def newcomer_download_s(manifest: Manifest) -> float:
    """Returns the seconds that the host needs to send the weights and files to a new peer."""
    return initial_download_bytes(manifest) / bytes_per_s(manifest.rounds.host_uplink)


def max_host_threads(manifest: Manifest) -> int:
    """Returns the maximum number of fragments that the host processes in parallel.

    The host's memory estimate assumes that all of these threads are active.
    """
    size = manifest.model.size
    num_threads = (size.trainable_dense + size.trainable_experts) // WEIGHTS_PER_HOST_THREAD
    return max(1, min(num_threads, MAX_HOST_THREADS))


def host_cpu_s(manifest: Manifest) -> float:
    """Returns the seconds that the host's threads need for the work of `host_core_s`."""
    return host_core_s(manifest) / host_speedup(manifest)


def host_speedup(manifest: Manifest) -> float:
    """Returns the speedup of the host's threads over a single core, using Amdahl's law."""
    num_threads = min(max_host_threads(manifest), manifest.rounds.host_cores or MAX_HOST_THREADS)
    return 1 / (HOST_SERIAL_FRACTION + (1 - HOST_SERIAL_FRACTION) / num_threads)


def host_core_s(manifest: Manifest) -> float:
    """Returns the single-core seconds needed to validate, merge and apply a delta of each peer."""
    updates_s = rounds_per_cycle(manifest) * update_core_s(manifest)
    return updates_s + expected_peers(manifest) * delta_core_s(manifest)


def update_core_s(manifest: Manifest) -> float:
    size = manifest.model.size
    return HOST_S_PER_WEIGHT * (size.trainable_dense + size.trainable_experts)


def delta_core_s(manifest: Manifest) -> float:
    size = manifest.model.size

    def delta_s(module: ModuleId, num_values: int, num_bytes: int) -> float:
        if resolve(manifest).codecs.for_module(module) in SPARSE_CODECS:
            return HOST_S_PER_SPARSE_BYTE * num_bytes
        return HOST_S_PER_DENSE_VALUE * num_values

    share = manifest.experts_per_peer / manifest.model.num_experts
    experts_s = share * delta_s(ANY_EXPERT, size.trainable_experts, size.expert_delta_bytes)
    return delta_s(DENSE, size.trainable_dense, size.dense_delta_bytes) + experts_s


def host_round_s(manifest: Manifest) -> float:
    """Returns the seconds that the host needs to upload `host_bytes_per_interval`."""
    return host_bytes_per_interval(manifest) / bytes_per_s(manifest.rounds.host_uplink)


def peer_download_s(manifest: Manifest) -> float:
    """Returns the seconds that a peer needs to download `rounds_per_cycle` rounds of updates."""
    num_bytes = host_bytes_per_interval(manifest) / expected_peers(manifest)
    return num_bytes / (DOWNLOAD_UPLOAD_RATIO * bytes_per_s(manifest.rounds.up))


def shortest_round_s(manifest: Manifest) -> float:
    """Returns the minimum seconds between two deltas of a peer, if no peer has an open port.

    The duration is limited by the configured interval, the host's uplink, the host's CPU and the
    peers' downlinks.
    """
    min_interval_s = manifest.rounds.min_interval_s or MIN_ROUND_S
    transfer_s = max(host_round_s(manifest), peer_download_s(manifest))
    return max(min_interval_s, transfer_s, host_cpu_s(manifest))


def round_s(manifest: Manifest) -> float:
    """Returns the training time per round in seconds, assuming that no peer has an open port.

    Returns 0 if rounds end after a fixed number of steps, as in a sync run.
    """
    return shortest_round_s(manifest) if manifest.rounds.min_interval_s else 0.0


def uplink_warning(manifest: Manifest) -> str:
    """Returns a warning if the host's upload bandwidth noticeably slows down rounds, or ""."""
    rounds = manifest.rounds
    needed_s = host_round_s(manifest)
    other_limits_s = max(host_cpu_s(manifest), peer_download_s(manifest))
    possible_s = max(rounds.min_interval_s or 0.0, round(other_limits_s, 1))
    notable_s = max(possible_s + NOTABLE_DELAY_S, possible_s * NOTABLE_SPEEDUP)
    if not rounds.min_interval_s or needed_s < notable_s:
        return ""
    needed_mbit = 8 * bytes_per_s(rounds.host_uplink) * needed_s / possible_s / 1e6
    return (
        f"to send each update to {expected_peers(manifest)} peers, the host's uplink needs "
        f"{needed_mbit:,.0f} Mbit/s. With {rounds.host_uplink} (--host-upload), a peer's round "
        f"takes {needed_s:.1f} s instead of {possible_s:g} s. Host the run on a faster link, or "
        "have some peers open a port, so that they can forward updates"
    )


def with_codecs(manifest: Manifest, deltas: CodecName, updates: CodecName | None) -> Manifest:
    """Returns a copy of the manifest with these codecs, and with estimated sizes of its deltas."""
    codec = manifest.codec.model_copy(update={"name": deltas, "updates": updates})
    changed = manifest.model_copy(update={"codec": codec})

    def scale(num_bytes: int, module: ModuleId) -> int:
        new_codec = resolve(changed).codecs.for_module(module)
        old_codec = resolve(manifest).codecs.for_module(module)
        return round(num_bytes * _size_ratio(new_codec, old_codec))

    size = manifest.model.size
    sizes = {
        "dense_delta_bytes": scale(size.dense_delta_bytes, DENSE),
        "expert_delta_bytes": scale(size.expert_delta_bytes, ANY_EXPERT),
    }
    model = manifest.model.model_copy(update={"size": size.model_copy(update=sizes)})
    return changed.model_copy(update={"model": model})


def lr_warning(manifest: Manifest) -> str:
    """Returns a warning if the learning rate risks catastrophic forgetting, or ""."""
    is_continued = manifest.model.is_pretrained and not manifest.is_adapter
    is_large = manifest.model.size.hidden_size >= LARGE_HIDDEN_SIZE
    lr = manifest.inner_lr or 0.0
    if not (is_continued and is_large and lr > MAX_TUNING_LR):
        return ""
    return (
        f"learning_rate is {lr:g}, but full fine-tuning risks catastrophic forgetting "
        f"above {MAX_TUNING_LR:g}; try 2e-5"
    )
