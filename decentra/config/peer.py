"""The local settings of one peer, such as its data, device and network addresses.

`PeerConfig` holds the options of `decentra join`. `SidecarOptions` holds the options that
`decentra.Swarm` passes to its sidecar. Settings that apply to all peers are in the manifest. The
"service" is the coordinator (a gRPC server) on the host.
"""

import re
import unicodedata
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator

from decentra.config.columns import ColumnMap
from decentra.config.sections import FrozenConfig, bytes_per_s
from decentra.ids import MAX_NAME_BYTES, MAX_NAME_CHARS

NO_EVAL_DATA = "none"
MAX_EARLIER_SETS = 16
MAX_SET_NAME_CHARS = 32
SET_NAME_PATTERN = f"^[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_SET_NAME_CHARS - 1}}}$"
RESERVED_IN_NAMES = '/\\<>:"|?*'  # A name is also the name of a folder.
NAME_PLACEHOLDER = "YOUR_NAME"  # The run's web page shows it until a visitor types a name.


@dataclass(frozen=True)
class EarlierData:
    """The data that a peer used for an earlier version of the model.

    Attributes:
        name: The user's name for that version's validation set. It is sent to the host.
        data: The locations that the peer passed to `--data`.
        eval_data: The locations that it passed to `--eval-data`.
    """

    name: str
    data: tuple[str, ...] = ()
    eval_data: tuple[str, ...] = ()


class _LinkConfig(FrozenConfig):
    """The settings shared by `decentra join` and `decentra.Swarm`."""

    dir: Path | None = Field(
        None,
        description="state directory; default: a subdirectory of the user's state directory, "
        "specific to the run and the peer name",
    )
    experts: tuple[int, ...] | None = Field(
        None,
        description="indices of the experts to train; default: assigned by the averaging service",
    )
    listen: tuple[str, ...] = Field(
        ("/ip4/0.0.0.0/tcp/0",),
        description="p2p listen addresses; if empty, the peer only makes outbound connections",
    )
    announce: tuple[str, ...] = Field((), description="p2p addresses that other peers should dial")
    through_host: bool = Field(
        False,
        description="route all traffic through the host's service port instead of using p2p",
    )
    up: str | None = Field(None, description="upload rate limit, such as '5mbit'")

    @field_validator("up")
    @classmethod
    def _check_rate(cls, up: str | None) -> str | None:
        if up is not None:
            bytes_per_s(up)
        return up


class SidecarOptions(_LinkConfig):
    """The settings of the sidecar, the process that handles networking for a `decentra.Swarm`.

    Attributes:
        dir: The state directory. Default: a subdirectory of the user's state directory, specific
            to the run and the peer name.
        experts: The indices of the experts to train. Default: assigned by the host.
        listen: The multiaddresses to listen on. If empty, the peer does not open a port.
        announce: The multiaddresses that other peers should dial, for use with port forwarding.
        through_host: Whether to route all traffic through the host's service port instead of p2p.
        up: The upload rate limit, such as "5mbit".
        wait_s: The timeout for the initial connection, in seconds.
        verbose: Whether to print every event.
        log_json: Whether to print events as JSON lines.

    Raises:
        ValueError: If a setting is unknown or invalid.
    """

    wait_s: float | None = Field(None, ge=0, allow_inf_nan=True)
    verbose: bool = False
    log_json: bool = False


