"""Forecasts a run's disk space, network traffic and time per round.

The estimates are used to check whether a run fits a machine, and to warn the organiser about
bottlenecks. They are read from the run's configuration (the manifest), without loading the model.
`round_costs` has the cost model of a round, and `footprint` estimates a peer's memory.

Terms:
    Codec: A compression scheme for deltas and updates, either dense (quantized) or sparse (top-k).
    Recipe: The built-in training script.
    Open port: A port that accepts incoming connections. A peer needs one to forward updates.
"""

from dataclasses import replace
from math import inf

from decentra.config import Manifest, RunKind, bytes_per_s
from decentra.config.resolve import resolve
from decentra.config.rules import CodecRules
from decentra.config.sections import MAX_COUNT
from decentra.deltas.compression.codec import CODECS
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
from decentra.devices.round_costs import RoundCosts, typical_bytes
from decentra.ids import BUFFERS, get_experts
from decentra.protocol.coordination.progress_tracker import DEFAULT_PEERS
from decentra.runtime.units import DAY_S, format_bytes
from decentra.storage.fragment_store import MAX_UPDATES_PER_CHECKPOINT, ROUNDS_PER_CHECKPOINT
from decentra.storage.optimizer_states import max_states
from decentra.storage.retention import COPIES_PER_CHECKPOINT, make_retention

HOUR_S = 3600.0
DEFAULT_NUM_PEERS = 4  # Default peer count for pretraining and for dividing up the experts.
NOTABLE_DELAY_S = 1.0  # Advice must save at least this time per round,
NOTABLE_SPEEDUP = 1.25  # and shorten the round by this factor.
# Fewer peers than this need dense deltas, or the shared weights fall far behind their own.
CROWD_SIZE = 8
# Full fine-tuning of a model with at least this hidden size triggers a warning if the learning rate
# exceeds `MAX_TUNING_LR`. Smaller models tolerate higher learning rates.
LARGE_HIDDEN_SIZE = 256
MAX_TUNING_LR = 2e-4
HOST_PROCESS_BYTES = 0.5e9
ASSUMED_HOST_CORES = 4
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
    return round(typical_bytes(codec, max_packet_bytes(fragment, codec)))


def round_costs(manifest: Manifest) -> RoundCosts:
    """Returns the costs of a round with the peers and links that the run was planned for."""
    size = manifest.model.size
    rounds = manifest.rounds
    rules = resolve(manifest)
    num_peers = expected_peers(manifest)
    return RoundCosts(
        num_dense=size.trainable_dense,
        num_in_experts=size.trainable_experts,
        dense_bytes=size.dense_delta_bytes,
        expert_bytes=size.expert_delta_bytes,
        share=manifest.experts_per_peer / manifest.model.num_experts,
        codecs=rules.codecs,
        forwards_single_deltas=manifest.is_pretraining and not manifest.is_sync,
        has_guests=manifest.outer.judges_guests,
        num_peers=num_peers,
        num_senders=num_peers if manifest.is_sync else rules.pacing.sample_size,
        min_interval_s=rules.pacing.min_interval_s,
        peer_bytes_per_s=bytes_per_s(rounds.up),
        host_bytes_per_s=bytes_per_s(rounds.host_uplink),
        num_host_threads=_expected_host_threads(manifest),
    )


def round_traffic(manifest: Manifest, num_experts: int) -> dict[str, float]:
    """Returns the most traffic in a round between the host and a peer with so many experts."""
    costs = round_costs(manifest).with_few_members()
    delta_bytes = replace(costs, share=num_experts / manifest.model.num_experts).delta_bytes
    return {
        "up_bytes_per_round": delta_bytes,
        "down_bytes_per_round": costs.update_bytes,
        "host_down_bytes_per_round": delta_bytes,  # from each peer
        "host_up_bytes_per_round": costs.update_bytes,  # to each peer
    }


def busiest_round_costs(manifest: Manifest) -> RoundCosts:
    """Returns the costs with the largest deltas and updates, whoever joins the run.

    A peer with enough memory takes over all movable experts if the other peers are away.
    """
    costs = replace(round_costs(manifest).with_few_members(), forwards_single_deltas=False)
    return costs if manifest.placement.has_fixed_shares else replace(costs, share=1.0)


def describe_traffic(up_bytes: float, down_bytes: float) -> str:
    """Formats a peer's upload and download."""
    return f"{format_bytes(up_bytes)} up and {format_bytes(down_bytes)} down"


def describe_round_traffic(manifest: Manifest) -> str:
    """Returns the most traffic that a peer has in a round, and when it uploads less."""
    most = busiest_round_costs(manifest)
    usual = round_costs(manifest)
    text = f"{describe_traffic(most.delta_bytes, most.update_bytes)} per round"
    conditions = []
    if usual.share < most.share:
        conditions.append(f"{manifest.experts_per_peer} of {manifest.model.num_experts} experts")
    if usual.codecs != most.codecs:
        conditions.append(describe_crowd(manifest))
    if not conditions:
        return text
    return f"{text}, or {format_bytes(usual.delta_bytes)} up with {' and '.join(conditions)}"


