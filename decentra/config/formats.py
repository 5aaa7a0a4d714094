"""The supported run formats: what each one has, and what its omitted settings mean.

A run keeps the format that it was created with, and `Manifest.format` records it. The format covers
everything that the run's machines store or exchange, so its host and its peers can upgrade in any
order. `.github/CONTRIBUTING.md` lists the changes that require a new format.

`FORMATS` is the only place that ties behaviour to a format number. To open a format, add a
`Feature` for each change, and a row that lists them. `resolve` turns the features that concern the
core into rules, and other code asks `Manifest.has`.

This module performs no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from decentra.errors import UPGRADE_HINT, ConfigError, VersionMismatch


class Feature(Enum):
    """Something that runs have from some format on. The value names it in error messages."""

    STAGES = "stages"
    # The losses that format 11 stored have no branch, so its rollbacks must not start one.
    BRANCHES = "branches after a rollback"
    POSITIONS = "recorded positions in a custom loop's data"
    # An earlier log has no counts from before its host was upgraded.
    CREDIT = "token counts for each peer"

    MOMENTUM_HANDOVER = "handover of the outer momentum"
    UNDISCOUNTED_OWN_DATA = "full weight for late deltas on a peer's own data"
    INVITE_EXPIRY = "expiry of an invitee's place"
    EARLIER_SETS = "earlier validation sets"
    FINAL_LOSSES = "losses that identify their weights and rows"
    # Earlier, a peer without a name used its login or host name.
    PSEUDONYMS = "pseudonyms"
    # Earlier, a `max_length` of None also kept plain text from being split into windows.
    DYNAMIC_LENGTH = "sequence length that follows the data"

    DELTA_STEPS = "step counts in deltas"
    ADMISSION_SWITCH = "admission switch"
    PROMOTIONS = "promotions"
    # Earlier, any peer could replace the public dataset with its own data.
    BINDING_DATASET = "binding dataset"
    # Earlier, a manifest recorded Apache-2.0 if nobody had chosen a licence.
    CHOSEN_LICENCE = "chosen licence"
    # Earlier, a peer of an asynchronous run could report its first loss as the initial one.
    TRUE_INITIAL_LOSSES = "true initial losses"
    ROW_OPTIONS = "options in --columns"
    # Peers of earlier runs may upgrade in mid-run, and must continue with the same command.
    EARLIER_ROWS = "check for the rows of earlier versions"

    # Earlier, the chat template could drop the tools of a public dataset's rows.
    REQUIRED_TOOLS = "check for a row's tools"
    # Earlier, a peer with fewer steps than rounds sat some of them out.
    FULL_ROUNDS = "steps of every peer in every round"
    LOGGED_COSINE = "record of the members' cosine"
    # Earlier, single-use and trusted invites made members, and all others made guests.
    TRUST_LEVELS = "trust levels in its invites"
    # Earlier, a run with error decay discarded the compression error of a quantized update.
    DENSE_RESIDUALS = "error feedback for quantized updates"


# Each supported format, with the features that it adds to those of the formats before it.
FORMATS: Mapping[int, tuple[Feature, ...]] = {
    11: (),
    13: (Feature.STAGES, Feature.BRANCHES, Feature.POSITIONS, Feature.CREDIT),
    14: (
        Feature.MOMENTUM_HANDOVER,
        Feature.UNDISCOUNTED_OWN_DATA,
        Feature.INVITE_EXPIRY,
        Feature.EARLIER_SETS,
        Feature.FINAL_LOSSES,
        Feature.PSEUDONYMS,
        Feature.DYNAMIC_LENGTH,
    ),
    15: (
        Feature.DELTA_STEPS,
        Feature.ADMISSION_SWITCH,
        Feature.PROMOTIONS,
        Feature.BINDING_DATASET,
        Feature.CHOSEN_LICENCE,
        Feature.TRUE_INITIAL_LOSSES,
        Feature.ROW_OPTIONS,
        Feature.EARLIER_ROWS,
    ),
    16: (
        Feature.REQUIRED_TOOLS,
        Feature.FULL_ROUNDS,
        Feature.LOGGED_COSINE,
        Feature.TRUST_LEVELS,
        Feature.DENSE_RESIDUALS,
    ),
}
SUPPORTED_FORMATS = tuple(FORMATS)
CURRENT_FORMAT = max(FORMATS)  # The format of new runs.
_FIRST_FORMATS = {feature: number for number, added in FORMATS.items() for feature in added}

# Format 13 was released with protocol 56, which its peers require. Later formats count on from it.
_PROTOCOL_OFFSET = 43
_OLDEST_PROTOCOL = 56
# A run of format 11 cannot be shared with an earlier release: 98c18f43 has other messages, and
# 0c571db1 cannot read its manifest. A higher number tells both to upgrade.
_IRREGULAR_PROTOCOLS = {11: 57}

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


def has_feature(run_format: int, feature: Feature) -> bool:
    """Returns whether runs of a format have a feature."""
    return run_format >= _FIRST_FORMATS[feature]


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


def protocol_number(run_format: int) -> int:
    """Returns the number by which a host announces its run's format to any caller.

    The host's own release is irrelevant, because every release that supports a format speaks the
    same protocol for it.
    """
    return _IRREGULAR_PROTOCOLS.get(run_format, _PROTOCOL_OFFSET + run_format)


def check_protocol(protocol: int, remote_name: str) -> None:
    """Raises VersionMismatch unless this installation supports the run that a host announces."""
    if protocol < _OLDEST_PROTOCOL:
        raise VersionMismatch(
            f"{remote_name} has an older decentra (protocol {protocol}): the organiser has to run "
            "'pip install' with a newer decentra-*.whl and start the host again"
        )
    check_supported_format(protocol - _PROTOCOL_OFFSET, remote_name)
