"""The memory, disk, traffic and time that a run takes, and how far apart its rounds have to be.

Arithmetic on the manifest only. `tests/bench/LOG.md` compares it with measurements.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from decentra.config import CodecSpec, Manifest, ModelSize, RunKind, bytes_per_s
from decentra.config.sections import MAX_COUNT
from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS
from decentra.deltas.compression.packet import max_packet_bytes
from decentra.deltas.fragments.layout import (
    LARGE_MODEL_ELEMENTS,
    MAX_ELEMENTS,
    MAX_FRAGMENTS,
    Fragment,
    Layout,
)
from decentra.deltas.outer.encoding import DENSE_CODEC, FINE_CODEC, codec_of_deltas
from decentra.deltas.outer.optimizers import BUILT_IN
from decentra.ids import BUFFERS, DENSE, ModuleId, expert_module, experts_of
from decentra.protocol.coordination.clock import DEFAULT_PEERS
from decentra.protocol.coordination.turns import turn_size
from decentra.runtime.units import DAY_S, format_bytes, format_gib
from decentra.storage.fragment_store import MAX_UPDATES_PER_CHECKPOINT, ROUNDS_PER_CHECKPOINT
from decentra.storage.optimizer_states import max_states
from decentra.storage.retention import COPIES_PER_CHECKPOINT, max_checkpoints

FLOAT_BYTES = 4
BYTES_PER_WEIGHT = {32: 4.0, 16: 2.0, 8: 1.01, 4: 0.5625}  # with their scales
SPARSE_SHARE = 0.85  # the size of a typical sparse packet, relative to the largest one
HOUR_S = 3600.0
ANY_EXPERT = expert_module(0)
USUAL_NUM_PEERS = 4  # assumed in pretraining, and as the number of shares, unless a run states it
MIN_ROUND_S = 0.1  # for its messages, however small the model is
NOTABLE_DELAY_S = 1.0  # a round that takes this much longer gets a warning
# The learning rates that suit narrower models are too high for wider ones.
LARGE_HIDDEN_SIZE = 256
MAX_TUNING_LR = 2e-4
SFT_TILE_TOKENS = 4096  # TRL computes logits in tiles of this size
SFT_TILE_VOCAB = 32768

# Sizes of processes without weights, measured on Linux.
PEER_PROCESS_BYTES = 0.9e9  # the trainer with transformers and TRL, and its sidecar
HOST_PROCESS_BYTES = 0.5e9
RANK_PROCESS_BYTES = 0.6e9  # a further trainer, which has no sidecar; not measured
DEVICE_CONTEXT_BYTES = 0.5e9  # an accelerator's runtime; not measured
# The host gets one thread for this number of weights, if it has the cores.
WEIGHTS_PER_HOST_THREAD = 8 * MAX_ELEMENTS
MAX_HOST_THREADS = 8
# These count fp32 copies of the values concerned.
HOST_THREAD_COPIES = 12.0  # an estimate for the fragment that one thread works on
TRAINER_COPIES = 4.0  # the weights, their gradient and two moments
SIDECAR_COPIES = 2.0  # the committed weights and the vectors that the trainer copies into
DISK_COPIES = 5.0  # two checkpoints, the updates since, and one being written; measured 4.7
OPTIMIZER_DISK_COPIES = 4.0  # two moments, in the saved file and in the one being written
# The host also has the initial weights, and those of the last rollback.
HOST_DISK_COPIES = DISK_COPIES + 2.0
LOGITS_COPIES = 3.0  # the logits, their softmax and its gradient
SCORES_COPIES = 2.5  # of one layer's attention scores, beside those that are kept; not measured
PREFETCHED_LAYERS = 2  # The device holds this many layers of offloaded experts.
# The larger projection has two thirds of a layer's expert weights, and is unpacked to 16 bits.
UNPACKED_BYTES_PER_WEIGHT = 2 * 2 / 3
UNPACKED_COPIES_OF_WHOLE_WEIGHTS = 3  # the frozen matrices, the own ones, and their gradients
QUANTIZING_COPIES = 4.0  # copies of one matrix, while bitsandbytes packs it on a CPU
LARGEST_MATRIX_SHARE = 1 / 3  # of a layer, whose MLP has three
USABLE_DEVICE_FRACTION = 0.9  # the rest is for the allocator's fragmentation
HEAP_FACTOR = 1.5  # the fragmentation of a CPU's heap by activations

FLOPS_PER_TOKEN_AND_PARAMETER = 6
GPU_FLOPS_PER_S = 2e13  # assumed of a gaming GPU, and not measured
GPU_MIN_STEP_S = 0.02  # likewise
# The host's round on one core of a 2 GHz server: tests/bench/LOG.md, "the host's CPU".
HOST_S_PER_WEIGHT = 45e-9
HOST_S_PER_SPARSE_BYTE = 160e-9  # for each delta
HOST_S_PER_DENSE_VALUE = 10e-9  # for each delta; an estimate
# Further threads do not shorten this part of it: "rows, arithmetic and the host's cores" there.
HOST_SERIAL_FRACTION = 0.25
# The recipe saves its optimizer at this mean rate at most, so that weeks of it spare an SSD.
OPTIMIZER_BYTES_PER_S = 250e3

Place = Literal["device", "host", "disk"]


@dataclass(frozen=True)
class Workload:
    """How a peer trains.

    Attributes:
        num_experts: Its share of the experts.
        step_tokens: The tokens in one forward pass: the batch size times the length.
        bits: The precision of frozen weights.
        place: Where frozen experts are. Without an accelerator, "device" is main memory.
        is_checkpointed: Activations are computed again in the backward pass.
        has_accelerator: It computes on a device with memory of its own, in 16 bits.
        num_shards: The ranks among which FSDP2 divides the weights, except experts below an
            adapter.
        is_replicated: DDP keeps a second copy of the gradients, in its buckets.
        num_local_ranks: The ranks that share this machine's main memory.
        scores_per_token: The attention scores that a head stores for each token: the length of a
            row, or 0 with flash attention.
    """

    num_experts: int
    step_tokens: int
    bits: int = 32
    place: Place = "device"
    is_checkpointed: bool = False
    has_accelerator: bool = False
    num_shards: int = 1
    is_replicated: bool = False
    num_local_ranks: int = 1
    scores_per_token: int = 0


@dataclass(frozen=True)
class Memory:
    """Bytes that a peer needs at least: without mapped files, and without `mappable_bytes`."""

    device_bytes: float
    host_bytes: float

    @property
    def total_bytes(self) -> float:
        return self.device_bytes + self.host_bytes


def default_batch(manifest: Manifest) -> tuple[int, int]:
    """Returns the rows of the run's batch, and the tokens of a row of full length."""
    return manifest.batch_size, manifest.max_length


