"""The default settings of a new run. tests/bench/LOG.md opens with their trials. No I/O.

They are written into the run's manifest, so a change here affects no existing run.
"""

from __future__ import annotations

from decentra.config import Manifest, RunKind, Settings, merge_settings
from decentra.config.sections import bytes_per_s
from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS
from decentra.deltas.outer.encoding import FINE_CODEC

LORA_RANK = 16
WARMUP_STEPS = 10

ALL_WEIGHTS_LR = 2e-5
# An adapter's learning rate is its scale divided by the hidden size (26 and 27 December 2026).
ADAPTER_LR_SCALE = 0.5
MAX_LR_BOOST = 2.0
DENSE_CODEC_BITS = {"int4": 4, "int2": 2}
MAX_UPLOAD_S = 5.0  # of a dense delta of an adapter

# ---------------------------------------------------------------- the budget

EPOCHS = 3  # for a sync run
MEMORISING_EPOCHS = 10
ROUNDS = 1000  # for an async run that fine-tunes

# ---------------------------------------------------------------- the inner loop


def finetuning(learning_rate: float) -> Settings:
    """Returns the arguments of `trl.SFTConfig` for a pretrained model."""
    return {"learning_rate": learning_rate, "warmup_steps": WARMUP_STEPS}


def adapter_lr(hidden_size: int, *, is_sync: bool = False) -> float:
    """Returns the learning rate of an adapter on a dense model."""
    scale = SLICED_LR_SCALE if is_sync else ADAPTER_LR_SCALE
    return round(scale / hidden_size, 5)


def expert_adapter_lr(hidden_size: int, share: float, rank: int, lr_scale: float) -> float:
    """Returns the learning rate of adapters that see this share of a peer's tokens.

    Their scale is 1 at any rank, so the effect of a step grows with the rank.
    """
    boost: float = min(MAX_LR_BOOST, share**-0.5) * LORA_RANK / rank
    return float(f"{boost * lr_scale / hidden_size:.2g}")


# ---------------------------------------------------------------- the outer loop


def outer_optimizer(draft: Manifest, *, is_dense_adapter: bool = False) -> Settings:
    """Returns the default optimizer of a run, and its rate unless that is the optimizer's own."""
    if draft.kind is RunKind.CUSTOM:
        return {"optimizer": "whitened_mean"}
    if draft.is_pretraining and draft.is_sync:
        return {"optimizer": "adaptive_sum"}
    if draft.is_pretraining:
        is_sparse = draft.codec_name in SPARSE_CODECS
        return {"optimizer": "mean", "lr": SPARSE_OUTER_LR if is_sparse else DENSE_OUTER_LR}
    if draft.is_sync:
        return {"optimizer": "whitened_sum"}
    # A rate of 2 adds up the progress of two peers. A dense adapter then learns a little faster,
    # and forgets three times as much (27 December 2026).
    return {"optimizer": "mean", "lr": 1 if is_dense_adapter else 2}


# An async run from scratch, with 5 to 100 steps in a round, on any link (31 December 2026).
# Experts get the same codec: a sparser one costs peers with different data 5 % (4 January 2027).
PRETRAINING_CODEC: Settings = {"name": "topk512", "error_decay": 0.2}
# Sparse deltas seldom have the same values, so their mean is much shorter than that of dense ones.
SPARSE_OUTER_LR = 3.5
DENSE_OUTER_LR = 1.5


def pretraining_codec(manifest: Manifest) -> Settings:
    """Returns the defaults of the section `codec` for pretraining. Sync runs have none."""
    is_sparse = manifest.codec.name is None or manifest.codec.name in SPARSE_CODECS
    return PRETRAINING_CODEC if is_sparse and not manifest.is_sync else {}


ALL_WEIGHTS: Settings = {
    "codec": {"name": "int4"},
    "rounds": {"inner_steps": 50},
}
# Later rounds repair the rounding of an update. With fewer than these, an own loop can end at
# several times FedAvg's loss (1 January 2027).
MIN_ROUNDS_FOR_COARSE_UPDATES = 7


