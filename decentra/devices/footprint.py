"""Estimates a peer's memory footprint from the run's manifest, without loading the model.

A peer consists of a training process and a networking process, called the sidecar. The sidecar
holds its own copy of the global model. In a mixture of experts (MoE), a peer may train only a
subset of the experts and keep the other experts frozen.
"""

from dataclasses import dataclass, replace
from typing import Literal

from decentra.config import Manifest, ModelSize
from decentra.deltas.fragments.layout import LARGE_MODEL_ELEMENTS
from decentra.models.muon import CPU_BATCH_ELEMENTS, DEVICE_BATCH_ELEMENTS
from decentra.models.output_head import CPU_CHUNK_LOGITS, DEVICE_CHUNK_LOGITS
from decentra.runtime.units import format_gib

FLOAT_BYTES = 4
BYTES_PER_WEIGHT = {32: 4.0, 16: 2.0, 8: 1.01, 4: 0.5625}  # Includes quantization scales.
SFT_TILE_TOKENS = 4096  # TRL computes logits in tiles of this size.
SFT_TILE_VOCAB = 32768

# Baseline memory per process, excluding weights, as measured on Linux.
PEER_PROCESS_BYTES = 0.9e9  # The trainer (with transformers and TRL) plus its sidecar.
RANK_PROCESS_BYTES = 0.6e9  # Each additional rank, which has no sidecar (estimated).
DEVICE_CONTEXT_BYTES = 0.5e9  # The accelerator's runtime context (estimated).
# The following constants are numbers of fp32 copies of the respective tensors.
TRAINER_COPIES = 2.0  # Weights and gradients.
MUON_COPIES = 4.0  # Temporary copies of one batch of matrices, while Muon orthogonalises it.
SIDECAR_COPIES = 2.0  # The global weights, and buffers that receive the trainer's local weights.
LOGITS_COPIES = 3.0  # Logits, softmax output and softmax gradient.
SCORES_COPIES = 2.5  # Temporary copies of one layer's attention scores (estimated).
EAGER_SCORES_COPIES = 2.0  # Without SDPA, a layer also keeps capped scores or a 16-bit softmax.
PREFETCHED_LAYERS = 2  # The device holds this many layers of offloaded experts.
# Temporary bytes per expert weight in a layer. One projection is dequantized to 16 bits at a time,
# and the larger one (gate and up) has two thirds of the weights.
UNPACKED_BYTES_PER_WEIGHT = 2 * 2 / 3
UNPACKED_FULL_COPIES = 3  # Frozen matrices, trainable matrices and their gradients.
QUANTIZING_COPIES = 4.0  # Copies of one matrix while bitsandbytes quantizes it on a CPU.
LARGEST_MATRIX_FRACTION = 1 / 3  # Fraction of a layer's weights, given three matrices per MLP.
# Bytes per activation that autograd keeps under 16-bit autocast, where norms and routers also save
# fp32 tensors. Measured with `saved_tensors_hooks`: 2.2 for LoRA, 2.6 for Llama, 3.4 for Qwen3-MoE.
AUTOCAST_ACTIVATION_BYTES = 3.5
COMPILED_ACTIVATION_BYTES = 2.2  # Measured likewise: 1.5 for Llama, 1.9 for Qwen3-MoE.
KEPT_LOGIT_BYTES = 4.0  # The compiled loss has the logits and their gradient in 16 bits.
HEAP_FACTOR = 1.5  # Overhead from CPU heap fragmentation caused by activations.

Precision = Literal["fp32", "bf16", "fp16"]
Place = Literal["device", "host", "disk"]


