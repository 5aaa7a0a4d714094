"""Derives a new adapter's rank and learning rate from the model and the uplink.

This module performs no I/O.
"""

lazy from transformers import PreTrainedConfig

from decentra.config import Manifest, bytes_per_s
from decentra.deltas.compression.codec import CODECS
from decentra.deltas.outer.encoding import FINE_CODEC
from decentra.models.adapters import build_adapted_meta_model, make_lora_config
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.size import find_unsplittable_reason
from decentra.runs.creating.defaults import LORA_RANK, SYNC_RANK
from decentra.runs.creating.initial_weights import adapter_weights

# An adapter's learning rate is one of these divided by the hidden size. A higher rate learns
# faster, but also forgets more.
LR_SCALE = 0.5
SYNC_LR_SCALE = 0.75  # If all peers of a sync run train a shared adapter.
MAX_LR_BOOST = 2.0  # Caps the learning rate increase for experts that see few tokens.
# The acceptable total transfer time of a sync run. For scale: at 3 steps per second, a default run
# on 5,000 examples computes for 1,250 s, so the GPU would be idle for a quarter of the time.
TRANSFER_BUDGET_S = 400.0
ASSUMED_NUM_PEERS = 3  # Peer count assumed for the transfer time if the organiser does not set one.


def default_rank(config: PreTrainedConfig, targets: tuple[str, ...], request: Manifest) -> int:
    """Returns the default LoRA rank for a new adapter.

    For a dense model in a sync run, the rank is halved if transfers would take too long.

    Args:
        config: The model's configuration.
        targets: The layers to adapt. See `Lora`.
        request: The preset and the organiser's settings.
    """
    if not request.is_sync:
        return LORA_RANK
    meta_model = build_meta_model(config)
    if find_unsplittable_reason(meta_model) is None:
        return SYNC_RANK
    adapter = make_lora_config(meta_model, SYNC_RANK, targets, with_dense=True)
    weights = adapter_weights(build_adapted_meta_model(config, adapter))
    # All peers upload concurrently, and then the host sends the update to each of them.
    num_transfers = 1 + (request.stop.peers or ASSUMED_NUM_PEERS)
    transfer_s = num_transfers * sync_upload_s(weights.num_parameters, request)
    return SYNC_RANK // 2 if transfer_s > TRANSFER_BUDGET_S else SYNC_RANK


def sync_upload_s(num_parameters: int, request: Manifest, codec: str | None = None) -> float:
    """Returns the seconds that a peer of a sync run spends uploading deltas over all rounds.

    `codec` defaults to the run's.
    """
    spans = ((0, num_parameters),)
    packet_bytes = CODECS[codec or request.codec_name].max_size(spans)
    last_bytes = CODECS[FINE_CODEC].max_size(spans)
    total_bytes = (request.stop.num_sync_rounds - 1) * packet_bytes + last_bytes
    return total_bytes / bytes_per_s(request.rounds.up)


def dense_adapter_lr(hidden_size: int, *, is_sync: bool) -> float:
    """Returns the learning rate of an adapter on a dense model."""
    return round((SYNC_LR_SCALE if is_sync else LR_SCALE) / hidden_size, 5)


def expert_adapter_lr(
    hidden_size: int, rank: int, share: float, *, trains_dense: bool, is_sync: bool
) -> float:
    """Returns the learning rate of an adapter on an MoE, of whose experts a peer trains `share`.

    Expert adapters use a LoRA scaling factor of 1 at any rank, so the effective step size grows
    with the rank. The learning rate is divided by the rank to compensate.
    """
    # An expert sees only the tokens routed to it, but an attention adapter sees every token.
    seen_fraction = 1.0 if trains_dense else min(1.0, share)
    scale = SYNC_LR_SCALE if trains_dense and is_sync else LR_SCALE
    boost: float = min(MAX_LR_BOOST, seen_fraction**-0.5) * LORA_RANK / rank
    return float(f"{boost * scale / hidden_size:.2g}")