def update_codec(manifest: Manifest, usual_codec: str) -> Settings:
    """Returns the defaults of the section `codec` that follow from the length of a custom run.

    Args:
        manifest: What the organiser chose.
        usual_codec: The run's default codec of deltas. Updates follow any other one.
    """
    is_short = manifest.is_sync and manifest.stop.num_slices < MIN_ROUNDS_FOR_COARSE_UPDATES
    return {"updates": "int8"} if is_short and manifest.codec.name in (None, usual_codec) else {}


# The codec is dense. What a sparse one holds back stays with an expert's owner, so the other peers
# would train beside weights that the final model does not have (26 December 2026).
EXPERT_ADAPTERS: Settings = {
    "codec": {"name": "int2"},
    "rounds": {"inner_steps": 5},
}


def adapter(num_parameters: int, manifest: Manifest) -> Settings:
    """Returns the outer loop for an adapter of this size, which all peers train.

    Where the uplink has the time, deltas are dense. In a sync run they always are, see
    `Manifest.codec_name`.
    """
    common = {"rounds": {"inner_steps": 5}}
    for codec, bits in DENSE_CODEC_BITS.items():
        if num_parameters * bits / 8 <= MAX_UPLOAD_S * bytes_per_s(manifest.rounds.up):
            return merge_settings(common, {"codec": {"name": codec}})
    if manifest.is_sync:
        return merge_settings(common, {"codec": {"name": "int2"}})
    return merge_settings(common, {"codec": {"name": "topk128", "updates": "topk256"}})


# ---------------------------------------------------------------- an adapter in a sync run
# Peers with different data need many rounds, so bits and rank are low (30 December 2026).

SLICED_ADAPTER: Settings = {
    "codec": {"name": "int2"},
    "stop": {"rounds": 80},
    "sft": {
        "per_device_train_batch_size": 4,
        "lr_scheduler_type": "linear",
        "warmup_steps": 0.05,
        # A sum of deltas tolerates little staleness, and ten steps may span more than ten rounds.
        "adam_beta1": 0.5,
        # This clips only the spikes that make long runs diverge. At the usual 1, peers with a low
        # and with a high loss get gradients of equal norm, so the peer with most rows dominates.
        "max_grad_norm": 10.0,
    },
}
SLICED_LR_SCALE = 0.75  # replaces `ADAPTER_LR_SCALE` where all peers train some of the adapter
SLICED_RANK = 8
SLOW_LINK_RANK = 4  # on a dense model whose transfers would exceed the budget
# A GPU with 5,000 rows and 3 steps a second trains for 1,250 s, so it idles a quarter of the time.
TRANSFER_BUDGET_S = 400.0
USUAL_PEERS = 3  # for that budget, unless the organiser names a number


def sliced_transfer_s(num_parameters: int, manifest: Manifest) -> float:
    """Returns the seconds for which the peers of a dense adapter wait for transfers, in all rounds.

    In a round they upload at the same time, and then the host sends the update to each of them.

    Args:
        num_parameters: The size of the adapter.
        manifest: What the organiser chose; the rest is `SLICED_ADAPTER`.
    """
    num_transfers = 1 + (manifest.stop.peers or USUAL_PEERS)
    return num_transfers * sliced_upload_s(num_parameters, manifest)


def sliced_upload_s(num_parameters: int, manifest: Manifest, codec: str | None = None) -> float:
    """Returns the seconds that one peer's deltas take in all rounds, by default in the run's codec.

    The other arguments are those of `sliced_transfer_s`.
    """
    codec = codec or manifest.codec.name or SLICED_ADAPTER["codec"]["name"]
    spans = ((0, num_parameters),)
    packet_bytes = CODECS[codec].max_size(spans)
    num_rounds: int = manifest.stop.rounds or SLICED_ADAPTER["stop"]["rounds"]
    total_bytes = (num_rounds - 1) * packet_bytes + CODECS[FINE_CODEC].max_size(spans)
    return total_bytes / bytes_per_s(manifest.rounds.up)