@dataclass(frozen=True)
class Workload:
    """The training settings that determine a peer's memory usage.

    Attributes:
        num_experts: Number of experts that the peer trains.
        step_tokens: Number of tokens per forward pass (micro-batch size times sequence length).
        bits: Bit width of frozen weights.
        place: Where frozen experts are stored: on the device, in CPU memory ("host") or on disk.
            Without an accelerator, "device" means CPU memory.
        is_checkpointed: Whether activation checkpointing is enabled.
        has_accelerator: Whether the peer computes on a device with dedicated memory.
        precision: The compute dtype. Default: 16 bits on an accelerator, and fp32 on a CPU.
        num_shards: Number of ranks across which FSDP2 shards the weights. The frozen base experts
            of an adapter are not sharded.
        is_replicated: Whether DDP is used, which stores a second copy of the gradients in buckets.
        num_local_ranks: Number of ranks that share this machine's CPU memory.
        scores_per_token: Number of attention scores stored per head and token. This is the
            sequence length, or 0 with flash attention.
        has_eager_attention: Whether the model computes attention without SDPA.
        is_compiled: Whether the blocks and the pretraining loss are compiled.
    """

    num_experts: int
    step_tokens: int
    bits: int = 32
    place: Place = "device"
    is_checkpointed: bool = False
    has_accelerator: bool = False
    precision: Precision | None = None
    num_shards: int = 1
    is_replicated: bool = False
    num_local_ranks: int = 1
    scores_per_token: int = 0
    has_eager_attention: bool = False
    is_compiled: bool = False

    @property
    def is_half(self) -> bool:
        """Whether matmuls are computed in 16 bits."""
        return self.has_accelerator if self.precision is None else self.precision != "fp32"

    @property
    def keeps_logits(self) -> bool:
        """Whether the pretraining loss stores a micro-batch's logits instead of chunking them."""
        is_half_gpu = self.has_accelerator and self.is_half
        return self.is_compiled and is_half_gpu and not self.is_checkpointed


@dataclass(frozen=True)
class Memory:
    """A peer's minimum device and CPU memory, excluding weights that can be memory-mapped."""

    device_bytes: float
    host_bytes: float

    @property
    def total_bytes(self) -> float:
        return self.device_bytes + self.host_bytes


def default_batch(manifest: Manifest) -> tuple[int, int]:
    """Returns the run's batch size and maximum sequence length."""
    return manifest.batch_size, manifest.max_length


def default_workload(manifest: Manifest, bits: int = 32) -> Workload:
    """Returns the workload of a CPU peer with default settings and full-length sequences."""
    batch_size, length = default_batch(manifest)
    workload = Workload(manifest.experts_per_peer, batch_size * length, bits)
    if manifest.model.size.has_eager_attention:
        workload = replace(workload, scores_per_token=length, has_eager_attention=True)
    if not manifest.model.is_pretrained:
        return workload
    possible_bits = manifest.model.size.possible_bits
    if possible_bits and bits not in possible_bits:
        bits = possible_bits[0]
    return replace(workload, bits=bits, is_checkpointed=True)


def activation_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the bytes of activations that a step stores for the backward pass."""
    size = manifest.model.size
    if workload.is_checkpointed:
        values_per_token = size.num_layers * size.hidden_size + 2 * size.layer_activations
    else:
        values_per_token = size.num_layers * size.layer_activations
    value_bytes = FLOAT_BYTES * (1 if workload.has_accelerator else HEAP_FACTOR)
    if workload.has_accelerator and workload.is_half:
        kept_bytes = (
            COMPILED_ACTIVATION_BYTES if workload.is_compiled else AUTOCAST_ACTIVATION_BYTES
        )
        value_bytes = 2.0 if workload.is_checkpointed else kept_bytes
    layers_bytes = workload.step_tokens * value_bytes * values_per_token
    num_scores = workload.step_tokens * size.num_heads * workload.scores_per_token
    num_kept_layers = 1 if workload.is_checkpointed else size.num_layers
    kept_copies = num_kept_layers * (EAGER_SCORES_COPIES if workload.has_eager_attention else 1)
    scores_bytes = FLOAT_BYTES * (kept_copies + SCORES_COPIES) * num_scores
    return layers_bytes + _logits_bytes(manifest, workload) + scores_bytes


def _logits_bytes(manifest: Manifest, workload: Workload) -> float:
    vocab_size = manifest.model.size.vocab_size
    num_logits = workload.step_tokens * vocab_size
    if not manifest.has_pretraining_loss:
        num_logits = min(workload.step_tokens, SFT_TILE_TOKENS) * min(vocab_size, SFT_TILE_VOCAB)
        return FLOAT_BYTES * LOGITS_COPIES * num_logits
    max_logits = DEVICE_CHUNK_LOGITS if workload.has_accelerator else CPU_CHUNK_LOGITS
    chunk_bytes = FLOAT_BYTES * LOGITS_COPIES * min(num_logits, max_logits)  # also in evaluation
    if not workload.keeps_logits:
        return chunk_bytes
    num_exits = 2 if manifest.model.early_exits else 1
    return max(chunk_bytes, KEPT_LOGIT_BYTES * num_exits * num_logits)


def _working_copy_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the size of the copies of trained weights that a step multiplies with.

    Experts are stacked in the compute dtype, and autocast converts the other weights.
    """
    size = manifest.model.size
    share = 1 if manifest.is_adapter else workload.num_experts / manifest.model.num_experts
    num_experts_weights = share * size.trainable_experts
    if workload.is_checkpointed:
        num_experts_weights /= size.num_layers
    if not workload.is_half:
        return FLOAT_BYTES * num_experts_weights
    return 2.0 * (num_experts_weights + size.trainable_dense)


