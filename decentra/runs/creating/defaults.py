"""Default hyperparameters for new runs. This module performs no I/O.

The defaults are copied into each run's manifest, so changing them does not affect existing runs.

All defaults are tuned on small models, mostly with one seed:

| kind of run | tuned on |
|---|---|
| sync adapter | SmolLM2-135M and Granite 3.1 1B-A400M, with Banking77 split by topic |
| async adapter | the same models, with translations and made-up facts |
| custom loop | LeNet on Fashion-MNIST |
| pretraining | byte-level MoEs of up to 1.4 M parameters, on source code and on several languages |

Terms:
    Inner loop: A peer's local training steps.
    Outer loop: Merging the peers' deltas into an update with the outer optimizer, as in DiLoCo.
    Codec: A compression scheme for deltas and updates. A dense codec ("int4") quantizes every
        value. A sparse codec ("topk512") sends only the largest values.
"""

from typing import Any

from decentra.config import CodecName, Manifest, RunKind, Settings, merge_settings
from decentra.config.sections import (
    DEFAULT_LR_DECAY,
    DEFAULT_LR_FLOOR,
    DEFAULT_SYNC_ROUNDS,
    MAX_PEERS,
    PRETRAINING_LR_DECAY,
    PRETRAINING_LR_FLOOR,
    bytes_per_s,
)
from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS
from decentra.deltas.outer.encoding import FINE_CODEC

LORA_RANK = 16
WARMUP_STEPS = 10

ALL_WEIGHTS_LR = 2e-5  # For full-parameter fine-tuning.
# An adapter's learning rate is this constant divided by the hidden size. A higher rate learns
# faster, but also forgets more.
ADAPTER_LR_SCALE = 0.5
MAX_LR_BOOST = 2.0  # Caps the learning rate increase for experts that see few tokens.
DENSE_CODEC_BITS = {"int4": 4, "int2": 2}
MAX_UPLOAD_S = 5.0  # Maximum upload time for an adapter delta with a dense codec.

# ---------------------------------------------------------------- Training budget

EPOCHS = 3  # Default budget for a sync run.
MEMORISING_EPOCHS = 10
ROUNDS = 1000  # Default budget for an async fine-tuning run.

# ---------------------------------------------------------------- All runs

# At or above this upload bandwidth, the default codec is dense. The threshold is an estimate.
FAST_UPLINK = "20mbit"
# A dataset that is too small for this many steps is repeated within each epoch, so that the model
# can learn from very few rows.
MIN_EPOCH_STEPS = 15
TRAINER_ARGUMENTS: Settings = {
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 1,
    "weight_decay": 0.0,
    "max_grad_norm": 1.0,
    "adam_beta1": 0.9,
    "adam_beta2": 0.999,
    "adam_epsilon": 1e-8,
    "label_smoothing_factor": 0.0,
}


def remaining_settings(draft: Manifest) -> Settings:
    """Returns a default for each setting that the draft would otherwise only imply."""
    settings: dict[str, Any] = {"codec": {"name": delta_codec(draft)}}
    if draft.is_sync:
        settings["stop"] = {"rounds": DEFAULT_SYNC_ROUNDS}
    if draft.admission.max_peers < (draft.stop.peers or 0):
        settings["admission"] = {"max_peers": min(draft.stop.peers or 0, MAX_PEERS)}
    if draft.dataset is not None and draft.outer.clipping and not draft.placement.has_fixed_shares:
        settings["outer"] = {"judges_guests": True}
    if draft.kind is RunKind.RECIPE:
        settings["sft"] = TRAINER_ARGUMENTS
        settings["inner"] = {
            "lr_decay": PRETRAINING_LR_DECAY if draft.is_pretraining else DEFAULT_LR_DECAY,
            "lr_floor": PRETRAINING_LR_FLOOR if draft.is_pretraining else DEFAULT_LR_FLOOR,
            "min_epoch_steps": MIN_EPOCH_STEPS,
        }
    return settings


def delta_codec(draft: Manifest) -> CodecName:
    """Returns the codec for deltas in a run whose model and task do not determine one.

    On a slow link, frequent top-k deltas work better than infrequent dense deltas. However, top-k
    defers most of each delta to later rounds through error feedback. Sync runs have too few rounds
    for that, so they default to a dense codec.
    """
    is_slow = bytes_per_s(draft.rounds.up) < bytes_per_s(FAST_UPLINK)
    return "topk256" if is_slow and not draft.is_sync else "int2"


