"""The local settings of one peer."""

from __future__ import annotations

import unicodedata
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator

from decentra.config.columns import ColumnMap
from decentra.config.sections import FrozenConfig, bytes_per_s
from decentra.ids import MAX_NAME_BYTES, MAX_NAME_CHARS

NO_EVAL_DATA = "none"
_RESERVED_IN_PATHS = frozenset('/\\<>:"|?*')


class _LinkConfig(FrozenConfig):
    """The settings that `decentra join` and `decentra.Swarm` have in common."""

    dir: Path | None = Field(
        None,
        description="state directory; default: one for this run and name in the user's state",
    )
    experts: tuple[int, ...] | None = Field(
        None,
        description="the experts to train; default: the averaging service chooses",
    )
    listen: tuple[str, ...] = Field(
        ("/ip4/0.0.0.0/tcp/0",),
        description="p2p listen addresses; if empty, the peer only makes outbound connections",
    )
    announce: tuple[str, ...] = Field((), description="p2p addresses that other peers should dial")
    through_host: bool = Field(
        False,
        description="send everything through the host's service port instead of p2p",
    )
    up: str | None = Field(None, description="limit for uploads, such as '5mbit'")

    @field_validator("up")
    @classmethod
    def _check_rate(cls, up: str | None) -> str | None:
        if up is not None:
            bytes_per_s(up)
        return up


class SidecarOptions(_LinkConfig):
    """The settings of the process that exchanges the weights of a `decentra.Swarm`.

    Attributes:
        dir: The state directory. Default: one for this run and name in the user's state.
        experts: The experts to train. Default: the host chooses.
        listen: The multiaddresses to listen on. With none, the peer opens no port.
        announce: The multiaddresses at which others reach a forwarded port.
        through_host: Use no p2p, only the host's service port.
        up: A limit on the upload rate, such as "5mbit".
        wait_s: How long to try for the first contact.
        verbose: Print every event.
        log_json: Print events as JSON lines.

    Raises:
        ValueError: A setting is unknown or invalid.
    """

    wait_s: float | None = Field(None, ge=0, allow_inf_nan=True)
    verbose: bool = False
    log_json: bool = False


class PeerConfig(_LinkConfig):
    """One machine's name, state directory, data, device and addresses. It is never shared."""

    name: str | None = Field(
        None,
        description="names the peer and its state directory; default: the invite's name, or yours",
    )
    role: Literal["trainer", "storage"] = "trainer"  # the command sets it, not the user
    device: str = Field("auto", description="such as cpu, cuda:1 or mps; auto takes the best one")
    ranks: int | None = Field(
        None,
        ge=1,
        le=64,
        description="processes that train on this machine; default: one for each GPU",
    )
    strategy: Literal["ddp", "fsdp"] | None = Field(
        None,
        description="how several ranks hold the model; default: ddp where it fits",
    )
    max_restarts: int = Field(3, ge=0, description="how often the ranks start again if one dies")
    num_experts: int | None = Field(
        None,
        ge=0,
        description="how many experts to train; default: the manifest's number",
    )
    data: tuple[str, ...] = Field(
        (),
        description="files or folders of text, JSONL or Parquet; default: the run's dataset",
    )
    eval_data: tuple[str, ...] = Field(
        (),
        description="rows to validate on, or 'none'; default: a tenth of the data is held out",
    )
    columns: ColumnMap | None = Field(
        None,
        description="what the columns of the data mean, such as 'prompt=Question,answer=Answer'",
    )
    dataset: str | None = Field(
        None,
        description="where to read the run's dataset: its URL, a mirror, or a folder with a copy",
    )
    sft: dict[str, Any] = Field(
        default_factory=dict,
        description="arguments of trl.SFTConfig, which override the run's",
    )
    trust_tokenizer: bool = Field(
        False,
        description="use a run's tokenizer and chat template even if they differ from the Hub's",
    )
    bits: Literal[32, 16, 8, 4] | None = Field(
        None,
        description="precision of frozen weights; default: the run's, or the highest that fits",
    )
    max_steps: int | None = Field(
        None,
        ge=1,
        description="stop after this many steps, and leave once the other peers have them",
    )

    @model_validator(mode="after")
    def _check(self) -> PeerConfig:
        if self.columns is not None and not self.data:
            raise ValueError("columns describes this peer's own rows: give them with --data")
        if self.eval_data and not self.data:
            raise ValueError("eval_data goes with this peer's own rows: give them with --data")
        if NO_EVAL_DATA in self.eval_data and len(self.eval_data) > 1:
            raise ValueError(f"eval_data: expected either files or '{NO_EVAL_DATA}', got both")
        return self

    @field_validator("name")
    @classmethod
    def _normalise_name(cls, name: str | None) -> str | None:
        if name is None:
            return None
        # Some keyboards write one letter as two characters.
        name = unicodedata.normalize("NFC", name.strip())
        if not _is_safe_in_paths(name):
            raise ValueError(
                f'expected 1 to {MAX_NAME_CHARS} characters, without / \\ < > : " | ? *, '
                "the first one neither a dot nor a hyphen"
            )
        return name

    @property
    def locations(self) -> list[str]:
        """All files and folders of rows that it reads."""
        return [*self.data, *(each for each in self.eval_data if each != NO_EVAL_DATA)]

    @property
    def has_own_end(self) -> bool:
        """Whether the peer leaves after its own number of steps or epochs, without waiting."""
        return bool(self.max_steps or self.sft.keys() & {"max_steps", "num_train_epochs"})

    @property
    def peer_name(self) -> str:
        """The name that other peers see, which also names the default state directory."""
        return self.name or "peer"


def _is_safe_in_paths(name: str) -> bool:
    if not 1 <= len(name) <= MAX_NAME_CHARS or len(name.encode()) > MAX_NAME_BYTES:
        return False
    if name.startswith((".", "-")):
        return False
    return name.isprintable() and _RESERVED_IN_PATHS.isdisjoint(name)
