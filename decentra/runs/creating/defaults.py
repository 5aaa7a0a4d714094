"""The preset of each kind of run: the defaults that depend on neither the model nor the links.

`planning` derives the other settings. All are copied into each run's manifest, so changing them
does not affect existing runs. This module performs no I/O.

All defaults are tuned on small models, mostly with one seed:

| kind of run | tuned on |
|---|---|
| sync adapter | SmolLM2-135M and Granite 3.1 1B-A400M, with Banking77 split by topic |
| async adapter | the same models, with translations and made-up facts |
| custom loop | LeNet on Fashion-MNIST |
| pretraining | byte-level MoEs of up to 1.4 M parameters, on source code and on several languages |
"""

from collections.abc import Mapping
from enum import Enum, auto

from decentra.config import Settings, merge_settings
from decentra.config.manifest import Mode
from decentra.config.sections import (
    DEFAULT_LR_DECAY,
    DEFAULT_LR_FLOOR,
    DEFAULT_SYNC_ROUNDS,
    MIN_PRETRAINING_ROUNDS,
    PRETRAINING_LR_DECAY,
    PRETRAINING_LR_FLOOR,
)


class Task(Enum):
    """What the peers train. Together with the mode, it selects the preset."""

    PRETRAINING = auto()
    ADAPTER = auto()
    ALL_WEIGHTS = auto()
    CUSTOM_ADAPTER = auto()  # A custom training loop that trains under half of the weights.
    CUSTOM = auto()


EPOCHS = 3
MEMORISING_EPOCHS = 10
ROUNDS = 1000  # The budget of an async fine-tuning run.
# A dataset that is too small for this many steps is repeated within each epoch, so that the model
# can learn from very few rows.
MIN_EPOCH_STEPS = 15
LORA_RANK = 16
SYNC_RANK = 8
ALL_WEIGHTS_LR = 2e-5

_RECIPE: Settings = {
    "sft": {
        "per_device_train_batch_size": 8,
        "gradient_accumulation_steps": 1,
        "max_length": None,
        "weight_decay": 0.0,
        "max_grad_norm": 1.0,
        "adam_beta1": 0.9,
        "adam_beta2": 0.999,
        "adam_epsilon": 1e-8,
        "label_smoothing_factor": 0.0,
        "warmup_steps": 10,
    },
    "inner": {
        "lr_decay": DEFAULT_LR_DECAY,
        "lr_floor": DEFAULT_LR_FLOOR,
        "min_epoch_steps": MIN_EPOCH_STEPS,
    },
}
_SYNC: Settings = {"stop": {"epochs": EPOCHS, "rounds": DEFAULT_SYNC_ROUNDS}}

# ---------------------------------------------------------------- Pretraining

_PRETRAINING = merge_settings(
    _RECIPE,
    {
        "sft": {"weight_decay": 0.1, "adam_beta2": 0.95},
        "inner": {
            "optimizer": "muon",
            "lr_decay": PRETRAINING_LR_DECAY,
            "lr_floor": PRETRAINING_LR_FLOOR,
        },
    },
)
# Tuned for 5 to 100 steps per round, at any bandwidth.
ASYNC_PRETRAINING = merge_settings(
    _PRETRAINING,
    {
        # Experts use the same codec: a sparser one gives a higher loss if the peers' data differs.
        "codec": {"name": "topk512", "error_decay": 0.2},
        # DiLoCo's fixed momentum of 0.9 gives a higher loss in the short runs that were tuned.
        "outer": {"optimizer": "adaptive_nesterov"},
        "stop": {"min_rounds": MIN_PRETRAINING_ROUNDS},
    },
)
# Top-k compression and error decay shorten a delta, and the default outer learning rate makes up
# for that. Dense deltas need a lower one.
DENSE_OUTER_LR = 1.0
# Most of a crowd's step waits in the residual of a sparse update for several rounds. That delay
# acts like further momentum, so a crowd needs less than with dense updates.
SPARSE_UPDATE_MOMENTUM = 0.4
# Top-k defers most of each delta to later rounds, and a sync run has too few rounds for that.
_SYNC_PRETRAINING = merge_settings(
    _PRETRAINING, _SYNC, {"codec": {"name": "int2"}, "outer": {"optimizer": "adaptive_sum"}}
)