def peer_memory(manifest: Manifest, workload: Workload) -> Memory:
    """Returns the memory per device and the total CPU memory of the sidecar and local ranks."""
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    experts_in_sidecar = share if is_large(size) else 1.0
    num_in_sidecar = size.trainable_dense + experts_in_sidecar * size.trainable_experts
    sidecar_bytes = FLOAT_BYTES * SIDECAR_COPIES * num_in_sidecar

    num_ranks = workload.num_local_ranks
    rank = _rank_memory(manifest, workload)
    training_bytes = sidecar_bytes + num_ranks * rank.host_bytes
    # The sidecar allocates its weights after the ranks build the model, so the peaks do not add up.
    building_bytes = num_ranks * _building_bytes(manifest, workload)
    process_bytes = PEER_PROCESS_BYTES + (num_ranks - 1) * RANK_PROCESS_BYTES
    return Memory(rank.device_bytes, process_bytes + max(training_bytes, building_bytes))


def _rank_memory(manifest: Manifest, workload: Workload) -> Memory:
    """Returns the memory used by one rank's tensors during training."""
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    num_trained = size.trainable_dense + share * size.trainable_experts
    num_frozen = (1 - share) * size.trainable_experts

    trainer_bytes = FLOAT_BYTES * TRAINER_COPIES * num_trained
    trainer_bytes += optimizer_state_bytes(manifest, workload)
    if manifest.is_adapter:
        # Add the LoRA matrices that need no gradients or optimizer state: the A matrices of dense
        # layers (about as large as their B matrices), and the B matrices of other peers' experts.
        trainer_bytes += FLOAT_BYTES * (size.trainable_dense + num_frozen)
    trainer_bytes /= workload.num_shards
    if workload.is_replicated:  # DDP allocates buckets for all potentially trainable parameters.
        trainer_bytes += FLOAT_BYTES * (num_trained + num_frozen)
    if manifest.is_adapter or not size.trainable_dense:
        dense_bytes = frozen_dense_bytes(size, workload)
        is_packed = workload.bits < 16 and not size.expert_parameters
        trainer_bytes += dense_bytes / (1 if is_packed else workload.num_shards)
    matrix_bytes = _unpacked_matrix_bytes(manifest, workload)
    step_bytes = activation_bytes(manifest, workload) + matrix_bytes
    step_bytes += _working_copy_bytes(manifest, workload)
    muon_bytes = _muon_step_bytes(manifest, workload)  # The activations have been freed by then.
    trainer_bytes += max(step_bytes, QUANTIZING_COPIES * matrix_bytes, muon_bytes)

    # If any expert is frozen, the stacked frozen weights are allocated for all experts in a layer.
    has_frozen = manifest.is_adapter or share < 1
    frozen_bytes = stacks_bytes(size, workload) if has_frozen else 0.0
    if not manifest.is_adapter:
        frozen_bytes /= workload.num_shards
    if workload.place == "device":
        trainer_bytes += frozen_bytes
    elif workload.has_accelerator:
        trainer_bytes += PREFETCHED_LAYERS * frozen_bytes / size.num_layers
    if workload.has_accelerator:
        num_copies = 1 if manifest.is_adapter else UNPACKED_FULL_COPIES
        layer_parameters = size.expert_parameters / size.num_layers
        unpacked_bytes = UNPACKED_BYTES_PER_WEIGHT * (1 if workload.is_half else 2)
        trainer_bytes += num_copies * unpacked_bytes * layer_parameters
    host_bytes = frozen_bytes if workload.place == "host" else 0.0
    if workload.has_accelerator:
        return Memory(trainer_bytes + DEVICE_CONTEXT_BYTES, host_bytes)
    return Memory(0.0, host_bytes + trainer_bytes)


def optimizer_state_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the size of the inner optimizer's state. AdamW has two moments, and Muon has one."""
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    num_trained = size.trainable_dense + share * size.trainable_experts
    return FLOAT_BYTES * (2 * num_trained - _count_muon_weights(manifest, workload))


def _count_muon_weights(manifest: Manifest, workload: Workload) -> float:
    """Returns the number of weights that Muon trains: those of experts and other linear layers."""
    if manifest.inner.optimizer == "adamw":
        return 0.0
    size = manifest.model.size
    share = workload.num_experts / manifest.model.num_experts
    return min(size.trainable_dense, size.quantizable_parameters) + share * size.trainable_experts


