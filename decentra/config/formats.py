"""The run formats that this installation supports, and what their omitted settings mean.

A run keeps the format that it was created with, and `Manifest.format` records it. The format covers
everything that the run's machines store or exchange, so its host and its peers can upgrade in any
order. `.github/CONTRIBUTING.md` lists the changes that require a new format.

This module performs no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from decentra.errors import ConfigError, VersionMismatch

CURRENT_FORMAT = 15  # The format of new runs.
SUPPORTED_FORMATS = (11, 13, 14, 15)

# The first format with each of these changes to the clipping of deltas.
FIRST_FORMAT_WITH_PERSONAL_CLIPPING = 14  # personal invites and slow trainers are treated apart
FIRST_FORMAT_WITH_OUTLIER_BOUND = 15
FIRST_FORMAT_WITH_GUESTS = 15

FIRST_FORMAT_WITH_BINDING_DATASET = 15  # Earlier, any peer could replace it with its own data.

# The last commit that reads each format that was never released.
_LAST_COMMITS = {
    1: "8c72f4ed",
    2: "042364f4",
    3: "79892490",
    4: "908892d4",
    5: "43440481",
    6: "72b76c13",
    7: "a4c5d56e",
    8: "2427fa4a",
    9: "2f688dbf",
    10: "1df7dc05",
    12: "8fc7a476",
}
UPGRADE_HINT = "run 'pip install' with the organiser's decentra-*.whl, or with a newer one"


@dataclass(frozen=True)
class ImpliedSettings:
    """The values of the settings that a manifest omits.

    These are not defaults, and they never change. Runs of formats 11 and 13 were trained with these
    values without recording them. The defaults of new runs are in `runs.creating.defaults`, and
    `decentra init` writes them into the manifest.

    Attributes:
        lr_decay: The value of `inner.lr_decay`.
        lr_floor: The value of `inner.lr_floor`.
        min_epoch_steps: The value of `inner.min_epoch_steps`.
        sync_rounds: The value of `stop.rounds` in a synchronous run.
        dense_codec: The value of `codec.name` in a synchronous run, or with a fast uplink.
        sparse_codec: The value of `codec.name` otherwise.
        fast_uplink: The lowest `rounds.up` that counts as fast.
        scheduler: The learning rate scheduler of the built-in training script.
        sft: The arguments of `trl.SFTConfig`. They do not follow TRL's own defaults.
    """

    lr_decay: float
    lr_floor: float
    min_epoch_steps: int
    sync_rounds: int
    dense_codec: str
    sparse_codec: str
    fast_uplink: str
    scheduler: str
    sft: Mapping[str, bool | int | float]


IMPLIED = ImpliedSettings(
    lr_decay=0.25,
    lr_floor=0.1,
    min_epoch_steps=15,
    sync_rounds=20,
    dense_codec="int2",
    sparse_codec="topk256",
    fast_uplink="20mbit",
    scheduler="warmup_stable_decay",
    sft=frozendict(
        {
            "per_device_train_batch_size": 8,
            "gradient_accumulation_steps": 1,
            "max_length": 1024,
            "weight_decay": 0.0,
            "max_grad_norm": 1.0,
            "adam_beta1": 0.9,
            "adam_beta2": 0.999,
            "adam_epsilon": 1e-8,
            "label_smoothing_factor": 0.0,
        }
    ),
)


def describe_supported_formats() -> str:
    """Returns a phrase that lists the formats that this installation reads."""
    *older_formats, last = map(str, SUPPORTED_FORMATS)
    return f"reads run formats {', '.join(older_formats)} and {last}"


def check_supported_format(run_format: object, source: str) -> None:
    """Checks that this installation can open a run.

    Args:
        run_format: The run's format, from an untrusted source.
        source: The file or host that it came from, for the error message.

    Raises:
        ConfigError: The value is not a format number.
        VersionMismatch: The format is not supported. The message says what to install.
    """
    if type(run_format) is not int or run_format < 1:
        raise ConfigError(f"{source}: expected a format number, got {run_format!r:.20}")
    if run_format in _LAST_COMMITS:
        raise VersionMismatch(
            f"{source}: this run has format {run_format}, which was never released. Pull its model "
            f"with commit {_LAST_COMMITS[run_format]} of decentra, and start a new run with "
            "'decentra init NEW --model FOLDER'"
        )
    if run_format not in SUPPORTED_FORMATS:
        raise VersionMismatch(
            f"{source}: this run has format {run_format!r:.20}, which is too new for this "
            f"installation (it {describe_supported_formats()}); {UPGRADE_HINT}"
        )


def describe_missing_feature(feature: str, run_format: int) -> str:
    """Returns the error message for a feature that a run's format cannot express."""
    return (
        f"this run keeps format {run_format}, with which it was created, and that format has no "
        f"{feature}"
    )