# ---------------------------------------------------------------- Fine-tuning

_FREQUENT_ROUNDS: Settings = {"codec": {"name": "int4"}, "rounds": {"inner_steps": 5}}
_RARE_ROUNDS: Settings = {"codec": {"name": "int4"}, "rounds": {"inner_steps": 50}}
# With two peers, an outer learning rate of 2 turns the mean of the deltas into their sum.
_ASYNC_TUNING = merge_settings(
    _RECIPE, {"outer": {"optimizer": "mean", "lr": 2}, "stop": {"rounds": ROUNDS}}
)
# Without whitening, a weak base model or a long round learns much less.
_SYNC_TUNING = merge_settings(_RECIPE, _SYNC, {"outer": {"optimizer": "whitened_sum"}})
_ALL_WEIGHTS = merge_settings(_RARE_ROUNDS, {"sft": {"learning_rate": ALL_WEIGHTS_LR}})
# Peers with different data must synchronise often. A low bit width and a low LoRA rank limit the
# resulting traffic.
_SYNC_ADAPTER: Settings = {
    "codec": {"name": "int2"},
    "stop": {"rounds": 80},
    "inner": {"replay": True},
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

# ---------------------------------------------------------------- Custom training loops

# Outer momentum or a uniform gain can diverge if a round has only one local step.
_CUSTOM: Settings = {"kind": "custom", "outer": {"optimizer": "whitened_mean"}}
_SYNC_CUSTOM = merge_settings(_CUSTOM, _SYNC, {"stop": {"epochs": 1}})

PRESETS: Mapping[tuple[Task, Mode], Settings] = {
    (Task.PRETRAINING, "async"): ASYNC_PRETRAINING,
    (Task.PRETRAINING, "sync"): _SYNC_PRETRAINING,
    (Task.ADAPTER, "async"): merge_settings(_ASYNC_TUNING, _FREQUENT_ROUNDS),
    (Task.ADAPTER, "sync"): merge_settings(_SYNC_TUNING, _SYNC_ADAPTER),
    (Task.ALL_WEIGHTS, "async"): merge_settings(_ASYNC_TUNING, _ALL_WEIGHTS),
    (Task.ALL_WEIGHTS, "sync"): merge_settings(_SYNC_TUNING, _ALL_WEIGHTS),
    (Task.CUSTOM_ADAPTER, "async"): merge_settings(_CUSTOM, _FREQUENT_ROUNDS),
    (Task.CUSTOM_ADAPTER, "sync"): merge_settings(_SYNC_CUSTOM, _FREQUENT_ROUNDS),
    (Task.CUSTOM, "async"): merge_settings(_CUSTOM, _RARE_ROUNDS),
    (Task.CUSTOM, "sync"): merge_settings(_SYNC_CUSTOM, _RARE_ROUNDS),
}


def get_preset(task: Task, mode: Mode, given: Settings) -> Settings:
    """Returns a preset, without the values that the organiser's settings make unsuitable."""
    preset = {"mode": mode, **PRESETS[task, mode]}
    stop = given.get("stop", {})
    if mode == "async" and (stop.get("rounds") or stop.get("tokens")):
        preset.pop("stop", None)
    if given.get("outer", {}).get("optimizer") not in (None, preset["outer"]["optimizer"]):
        del preset["outer"]
    if not str(given.get("codec", {}).get("name", "topk")).startswith("topk"):
        del preset["codec"]  # Only sparse deltas need error decay.
    if "sft" not in preset or mode == "async":
        return preset
    if "epochs" in stop:  # An explicit number of epochs is obeyed exactly.
        return merge_settings(preset, {"inner": {"min_epoch_steps": 1}})
    epochs = MEMORISING_EPOCHS if given.get("memorise") else EPOCHS
    return merge_settings(preset, {"stop": {"epochs": epochs}})