class PeerConfig(_LinkConfig):
    """The local settings of a peer, such as its name, data, device and network addresses.

    This configuration is never sent to other peers.
    """

    name: str | None = Field(
        None,
        description="name of the peer, also used for its state directory; default: the name in "
        "the invite, or a pseudonym",
    )
    role: Literal["trainer", "storage"] = "trainer"  # Set by the CLI command, not by the user.
    device: str = Field(
        "auto",
        description="training device, such as cpu, cuda:1 or mps; auto selects the best available "
        "device",
    )
    ranks: int | None = Field(
        None,
        ge=1,
        le=64,
        description="number of training processes on this machine; default: one per GPU",
    )
    strategy: Literal["ddp", "fsdp"] | None = Field(
        None,
        description="parallelism strategy for multiple ranks; default: ddp if the model fits in "
        "memory",
    )
    max_restarts: int = Field(
        3, ge=0, description="maximum number of times to restart the ranks after a rank crashes"
    )
    num_experts: int | None = Field(
        None,
        ge=0,
        description="number of experts to train; default: the number set in the manifest",
    )
    data: tuple[str, ...] = Field(
        (),
        description="training data, as files or folders of text, JSONL or Parquet; default: the "
        "run's public dataset",
    )
    eval_data: tuple[str, ...] = Field(
        (),
        description="validation data, or 'none' to disable validation; default: a tenth of the "
        "training data is held out",
    )
    earlier_data: tuple[str, ...] = Field(
        (),
        description="training data of earlier versions, oldest first, as NAME=PATH; the rows that "
        "were held out from it are validated as the set NAME, which the run's members see",
    )
    earlier_eval_data: tuple[str, ...] = Field(
        (),
        description="separate validation data of earlier versions, as NAME=PATH; its rows are "
        "validated as the set NAME",
    )
    compare_alone: bool = Field(
        False,
        description="after a sync fine-tuning run, train its recipe on this peer's data alone, and "
        "compare the two models",
    )
    test_data: tuple[str, ...] = Field(
        (), description="the data for that comparison; default: this peer's held-out rows"
    )
    accept_forgetting: bool = Field(
        False,
        description="train without the rows that this peer contributed to earlier versions, "
        "although the model then forgets much of them",
    )
    columns: ColumnMap | None = Field(
        None,
        description="roles of the data columns, such as 'prompt=Question,answer=Answer'",
    )
    dataset: str | None = Field(
        None,
        description="location of the run's dataset: its original URL, a mirror, or a folder with "
        "a local copy",
    )
    sft: dict[str, Any] = Field(
        default_factory=dict,
        description="arguments of trl.SFTConfig that override the run's values on this peer",
    )
    trust_tokenizer: bool = Field(
        False,
        description="use the run's tokenizer and chat template even if they differ from the "
        "versions on the Hugging Face Hub",
    )
    bits: Literal[32, 16, 8, 4] | None = Field(
        None,
        description="precision of the frozen weights, in bits; default: the run's setting, or the "
        "highest precision that fits in memory",
    )
    max_steps: int | None = Field(
        None,
        ge=1,
        description="stop after this many local steps, and exit once the other peers have "
        "received the resulting changes",
    )

    @model_validator(mode="after")
    def _check(self) -> PeerConfig:
        if self.columns is not None and not self.data:
            raise ValueError("columns requires local training data; pass it with --data")
        if self.eval_data and not self.data:
            raise ValueError("eval_data requires local training data; pass it with --data")
        if NO_EVAL_DATA in self.eval_data and len(self.eval_data) > 1:
            raise ValueError(f"eval_data: expected either files or '{NO_EVAL_DATA}', got both")
        if self.test_data and not self.compare_alone:
            raise ValueError("test_data has no effect without --compare-alone")
        if self.earlier and not self.data:
            raise ValueError("earlier data requires local training data; pass it with --data")
        if len(self.earlier) > MAX_EARLIER_SETS:
            raise ValueError(
                f"expected at most {MAX_EARLIER_SETS} names for earlier data, got "
                f"{len(self.earlier)}; omit the oldest"
            )
        return self

    @field_validator("earlier_data", "earlier_eval_data")
    @classmethod
    def _check_named_locations(cls, values: tuple[str, ...]) -> tuple[str, ...]:
        for value in values:
            name, _, location = value.partition("=")
            if not (location and re.fullmatch(SET_NAME_PATTERN, name)):
                raise ValueError(
                    f"expected NAME=PATH, such as v1=old.jsonl, got {value!r}. NAME appears in the "
                    "run's status and model card, and has up to 32 ASCII letters, digits, dots, "
                    "hyphens and underscores"
                )
        return values

    @field_validator("name")
    @classmethod
    def _normalise_name(cls, name: str | None) -> str | None:
        if name is None:
            return None
        # Some keyboards produce an accented letter as two code points.
        name = unicodedata.normalize("NFC", name.strip())
        _check_safe_in_paths(name)
        return name

    @property
    def locations(self) -> list[str]:
        """The files and folders from which the peer reads data."""
        earlier_locations = [
            location
            for earlier_set in self.earlier
            for location in earlier_set.data + earlier_set.eval_data
        ]
        return [
            *self.data,
            *(location for location in self.eval_data if location != NO_EVAL_DATA),
            *earlier_locations,
            *self.test_data,
        ]

    @property
    def earlier(self) -> list[EarlierData]:
        """The locations in `earlier_data` and `earlier_eval_data`, grouped by name."""
        data = _locations_by_name(self.earlier_data)
        eval_data = _locations_by_name(self.earlier_eval_data)
        return [
            EarlierData(name, data.get(name, ()), eval_data.get(name, ()))
            for name in data | eval_data
        ]

    @property
    def has_own_end(self) -> bool:
        """Whether the peer exits at a local step or epoch limit without waiting for other peers."""
        return bool(self.max_steps or self.sft.keys() & {"max_steps", "num_train_epochs"})

    @property
    def peer_name(self) -> str:
        """The name shown to other peers, which is also used for the default state directory."""
        return self.name or "peer"


def _locations_by_name(values: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    locations: dict[str, tuple[str, ...]] = {}
    for value in values:
        name, _, location = value.partition("=")
        locations[name] = (*locations.get(name, ()), location)
    return locations


def _check_safe_in_paths(name: str) -> None:
    if not 1 <= len(name) <= MAX_NAME_CHARS:
        raise ValueError(f"expected 1 to {MAX_NAME_CHARS} characters, got {len(name)}")
    if name.startswith((".", "-")):
        raise ValueError("expected a name that does not start with a dot or a hyphen")
    for char in name:
        if char in RESERVED_IN_NAMES:
            raise ValueError(f"expected a name without {' '.join(RESERVED_IN_NAMES)}, got {char}")
        if not char.isprintable():
            raise ValueError(
                "expected a name without invisible characters, such as the joiner in some emoji, "
                f"got U+{ord(char):04X}"
            )
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"expected at most {MAX_NAME_BYTES} bytes in UTF-8; use a shorter name")