def default_workload(manifest: Manifest, bits: int = 32) -> Workload:
    """Returns the workload of a peer on a CPU with default settings and rows of full length."""
    batch_size, length = default_batch(manifest)
    step_tokens = batch_size * length
    if not manifest.model.is_pretrained:
        return Workload(manifest.experts_per_peer, step_tokens, bits)
    possible_bits = manifest.model.size.possible_bits
    if possible_bits and bits not in possible_bits:
        bits = possible_bits[0]
    return Workload(manifest.experts_per_peer, step_tokens, bits, is_checkpointed=True)


# ---------------------------------------------------------------- memory


def activation_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the bytes that a step keeps for its backward pass."""
    size = manifest.model.size
    if workload.is_checkpointed:
        values_per_token = size.num_layers * size.hidden_size + 2 * size.layer_activations
    else:
        values_per_token = size.num_layers * size.layer_activations
    value_bytes = 2.0 if workload.has_accelerator else FLOAT_BYTES * HEAP_FACTOR
    num_logits = workload.step_tokens * size.vocab_size
    if not manifest.has_pretraining_loss:
        tile_tokens = min(workload.step_tokens, SFT_TILE_TOKENS)
        tile_vocab = min(size.vocab_size, SFT_TILE_VOCAB)
        num_logits = tile_tokens * tile_vocab
    layers_bytes = workload.step_tokens * value_bytes * values_per_token
    logits_bytes = FLOAT_BYTES * LOGITS_COPIES * num_logits
    num_scores = workload.step_tokens * size.num_heads * workload.scores_per_token
    num_kept_layers = 1 if workload.is_checkpointed else size.num_layers
    scores_bytes = FLOAT_BYTES * (num_kept_layers + SCORES_COPIES) * num_scores
    return layers_bytes + logits_bytes + scores_bytes


def peer_memory(manifest: Manifest, workload: Workload) -> Memory:
    """Returns the memory on one device, and the main memory of the sidecar and the local ranks."""
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    experts_in_sidecar = share if is_large(size) else 1.0
    num_in_sidecar = size.trainable_dense + experts_in_sidecar * size.trainable_experts
    sidecar_bytes = FLOAT_BYTES * SIDECAR_COPIES * num_in_sidecar

    num_ranks = workload.num_local_ranks
    rank = _rank_memory(manifest, workload)
    training_bytes = sidecar_bytes + num_ranks * rank.host_bytes
    # The sidecar gets its weights only after the ranks have built the model.
    building_bytes = num_ranks * _building_bytes(manifest, workload)
    process_bytes = PEER_PROCESS_BYTES + (num_ranks - 1) * RANK_PROCESS_BYTES
    return Memory(rank.device_bytes, process_bytes + max(training_bytes, building_bytes))


def _rank_memory(manifest: Manifest, workload: Workload) -> Memory:
    """Returns the memory of one rank's tensors while it trains."""
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    num_trained = size.trainable_dense + share * size.trainable_experts
    num_of_others = (1 - share) * size.trainable_experts

    trainer_bytes = FLOAT_BYTES * TRAINER_COPIES * num_trained
    if manifest.is_adapter:
        # A dense layer's B has an A of about its size. Other peers' B have no gradient.
        trainer_bytes += FLOAT_BYTES * (size.trainable_dense + num_of_others)
    trainer_bytes /= workload.num_shards
    if workload.is_replicated:  # DDP has buckets for all that may be trained
        trainer_bytes += FLOAT_BYTES * (num_trained + num_of_others)
    if manifest.is_adapter or not size.trainable_dense:
        dense_bytes = frozen_dense_bytes(size, workload)
        is_packed = workload.bits < 16 and not size.expert_parameters
        trainer_bytes += dense_bytes / (1 if is_packed else workload.num_shards)
    matrix_bytes = _unpacked_matrix_bytes(manifest, workload)
    step_bytes = activation_bytes(manifest, workload) + matrix_bytes
    trainer_bytes += max(step_bytes, QUANTIZING_COPIES * matrix_bytes)

    # A stack has room for all experts of its layer, as long as one of them is frozen.
    has_frozen = manifest.is_adapter or share < 1
    frozen_bytes = _stacks_bytes(size, workload) if has_frozen else 0.0
    if not manifest.is_adapter:
        frozen_bytes /= workload.num_shards
    if workload.place == "device":
        trainer_bytes += frozen_bytes
    elif workload.has_accelerator:
        trainer_bytes += PREFETCHED_LAYERS * frozen_bytes / size.num_layers
    if workload.has_accelerator:
        num_copies = 1 if manifest.is_adapter else UNPACKED_COPIES_OF_WHOLE_WEIGHTS
        layer_parameters = size.expert_parameters / size.num_layers
        trainer_bytes += num_copies * UNPACKED_BYTES_PER_WEIGHT * layer_parameters
    host_bytes = frozen_bytes if workload.place == "host" else 0.0
    if workload.has_accelerator:
        return Memory(trainer_bytes + DEVICE_CONTEXT_BYTES, host_bytes)
    return Memory(0.0, host_bytes + trainer_bytes)