def _muon_step_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the temporary memory of Muon's step. A batch holds at least one whole matrix."""
    size = manifest.model.size
    batch_elements = DEVICE_BATCH_ELEMENTS if workload.has_accelerator else CPU_BATCH_ELEMENTS
    matrix_elements = LARGEST_MATRIX_FRACTION * size.quantizable_parameters / size.num_layers
    num_elements = min(
        max(batch_elements, matrix_elements), _count_muon_weights(manifest, workload)
    )
    return FLOAT_BYTES * MUON_COPIES * num_elements


def _unpacked_matrix_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the fp32 size of a 4-bit dense model's largest matrix when dequantized on a CPU."""
    size = manifest.model.size
    is_packed = manifest.is_adapter and workload.bits < 16 and not size.expert_parameters
    if workload.has_accelerator or not is_packed:
        return 0.0
    return FLOAT_BYTES * LARGEST_MATRIX_FRACTION * size.quantizable_parameters / size.num_layers


def stacks_bytes(size: ModelSize, workload: Workload) -> float:
    return size.expert_parameters * BYTES_PER_WEIGHT[workload.bits]


def offloaded_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the maximum bytes of offloaded experts copied to the device per micro-batch.

    Each layer is copied twice: once for the forward pass, and once for recomputation and the
    backward pass.
    """
    if workload.place == "device":
        return 0.0
    return 2 * stacks_bytes(manifest.model.size, workload)


def _building_bytes(manifest: Manifest, workload: Workload) -> float:
    """Returns the CPU memory that a rank needs to build the model before sharding, or 0."""
    size = manifest.model.size
    if workload.num_shards == 1:
        return 0.0
    if not manifest.is_adapter:
        return FLOAT_BYTES * (size.dense_parameters + size.expert_parameters)
    expert_bytes = stacks_bytes(size, workload)
    return frozen_dense_bytes(size, workload) + (0.0 if workload.place == "disk" else expert_bytes)


def frozen_dense_bytes(size: ModelSize, workload: Workload) -> float:
    """Returns the size of the frozen dense weights, which are never quantized in an MoE model."""
    compute_bytes = 2 if workload.is_half else FLOAT_BYTES
    if size.expert_parameters:
        return compute_bytes * size.dense_parameters
    if workload.bits >= 16:
        return BYTES_PER_WEIGHT[workload.bits] * size.dense_parameters
    num_plain = size.dense_parameters - size.quantizable_parameters
    return compute_bytes * num_plain + BYTES_PER_WEIGHT[workload.bits] * size.quantizable_parameters


def is_large(size: ModelSize) -> bool:
    """Returns whether the model is large enough to memory-map the experts of other peers.

    This must match `Layout.is_large`.
    """
    return size.trainable_dense + size.trainable_experts > LARGE_MODEL_ELEMENTS


def mappable_bytes(manifest: Manifest, num_experts: int) -> float:
    """Returns the size of other peers' fp32 expert weights that can be memory-mapped from disk.

    These weights are held in memory only if there is enough room.

    Args:
        manifest: The run's manifest.
        num_experts: Number of experts that the peer trains, or 0 for the host.
    """
    size = manifest.model.size
    if not is_large(size):
        return 0.0
    share = min(1.0, num_experts / manifest.model.num_experts)
    return FLOAT_BYTES * (1 - share) * size.trainable_experts


def describe_memory(manifest: Manifest, workload: Workload, free: Memory | None = None) -> str:
    """Returns a sentence describing a peer's memory requirement and the settings it assumes."""
    conditions = [f"{workload.step_tokens} tokens per step"]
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
    required = peer_memory(manifest, workload)
    amount = f"{format_gib(required.host_bytes)} of memory"
    if workload.has_accelerator:
        devices = "each GPU" if workload.num_local_ranks > 1 else "the GPU"
        amount = f"{format_gib(required.device_bytes)} on {devices} and {amount}"
    if others_bytes := mappable_bytes(manifest, workload.num_experts):
        total_text = format_gib(required.host_bytes + others_bytes)
        amount += f", or {total_text} to keep other peers' experts off the disk"
    sentence = f"with {', '.join(conditions)}, a peer needs {amount}"
    if free is None:
        return sentence
    available = format_gib(free.host_bytes)
    if workload.has_accelerator:
        available = f"{format_gib(free.device_bytes)} and {available}"
    return f"{sentence}; {available} are free"