# ---------------------------------------------------------------- Inner loop


def finetuning(learning_rate: float) -> Settings:
    """Returns the default `trl.SFTConfig` arguments for fine-tuning."""
    return {"learning_rate": learning_rate, "warmup_steps": WARMUP_STEPS}


def adapter_lr(hidden_size: int, *, is_sync: bool = False) -> float:
    """Returns the learning rate of an adapter on a dense model."""
    scale = SYNC_LR_SCALE if is_sync else ADAPTER_LR_SCALE
    return round(scale / hidden_size, 5)


def expert_adapter_lr(hidden_size: int, share: float, rank: int, lr_scale: float) -> float:
    """Returns the learning rate for expert adapters that process a fraction `share` of the tokens.

    Expert adapters use a LoRA scaling factor of 1 at any rank, so the effective step size grows
    with the rank. The learning rate is divided by the rank to compensate.
    """
    boost: float = min(MAX_LR_BOOST, share**-0.5) * LORA_RANK / rank
    return float(f"{boost * lr_scale / hidden_size:.2g}")


# ---------------------------------------------------------------- Outer loop


def outer_optimizer(draft: Manifest, *, is_dense_adapter: bool = False) -> Settings:
    """Returns the default outer optimizer, and its learning rate if that is overridden."""
    if draft.kind is RunKind.CUSTOM:
        # Outer momentum or a uniform gain can diverge if a round has only one local step.
        return {"optimizer": "whitened_mean"}
    if draft.is_pretraining and draft.is_sync:
        return {"optimizer": "adaptive_sum"}
    if draft.is_pretraining:
        # DiLoCo's fixed momentum of 0.9 gives a higher loss in the short runs that were tuned.
        rate = {} if draft.codec_name in SPARSE_CODECS else {"lr": DENSE_OUTER_LR}
        options = {"momentum": SPARSE_UPDATE_MOMENTUM} if draft.has_sparse_updates else {}
        return {"optimizer": PRETRAINING_OUTER_OPTIMIZER, "options": options, **rate}
    if draft.is_sync:
        # Without whitening, a weak base model or a long round learns much less.
        return {"optimizer": "whitened_sum"}
    # With two peers, an outer learning rate of 2 turns the mean of the deltas into their sum. An
    # adapter on a dense model then learns slightly faster but forgets much more, so it uses 1.
    return {"optimizer": "mean", "lr": 1 if is_dense_adapter else 2}


# Tuned for async pretraining with 5 to 100 steps per round, at any bandwidth.
# Experts use the same codec, because a sparser one gives a higher loss if the peers' data differs.
PRETRAINING_CODEC: Settings = {"name": "topk512", "error_decay": 0.2}
PRETRAINING_OUTER_OPTIMIZER = "adaptive_nesterov"
# Top-k compression and error decay shorten a delta, and the default outer learning rate makes up
# for that. Dense deltas need a lower one.
DENSE_OUTER_LR = 1.0
# Most of a crowd's step waits in the residual of a sparse update for several rounds. That delay
# acts like further momentum, so a crowd needs less than with dense updates.
SPARSE_UPDATE_MOMENTUM = 0.4


def pretraining_codec(manifest: Manifest) -> Settings:
    """Returns the default `codec` settings for pretraining. The result is empty for sync runs."""
    is_sparse = manifest.codec.name is None or manifest.codec.name in SPARSE_CODECS
    return PRETRAINING_CODEC if is_sparse and not manifest.is_sync else {}


ALL_WEIGHTS: Settings = {
    "codec": {"name": "int4"},
    "rounds": {"inner_steps": 50},
}
# Low-bit updates rely on later rounds to correct their quantization error. With fewer rounds than
# this, a custom training loop can end with several times the loss of FedAvg.
MIN_ROUNDS_FOR_COARSE_UPDATES = 7