def _unpacked_matrix_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the largest matrix of a 4-bit dense model in fp32, in which a CPU works on it."""
    size = manifest.model.size
    is_packed = manifest.is_adapter and workload.bits < 16 and not size.expert_parameters
    if workload.has_accelerator or not is_packed:
        return 0.0
    return FLOAT_BYTES * LARGEST_MATRIX_SHARE * size.quantizable_parameters / size.num_layers


def _stacks_bytes(size: ModelSize, workload: Workload) -> float:
    return size.expert_parameters * BYTES_PER_WEIGHT[workload.bits]


def offloaded_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the most bytes of frozen experts that one micro-batch brings to the device.

    Each layer comes once for the forward pass, and once for recomputation and the backward pass.
    """
    if workload.place == "device":
        return 0.0
    return 2 * _stacks_bytes(manifest.model.size, workload)


def _building_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the main memory in which a rank builds the whole model; 0 if it does not."""
    size = manifest.model.size
    if workload.num_shards == 1:
        return 0.0
    if not manifest.is_adapter:
        return FLOAT_BYTES * (size.dense_parameters + size.expert_parameters)
    expert_bytes = _stacks_bytes(size, workload)
    return frozen_dense_bytes(size, workload) + (0.0 if workload.place == "disk" else expert_bytes)


def frozen_dense_bytes(size: ModelSize, workload: Workload) -> float:
    """Returns the memory of frozen dense weights. The few of a mixture are never quantised."""
    compute_bytes = 2 if workload.has_accelerator else FLOAT_BYTES
    if size.expert_parameters:
        return compute_bytes * size.dense_parameters
    if workload.bits >= 16:
        return BYTES_PER_WEIGHT[workload.bits] * size.dense_parameters
    num_plain = size.dense_parameters - size.quantizable_parameters
    return compute_bytes * num_plain + BYTES_PER_WEIGHT[workload.bits] * size.quantizable_parameters


def is_large(size: ModelSize) -> bool:
    """Mirrors `Layout.is_large`: a process may then map the experts of others from disk."""
    return size.trainable_dense + size.trainable_experts > LARGE_MODEL_ELEMENTS


def mappable_bytes(manifest: Manifest, num_experts: int) -> float:
    """Returns the exact weights of others' experts that are in memory only where they fit.

    Args:
        manifest: The run.
        num_experts: Those that the peer trains itself; 0 for the host.
    """
    size = manifest.model.size
    if not is_large(size):
        return 0.0
    share = min(1.0, num_experts / manifest.model.num_experts)
    return FLOAT_BYTES * (1 - share) * size.trainable_experts


def describe_memory(manifest: Manifest, workload: Workload, free: Memory | None = None) -> str:
    """Returns a sentence that says how much memory a peer needs, and under which conditions."""
    conditions = [f"{workload.step_tokens} tokens a step"]
    if workload.is_checkpointed:
        conditions.append("activation checkpointing")
    is_mixture = manifest.model.size.expert_parameters > 0
    if is_mixture:
        conditions.insert(0, f"{workload.num_experts} of {manifest.model.num_experts} experts")
    if is_mixture or manifest.is_adapter:
        place = {"device": "", "host": " in host memory", "disk": " on disk"}[workload.place]
        conditions.append(f"frozen weights in {workload.bits} bits{place}")
    if workload.num_local_ranks > 1:
        conditions.append(f"{workload.num_local_ranks} ranks on this machine")
    need = peer_memory(manifest, workload)
    amount = f"{format_gib(need.host_bytes)} of memory"
    if workload.has_accelerator:
        devices = "each GPU" if workload.num_local_ranks > 1 else "the GPU"
        amount = f"{format_gib(need.device_bytes)} on {devices} and {amount}"
    if others_bytes := mappable_bytes(manifest, workload.num_experts):
        with_others = format_gib(need.host_bytes + others_bytes)
        amount += f", or {with_others} to keep other peers' experts off the disk"
    sentence = f"with {', '.join(conditions)}, a peer needs {amount}"
    if free is None:
        return sentence
    available = format_gib(free.host_bytes)
    if workload.has_accelerator:
        available = f"{format_gib(free.device_bytes)} and {available}"
    return f"{sentence}; {available} are free"


# ---------------------------------------------------------------- traffic and disk


def with_log_sizes(manifest: Manifest, layout: Layout) -> Manifest:
    """Returns the manifest with the sizes that follow from its layout and codec."""
    experts = [fragment for fragment in layout.fragments if experts_of(fragment.module)]
    dense = [fragment for fragment in layout.fragments if not experts_of(fragment.module)]
    changing = [fragment for fragment in dense if fragment.module != BUFFERS]
    sizes = {
        "trainable_dense": sum(fragment.num_elements for fragment in dense),
        "trainable_experts": sum(fragment.num_elements for fragment in experts),
        "dense_delta_bytes": sum(_delta_bytes(manifest, fragment) for fragment in changing),
        "expert_delta_bytes": sum(_delta_bytes(manifest, fragment) for fragment in experts),
    }
    size = manifest.model.size.model_copy(update=sizes)
    model = manifest.model.model_copy(update={"size": size})
    return manifest.model_copy(update={"model": model})


def _delta_bytes(manifest: Manifest, fragment: Fragment) -> int:
    codec = codec_of_deltas(fragment, manifest)
    max_bytes = max_packet_bytes(fragment, codec)
    return round(max_bytes * SPARSE_SHARE) if codec in SPARSE_CODECS else max_bytes


def _update_over_delta(manifest: Manifest, module: ModuleId) -> float:
    """Returns how many times larger an update is than a delta of the same tensors."""
    spans = ((0, 1 << 20),)
    delta_codec = manifest.codec_of(module)
    update_codec = manifest.codec.updates or delta_codec
    return CODECS[update_codec].max_size(spans) / CODECS[delta_codec].max_size(spans)


def up_bytes_per_round(manifest: Manifest) -> float:
    """Estimates the maximum number of bytes that a peer sends in a round, if it is a reducer.

    Where all peers train a fragment, each sends its delta, and as a reducer one update's worth.
    The only owner of an expert is its reducer: it sends no delta, but the update to all others.
    """
    size = manifest.model.size
    share = manifest.experts_per_peer / manifest.model.num_experts
    update_factor = _update_over_delta(manifest, ANY_EXPERT)
    expert_factor = 1 + update_factor
    num_peers = manifest.placement.num_shares
    if num_peers is not None:
        num_owners = max(1.0, num_peers * share)
        # An update goes to the other peers and to the host.
        expert_factor = (1 - 1 / num_owners) + update_factor * num_peers / num_owners
    dense_bytes = (1 + _update_over_delta(manifest, DENSE)) * size.dense_delta_bytes
    return dense_bytes + expert_factor * share * size.expert_delta_bytes


def _round_traffic(manifest: Manifest, num_experts: int) -> dict[str, float]:
    """Returns the bytes that a peer with this share and the host transfer, if the host reduces."""
    size = manifest.model.size
    update_bytes = _update_over_delta(manifest, DENSE) * size.dense_delta_bytes
    update_bytes += _update_over_delta(manifest, ANY_EXPERT) * size.expert_delta_bytes
    share = num_experts / manifest.model.num_experts
    delta_bytes = size.dense_delta_bytes + share * size.expert_delta_bytes
    return {
        "up_bytes_per_round": delta_bytes,
        "down_bytes_per_round": update_bytes,
        "host_down_bytes_per_round": delta_bytes,  # from each peer
        "host_up_bytes_per_round": update_bytes,  # to each peer
    }


def _total_traffic(manifest: Manifest, num_experts: int) -> dict[str, float]:
    """Returns the bytes of a peer in all rounds of slices. The last one has a finer codec."""
    size = manifest.model.size
    usual = _round_traffic(manifest, num_experts)
    num_own = (
        size.trainable_dense + size.trainable_experts * num_experts // manifest.model.num_experts
    )
    num_all = size.trainable_dense + size.trainable_experts

    def total(round_bytes: float, num_elements: int) -> float:
        last_bytes = max(round_bytes, CODECS[FINE_CODEC].max_size(((0, num_elements),)))
        return (manifest.stop.num_slices - 1) * round_bytes + last_bytes

    return {
        "total_up_bytes": total(usual["up_bytes_per_round"], num_own),
        "total_down_bytes": total(usual["down_bytes_per_round"], num_all),
    }


def _optimizer_disk_bytes(manifest: Manifest, workload: Workload) -> int:
    """Only the recipe saves its optimizer's state."""
    if manifest.kind is RunKind.CUSTOM:
        return 0
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    num_trained = size.trainable_dense + share * size.trainable_experts
    return round(FLOAT_BYTES * OPTIMIZER_DISK_COPIES * num_trained)