def describe_hourly_traffic(manifest: Manifest, round_s: float | None = None) -> str:
    """Returns the most traffic that a peer has in an hour, by default on the planned links."""
    most = busiest_round_costs(manifest)
    num_rounds = HOUR_S / (round_s or most.cycle_s / most.rounds_per_cycle)
    up_bytes = most.delta_bytes * num_rounds / most.rounds_per_cycle
    pace = "at the current pace" if round_s else "on the planned links"
    return f"at most {describe_traffic(up_bytes, most.update_bytes * num_rounds)} per hour {pace}"


def describe_crowd(manifest: Manifest) -> str:
    """Returns the fewest trainers with whom a run sends its sparser deltas."""
    trainers = "members" if manifest.outer.judges_guests else "peers"
    has_subsets = manifest.experts_per_peer < manifest.model.num_experts
    place = "on each expert" if has_subsets else "online"
    return f"{manifest.codec.min_trainers} {trainers} {place}"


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
    update_bytes = round_costs(manifest).update_bytes
    period = ROUNDS_PER_CHECKPOINT if manifest.is_sync else MAX_UPDATES_PER_CHECKPOINT
    return update_bytes + max(update_bytes, manifest.model.size.trainable_bytes / period)


def _written_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the bytes that a trainer writes to disk in a round of minimum duration."""
    num_bytes = _logged_bytes(manifest)
    if manifest.kind is RunKind.RECIPE:
        num_bytes += OPTIMIZER_BYTES_PER_S * round_costs(manifest).cycle_s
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
    costs = round_costs(manifest)
    interval_s = costs.cycle_s / costs.rounds_per_cycle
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
    num_in_host_memory += (_expected_host_threads(manifest) - 1) * _weights_per_thread(manifest)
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
        "shortest_round_s": round_costs(manifest).cycle_s,
        "host_cpu_s_per_round": round_costs(manifest).host_cpu_s,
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


# ---------------------------------------------------------------- time


def compute_s(manifest: Manifest, num_tokens: int) -> float:
    """Returns the seconds that the expected peers' GPUs compute for so many tokens."""
    token_flops = FLOPS_PER_TOKEN_AND_PARAMETER * manifest.model.size.active_parameters
    return min(num_tokens, MAX_COUNT) * token_flops / (expected_peers(manifest) * GPU_FLOPS_PER_S)


def newcomer_download_s(manifest: Manifest) -> float:
    """Returns the seconds that the host needs to send the weights and files to a new peer."""
    return initial_download_bytes(manifest) / bytes_per_s(manifest.rounds.host_uplink)


def count_host_threads(manifest: Manifest, num_cores: int, spare_bytes: float) -> int:
    """Returns the number of fragments that the host processes in parallel.

    It uses every core, as far as the model has fragments of full size, and the working memory of
    the further threads fits into half of `spare_bytes`.
    """
    size = manifest.model.size
    num_fragments = (size.trainable_dense + size.trainable_experts) // MAX_ELEMENTS
    num_fitting = 1 + spare_bytes / 2 / (FLOAT_BYTES * _weights_per_thread(manifest))
    return max(1, int(min(num_cores, num_fragments, num_fitting)))


def _expected_host_threads(manifest: Manifest) -> int:
    return count_host_threads(manifest, manifest.rounds.host_cores or ASSUMED_HOST_CORES, inf)


def _weights_per_thread(manifest: Manifest) -> float:
    """Returns the working memory of one of the host's threads, as a number of fp32 values."""
    size = manifest.model.size
    fragment_size = (size.trainable_dense + size.trainable_experts) / MAX_FRAGMENTS
    return HOST_THREAD_COPIES * max(MAX_ELEMENTS, fragment_size)


def uplink_warning(manifest: Manifest) -> str:
    """Returns a warning if the host's upload bandwidth noticeably slows down rounds, or ""."""
    costs = round_costs(manifest)
    needed_s = costs.host_upload_s
    possible_s = max(costs.peer_limit_s, costs.host_cpu_s)
    if manifest.is_pretraining:  # Fine-tuning does not know the length of its rows.
        num_tokens = costs.num_peers * manifest.rounds.inner_steps * manifest.step_tokens
        possible_s = max(possible_s, compute_s(manifest, num_tokens))
    notable_s = max(possible_s + NOTABLE_DELAY_S, possible_s * NOTABLE_SPEEDUP)
    # A few friends need no server for pretraining, and `show` names their bottleneck anyway.
    is_small = manifest.is_pretraining and costs.num_peers < CROWD_SIZE
    if manifest.is_sync or is_small or needed_s < notable_s:
        return ""
    needed_mbit = 8 * costs.host_cycle_bytes / possible_s / 1e6
    gain = ", and more rounds give a lower loss" if manifest.is_pretraining else ""
    return (
        f"the host's uplink of {manifest.rounds.host_uplink} (--host-upload) needs "
        f"{needed_s:,.1f} s to send a round's update to {costs.num_peers} peers. With "
        f"{needed_mbit:,.0f} Mbit/s, a round would take {possible_s:,.1f} s{gain}. Host the run on "
        "a faster link, or have some peers open a port, so that they can forward updates"
    )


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