def update_codec(manifest: Manifest, default_codec: str) -> Settings:
    """Returns `codec` settings that select int8 updates if a custom sync run has few rounds.

    Args:
        manifest: A draft manifest with the organiser's settings.
        default_codec: The run's default delta codec. If the organiser chose a different codec, the
            update codec is not overridden.
    """
    is_short = manifest.is_sync and manifest.stop.num_sync_rounds < MIN_ROUNDS_FOR_COARSE_UPDATES
    return {"updates": "int8"} if is_short and manifest.codec.name in (None, default_codec) else {}


# Expert adapters use a dense codec. A sparse codec would leave part of each expert's change unsent
# on the peer that trains it. The other peers would then train against expert weights that differ
# from the final model.
EXPERT_ADAPTERS: Settings = {
    "codec": {"name": "int2"},
    "rounds": {"inner_steps": 5},
}


def adapter(num_parameters: int, manifest: Manifest) -> Settings:
    """Returns the codec and round settings for an adapter that all peers train.

    A dense codec is used if a delta can be uploaded within `MAX_UPLOAD_S`. Sync runs always use a
    dense codec; see `delta_codec`.
    """
    common_settings = {"rounds": {"inner_steps": 5}}
    for codec, bits in DENSE_CODEC_BITS.items():
        if num_parameters * bits / 8 <= MAX_UPLOAD_S * bytes_per_s(manifest.rounds.up):
            return merge_settings(common_settings, {"codec": {"name": codec}})
    if manifest.is_sync:
        return merge_settings(common_settings, {"codec": {"name": "int2"}})
    return merge_settings(common_settings, {"codec": {"name": "topk128", "updates": "topk256"}})


# ---------------------------------------------------------------- Adapters in sync runs
# Peers with different data must synchronise often. A low bit width and a low LoRA rank limit the
# resulting traffic.

SYNC_ADAPTER: Settings = {
    "codec": {"name": "int2"},
    "stop": {"rounds": 80},
    "sft": {
        "per_device_train_batch_size": 4,
        "lr_scheduler_type": "linear",
        "warmup_steps": 0.05,
        # Use low momentum. The usual 0.9 averages gradients over about ten steps, which may span
        # more than ten rounds, and a sum of deltas is sensitive to such stale gradients.
        "adam_beta1": 0.5,
        # Clip only the gradient spikes that make long runs diverge. The usual threshold of 1 would
        # equalise the gradient norms of low-loss and high-loss peers. A peer's influence would then
        # depend only on its step count, and the peer with the most data would dominate.
        "max_grad_norm": 10.0,
    },
}
SYNC_LR_SCALE = 0.75  # Replaces `ADAPTER_LR_SCALE` if all peers train a shared adapter.
SYNC_RANK = 8
SLOW_LINK_RANK = 4  # Used for a dense model if transfers would exceed `TRANSFER_BUDGET_S`.
# The acceptable total transfer time of a run. For scale: at 3 steps per second, a default run on
# 5,000 examples computes for 1,250 s, so the GPU would be idle for a quarter of the time.
TRANSFER_BUDGET_S = 400.0
ASSUMED_NUM_PEERS = 3  # Peer count assumed for the transfer time if the organiser does not set one.


def sync_transfer_s(num_parameters: int, manifest: Manifest) -> float:
    """Returns the total seconds that peers wait for transfers when training a dense-model adapter.

    In each round, all peers upload concurrently, and then the host sends the update to each peer.

    Args:
        num_parameters: The number of adapter parameters.
        manifest: A draft manifest with the organiser's settings. Unset values are taken from
            `SYNC_ADAPTER`.
    """
    num_transfers = 1 + (manifest.stop.peers or ASSUMED_NUM_PEERS)
    return num_transfers * sync_upload_s(num_parameters, manifest)


def sync_upload_s(num_parameters: int, manifest: Manifest, codec: str | None = None) -> float:
    """Returns the total seconds that one peer spends uploading deltas over all rounds.

    `codec` defaults to the run's codec. See `sync_transfer_s` for the other arguments.
    """
    codec = codec or manifest.codec.name or SYNC_ADAPTER["codec"]["name"]
    spans = ((0, num_parameters),)
    packet_bytes = CODECS[codec].max_size(spans)
    num_rounds: int = manifest.stop.rounds or SYNC_ADAPTER["stop"]["rounds"]
    total_bytes = (num_rounds - 1) * packet_bytes + CODECS[FINE_CODEC].max_size(spans)
    return total_bytes / bytes_per_s(manifest.rounds.up)