def _logged_bytes(manifest: Manifest) -> float:
    """Returns what every peer stores in a round: the update, and its part of a checkpoint."""
    update_bytes = _round_traffic(manifest, 0)["down_bytes_per_round"]
    period = ROUNDS_PER_CHECKPOINT if manifest.is_sync else MAX_UPDATES_PER_CHECKPOINT
    return update_bytes + max(update_bytes, manifest.model.size.trainable_bytes / period)


def _written_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns what a trainer writes to disk in a round of the shortest length."""
    num_bytes = _logged_bytes(manifest)
    if manifest.kind is RunKind.RECIPE:
        num_bytes += OPTIMIZER_BYTES_PER_S * shortest_round_s(manifest)
    if workload.place == "disk" and not manifest.is_adapter:
        num_bytes += _stacks_bytes(manifest.model.size, workload)
    return num_bytes


def _host_written_bytes(manifest: Manifest) -> float:
    """The host also writes residuals, the outer optimizer's state, and the slices of a sync run."""
    weights_bytes = manifest.model.size.trainable_bytes
    num_bytes = _logged_bytes(manifest) + _num_state_vectors(manifest) * weights_bytes
    if not manifest.codec.error_decay:
        num_bytes += CODECS[FINE_CODEC].max_size(((0, weights_bytes // FLOAT_BYTES),))
    if manifest.is_sync:
        traffic = _round_traffic(manifest, manifest.experts_per_peer)
        num_bytes += expected_peers(manifest) * traffic["up_bytes_per_round"]
    return num_bytes


def _num_state_vectors(manifest: Manifest) -> int:
    optimizer = BUILT_IN.get(manifest.outer.optimizer)  # a peer may lack any other
    return 0 if optimizer is None else optimizer.num_state_vectors


def describe_writes(manifest: Manifest, round_bytes: float) -> str:
    """Returns what the bytes of each round come to in a day, or in a run that may be shorter."""
    interval_s = shortest_round_s(manifest)
    num_rounds = min(manifest.stop.rounds or 0, MAX_COUNT)
    if num_rounds and num_rounds * interval_s < DAY_S:
        return f"about {format_bytes(num_rounds * round_bytes)} in the whole run"
    return f"about {format_bytes(round_bytes * DAY_S / interval_s)} a day"


def newcomer_bytes(manifest: Manifest) -> int:
    """Returns the most that a new peer downloads from the run before it trains."""
    return manifest.model.size.trainable_bytes + manifest.file_bytes


def forecast_resources(manifest: Manifest, workload: Workload | None = None) -> dict[str, float]:
    """Returns the memory, disk, traffic and times of a peer and of the host.

    Disk does not include a base model in the Hub's cache. `up_mb_per_hour` is there only where
    rounds have a minimum interval, and the totals only in a sync run. The first download is that
    before round 1, and the late one the most after it. Memory includes the mappable bytes; a
    machine that lacks room for them writes them in each round instead.
    """
    workload = workload or default_workload(manifest)
    size = manifest.model.size
    num_trainable = size.trainable_dense + size.trainable_experts
    num_mapped = size.trainable_experts if is_large(size) else 0
    num_in_host_memory = SIDECAR_COPIES * (num_trainable - num_mapped) + num_mapped
    fragment_size = max(MAX_ELEMENTS, num_trainable / MAX_FRAGMENTS)
    num_in_host_memory += (max_host_threads(manifest) - 1) * HOST_THREAD_COPIES * fragment_size
    host_copies = HOST_DISK_COPIES + COPIES_PER_CHECKPOINT * max_checkpoints(manifest)
    host_copies += max_states(manifest) * _num_state_vectors(manifest)
    num_on_host_disk = host_copies * num_trainable + num_mapped
    optimizer_bytes = _optimizer_disk_bytes(manifest, workload)
    files_bytes = manifest.file_bytes + optimizer_bytes
    if workload.place == "disk":
        files_bytes += round(_stacks_bytes(size, workload))
    initial_bytes = 0 if manifest.model.has_new_adapter else size.trainable_bytes
    others_bytes = mappable_bytes(manifest, workload.num_experts)
    figures = {
        "memory_bytes": peer_memory(manifest, workload).total_bytes + others_bytes,
        "mappable_bytes": others_bytes,
        "written_bytes_per_round": _written_bytes(manifest, workload),
        "disk_bytes": FLOAT_BYTES * (DISK_COPIES * num_trainable + num_mapped) + files_bytes,
        "optimizer_disk_bytes": optimizer_bytes,
        "first_download_bytes": initial_bytes + manifest.file_bytes,
        "late_download_bytes": newcomer_bytes(manifest),
        "late_download_s": newcomer_download_s(manifest),
        "shortest_round_s": shortest_round_s(manifest),
        "host_cpu_s_per_round": host_cpu_s(manifest),
        "host_mappable_bytes": mappable_bytes(manifest, 0),
        "host_written_bytes_per_round": _host_written_bytes(manifest),
        "host_memory_bytes": HOST_PROCESS_BYTES + FLOAT_BYTES * num_in_host_memory,
        "host_disk_bytes": FLOAT_BYTES * num_on_host_disk + manifest.file_bytes,
        **_round_traffic(manifest, workload.num_experts),
    }
    if manifest.is_sync:
        figures |= _total_traffic(manifest, workload.num_experts)
        figures["history_bytes"] = min(figures["total_down_bytes"], manifest.rounds.history_bytes)
        last_slice_bytes = CODECS[FINE_CODEC].max_size(((0, num_trainable),))
        slice_bytes = max(last_slice_bytes, figures["up_bytes_per_round"])
        slices_bytes = expected_peers(manifest) * slice_bytes
        figures["host_disk_bytes"] += figures["history_bytes"] + slices_bytes
    elif manifest.rounds.min_interval_s:
        up_bytes = figures["up_bytes_per_round"]
        figures["up_mb_per_hour"] = up_bytes / manifest.rounds.min_interval_s * HOUR_S / 1e6
    return figures


def expected_peers(manifest: Manifest) -> int:
    """Returns the number of trainers that the run was made for, or a usual one."""
    if manifest.placement.num_shares is not None:
        return manifest.placement.num_shares
    is_finetuning = manifest.model.is_pretrained and not manifest.is_pretraining
    usual = DEFAULT_PEERS if is_finetuning else USUAL_NUM_PEERS
    return manifest.stop.peers or usual


def num_turns(manifest: Manifest) -> float:
    """Returns the rounds of an async run in which each expected trainer sends one delta."""
    num_fragments = len(manifest.initial_checkpoint) or 1
    return max(1.0, expected_peers(manifest) / turn_size(num_fragments))


def host_bytes_per_interval(manifest: Manifest) -> float:
    """Returns what the host of an async run sends while each expected trainer brings one delta.

    A crowd takes turns, and every turn has an update that goes to all trainers.
    """
    update_bytes = _round_traffic(manifest, manifest.experts_per_peer)["host_up_bytes_per_round"]
    return num_turns(manifest) * expected_peers(manifest) * update_bytes


# ---------------------------------------------------------------- time


def newcomer_download_s(manifest: Manifest) -> float:
    """Returns the seconds in which the host's uplink carries `newcomer_bytes`."""
    return newcomer_bytes(manifest) / bytes_per_s(manifest.rounds.host_uplink)


def max_host_threads(manifest: Manifest) -> int:
    """Returns on how many fragments a host works at once, at most. Its forecast counts all."""
    size = manifest.model.size
    num_threads = (size.trainable_dense + size.trainable_experts) // WEIGHTS_PER_HOST_THREAD
    return max(1, min(num_threads, MAX_HOST_THREADS))


def host_cpu_s(manifest: Manifest) -> float:
    """Returns the seconds in which the host's threads compute a round, by Amdahl's law."""
    num_threads = min(max_host_threads(manifest), manifest.rounds.host_cores or MAX_HOST_THREADS)
    parallel_fraction = (1 - HOST_SERIAL_FRACTION) / num_threads
    return host_core_s(manifest) * (HOST_SERIAL_FRACTION + parallel_fraction)


def host_core_s(manifest: Manifest) -> float:
    """Returns the seconds in which one core merges, checks and applies a round of all peers."""
    size = manifest.model.size

    def delta_s(module: ModuleId, num_values: int, num_bytes: int) -> float:
        if manifest.codec_of(module) in SPARSE_CODECS:
            return HOST_S_PER_SPARSE_BYTE * num_bytes
        return HOST_S_PER_DENSE_VALUE * num_values

    share = manifest.experts_per_peer / manifest.model.num_experts
    sender_s = delta_s(DENSE, size.trainable_dense, size.dense_delta_bytes)
    sender_s += share * delta_s(ANY_EXPERT, size.trainable_experts, size.expert_delta_bytes)
    update_s = HOST_S_PER_WEIGHT * (size.trainable_dense + size.trainable_experts)
    return update_s + expected_peers(manifest) * sender_s


def host_round_s(manifest: Manifest) -> float:
    """Returns the seconds in which the host's uplink carries `host_bytes_per_interval`."""
    return host_bytes_per_interval(manifest) / bytes_per_s(manifest.rounds.host_uplink)


def shortest_round_s(manifest: Manifest) -> float:
    """Returns the time that the rules and the host need for a round, without open ports."""
    min_interval_s = manifest.rounds.min_interval_s or MIN_ROUND_S
    return max(min_interval_s, host_round_s(manifest), host_cpu_s(manifest))


def round_s(manifest: Manifest) -> float:
    """Returns the seconds of training in a round if no peer has an open port.

    It is 0 if the steps decide when a round ends, as in a sync run.
    """
    return shortest_round_s(manifest) if manifest.rounds.min_interval_s else 0.0


def uplink_warning(manifest: Manifest) -> str:
    """Returns a warning if the host's uplink makes the rounds notably longer, else ""."""
    rounds = manifest.rounds
    needed_s = host_round_s(manifest)
    possible_s = max(rounds.min_interval_s or 0.0, round(host_cpu_s(manifest), 1))
    if not rounds.min_interval_s or needed_s < possible_s + NOTABLE_DELAY_S:
        return ""
    needed_mbit = 8 * bytes_per_s(rounds.host_uplink) * needed_s / possible_s / 1e6
    return (
        f"to send each update to {expected_peers(manifest)} peers, the host's uplink needs "
        f"{needed_mbit:,.0f} Mbit/s. With {rounds.host_uplink} (--host-upload), a peer's round "
        f"takes {needed_s:.1f} s instead of {possible_s:g} s. Host the run on a faster link, or "
        "have some peers open a port, so that they pass updates on"
    )


def _with_rounds(manifest: Manifest, **changes: float) -> Manifest:
    rounds = manifest.rounds.model_copy(update=changes)
    return manifest.model_copy(update={"rounds": rounds})


def with_round_defaults(manifest: Manifest, layout: Layout) -> Manifest:
    """Returns the manifest with its sizes, and with default times for home links.

    The rounds of an async run are so far apart that packets take half of a peer's uplink.
    """
    manifest = with_log_sizes(manifest, layout)
    rounds = manifest.rounds
    if rounds.min_interval_s is not None:
        return manifest
    up_bytes_per_s = bytes_per_s(rounds.up)
    min_interval_s = round(up_bytes_per_round(manifest) / (up_bytes_per_s / 2), 1)
    # Without `codec.error_decay`, the last deltas leave nothing out, so they are larger.
    with_dense_codec = manifest.model_copy(update={"codec": CodecSpec(name=DENSE_CODEC)})
    last_round_bytes = up_bytes_per_round(with_log_sizes(with_dense_codec, layout))
    longest_round_s = max(min_interval_s, round(last_round_bytes / up_bytes_per_s, 1))
    return _with_rounds(
        manifest,
        min_interval_s=0.0 if manifest.is_sync else min_interval_s,
        straggler_timeout_s=max(rounds.straggler_timeout_s, longest_round_s),
    )


def lr_warning(manifest: Manifest) -> str:
    """Returns a warning if the learning rate would undo what a large model knows, else ""."""
    is_continued = manifest.model.is_pretrained and not manifest.is_adapter
    is_large = manifest.model.size.hidden_size >= LARGE_HIDDEN_SIZE
    lr = manifest.inner_lr or 0.0
    if not (is_continued and is_large and lr > MAX_TUNING_LR):
        return ""
    return (
        f"learning_rate is {lr:g}, and this run trains the weights of a pretrained model: "
        f"above {MAX_TUNING_LR:g} such models forget what they knew; 2e-5 is a good start"
    )
