"""The sections of a manifest. Each is a table in `run.toml`."""

from __future__ import annotations

import math
import re
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, JsonValue, model_validator

from decentra.ids import MAX_EXPERTS, Digest

MAX_COUNT = 1 << 50  # the product of a few such counts still fits a float
MIN_UPLINK_BYTES_PER_S = 1000
DEFAULT_LR_DECAY = 0.25
DEFAULT_LR_FLOOR = 0.1
# With fewer rounds, the same tokens give a clearly higher loss (tests/bench/LOG.md, "how many
# rounds").
MIN_PRETRAINING_ROUNDS = 100
DEFAULT_SLICES = 20
MAX_SLICES = 2000  # a snapshot has a figure for each peer and round

_BIT_RATE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([kmg])bit", re.IGNORECASE)
_BITS_PER_UNIT = {"k": 1e3, "m": 1e6, "g": 1e9}

Count = Annotated[int, Field(le=MAX_COUNT)]
_Identifier = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,63}$")]
Bits = Literal[32, 16, 8, 4]
# From the densest to the sparsest.
CodecName = Literal[
    "fp32", "int8", "int4", "int2", "topk512", "topk256", "topk128", "topk64", "topk32", "topk16"
]


def bytes_per_s(text: str) -> float:
    """Converts a link's speed, such as "5mbit", to bytes per second.

    Raises:
        ValueError: The text is not a speed, or the speed is below 8kbit.
    """
    match = _BIT_RATE.fullmatch(text)
    if match is not None:
        number, unit = match.groups()
        rate = float(number) * _BITS_PER_UNIT[unit.lower()] / 8
        if rate >= MIN_UPLINK_BYTES_PER_S:
            return rate
    raise ValueError("up: expected 8kbit or more, such as 5mbit; slower transfers time out")


class FrozenConfig(BaseModel):
    """An immutable configuration that refuses unknown keys and numbers that are not finite."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        ser_json_inf_nan="strings",
        allow_inf_nan=False,
    )


class ModelSize(FrozenConfig):
    """The counts from which `devices.forecast` computes a run's memory, disk and traffic."""

    dense_parameters: Count = Field(0, ge=0, description="parameters outside the experts")
    quantizable_parameters: Count = Field(0, ge=0, description="dense parameters in linear layers")
    expert_parameters: Count = Field(0, ge=0, description="parameters of all experts in all layers")
    active_parameters: Count = Field(0, ge=0, description="parameters that one token uses")
    num_layers: Count = Field(1, ge=1)
    hidden_size: Count = Field(0, ge=0)
    num_heads: Count = Field(0, ge=0, description="attention heads of a layer")
    vocab_size: Count = Field(256, ge=2)
    layer_activations: Count = Field(0, ge=0, description="activations per token and layer")
    possible_bits: tuple[Bits, ...] = Field(
        (),
        max_length=4,
        description="for a quantised checkpoint: the precisions in which it loads, highest first",
    )
    trainable_dense: Count = Field(0, ge=0, description="values in the log that all peers train")
    trainable_experts: Count = Field(
        0, ge=0, description="values in the log that belong to experts"
    )
    dense_delta_bytes: Count = Field(0, ge=0, description="an encoded delta of the dense values")
    expert_delta_bytes: Count = Field(0, ge=0, description="an encoded delta of all experts")

    @property
    def trainable_bytes(self) -> int:
        """The size of one copy of the weights in the log, which are fp32."""
        return 4 * (self.trainable_dense + self.trainable_experts)


class ModelSpec(FrozenConfig):
    """The run's model. Users set `config`, `early_exits` and `bits`; `init` computes the rest."""

    config: dict[str, JsonValue] = Field(
        default_factory=dict,
        description="from scratch: a config.json of transformers, or changes to the default one",
    )
    layout: Digest | None = Field(
        None,
        description="digest of the names and shapes of the tensors in the log",
    )
    num_experts: int = Field(
        1,
        ge=1,
        le=MAX_EXPERTS,
        description="experts per layer; with 1, all peers train the same weights",
    )
    is_pretrained: bool = Field(False, description="the run began with trained weights")
    has_new_adapter: bool = Field(
        False,
        description="the run began with an adapter without effect, whose weights peers compute",
    )
    early_exits: bool = Field(
        False,
        description="also train early exits, so that the first layers are a smaller model",
    )
    bits: Bits | None = Field(
        None, description="precision of all peers' frozen weights; default: as many as fit each"
    )
    size: ModelSize = ModelSize()


class RoundSpec(FrozenConfig):
    """The timing of the outer loop. Times are in seconds."""

    inner_steps: int = Field(
        5,
        ge=1,
        le=100_000,
        description="async: inner steps between two outer steps (H in DiLoCo)",
    )
    up: str = Field(
        "10mbit", description="a typical peer's uplink; async rounds use at most half of it"
    )
    host_up: str | None = Field(
        None, description="the host's uplink, for forecasts; default: that of the peers"
    )
    host_cores: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="the host's cores, for forecasts; default: as many as it can use",
    )
    min_interval_s: float | None = Field(
        None,
        ge=0,
        description="async: minimum time between rounds; default: from the uplink",
    )
    straggler_timeout_s: float = Field(
        60.0,
        gt=0,
        description="async: maximum time that a reducer waits for missing deltas",
    )
    heartbeat_s: float = Field(
        5.0, gt=0, description="time between two reports of a peer to the host"
    )
    lease_s: float = Field(
        15.0,
        gt=0,
        description="a peer that has been silent for this long counts as absent",
    )
    rollback_timeout_s: float = Field(
        60.0,
        gt=0,
        description="the run rolls back if no peer has given the host its weights for this long",
    )
    history_bytes: Count = Field(
        4_000_000_000,
        ge=0,
        description="sync: the host keeps the updates of the first rounds up to this size, for "
        "'rollback --to' and 'pull --round'",
    )

    @model_validator(mode="after")
    def _check(self) -> RoundSpec:
        bytes_per_s(self.up)
        bytes_per_s(self.host_uplink)
        if self.lease_s < 2 * self.heartbeat_s:
            raise ValueError(
                f"lease_s {self.lease_s:g} is less than two heartbeats of {self.heartbeat_s:g} s"
            )
        return self

    @property
    def host_uplink(self) -> str:
        """The uplink that forecasts assume for the host."""
        return self.host_up or self.up


class InnerSpec(FrozenConfig):
    """The optimizer of the peers of a recipe run. Its rate and other arguments are in `sft`."""

    optimizer: Literal["adamw", "orthogonal_adamw"] = Field(
        "adamw",
        description="orthogonal_adamw, the default in pretraining, makes steps nearly orthogonal",
    )
    replay: bool = Field(
        False,
        description="against forgetting, keep the model near the base model on texts that the "
        "base model wrote. Default: on for a new adapter in a sync run",
    )
    lr_decay: float | None = Field(
        None,
        ge=0,
        le=1,
        description="the last fraction of the budget, in which the default scheduler decays the "
        f"learning rate linearly; default: {DEFAULT_LR_DECAY}",
    )
    lr_floor: float | None = Field(
        None,
        ge=0,
        le=1,
        description="the learning rate at the end of that decay, as a fraction of the peak; "
        f"default: {DEFAULT_LR_FLOOR}",
    )

    @property
    def decay_fraction(self) -> float:
        """`lr_decay`, or its default."""
        return DEFAULT_LR_DECAY if self.lr_decay is None else self.lr_decay

    @property
    def floor_fraction(self) -> float:
        """`lr_floor`, or its default."""
        return DEFAULT_LR_FLOOR if self.lr_floor is None else self.lr_floor


class OuterSpec(FrozenConfig):
    """The outer optimizer, with which a reducer turns deltas into an update, and the clipping."""

    optimizer: _Identifier = Field(
        "mean",
        description="mean, whitened_mean, adaptive_sum, whitened_sum, nesterov or an installed one",
    )
    lr: float | None = Field(
        None, gt=0, le=10, description="outer learning rate; default: the optimizer's"
    )
    options: dict[_Identifier, bool | int | float | str | None] = Field(
        default_factory=dict,
        max_length=32,
        description="the optimizer's other settings, such as momentum",
    )
    clipping: bool = Field(
        True,
        description="limit each peer's influence; false: the peers trust each other",
    )
    max_weight: float = Field(
        2.0,
        ge=1,
        le=1e6,
        description="a peer's rows or tokens count up to this multiple of the median peer's",
    )

    @model_validator(mode="after")
    def _check(self) -> OuterSpec:
        if "lr" in self.options:
            raise ValueError("options.lr: write outer.lr instead")
        return self

    @property
    def is_run_by_peers(self) -> bool:
        """Whether trusted peers may reduce. Only the host has a state, or a package's optimizer."""
        return self.optimizer in ("mean", "whitened_mean")


class CodecSpec(FrozenConfig):
    """The compression of deltas and updates."""

    name: CodecName | None = Field(
        None,
        description="codec of deltas; default: chosen from the uplink. With int2, a fragment with "
        "embeddings whose width is no multiple of 128 takes int4",
    )
    experts: CodecName | None = Field(
        None, description="codec of the experts' deltas; default: that of the other deltas"
    )
    updates: CodecName | None = Field(
        None,
        description="codec of updates; default: the sparsest codec among an update's deltas, "
        "or int8 for own loops in a sync run of up to 6 rounds",
    )
    error_decay: float = Field(
        0.0,
        ge=0,
        le=1,
        description="async: the fraction of its unmerged work that a trainer discards with each "
        "delta, so that peers do not drift apart; a sole trainer discards none. With 0, all work "
        "is merged in the end",
    )


class PlacementSpec(FrozenConfig):
    """The placement of experts on peers."""

    num_shares: int | None = Field(
        None,
        ge=1,
        le=MAX_EXPERTS,
        description="split the experts into this many fixed shares; default: experts can move",
    )
    experts_per_peer: int | None = Field(
        None,
        ge=1,
        le=MAX_EXPERTS,
        description="default: in pretraining, as many as a GPU of 12 GiB and the uplink allow; for "
        "an adapter in a sync run, as many as the uplink allows; else an even share",
    )
    adoption_timeout_s: float = Field(
        120.0,
        gt=0,
        description="async: an expert that no peer has trained for this long moves to another peer",
    )

    @property
    def has_fixed_shares(self) -> bool:
        """Whether a peer keeps its experts for good, because they hold its data."""
        return self.num_shares is not None


class AdmissionSpec(FrozenConfig):
    """The rules for admitting peers."""

    mode: Literal["open", "invited"] = Field(
        "invited",
        description="open: the run's address is enough to join; invited: each peer needs an invite",
    )
    max_peers: int = Field(
        64, ge=1, le=4096, description="the most peers that are connected at once, beside the host"
    )


class StopSpec(FrozenConfig):
    """The run's budget. When it is used up, peers send their last deltas and leave.

    It counts from the start of the run. `decentra stage` replaces it in an async recipe run, and in
    other runs it counts again from each `decentra resume`.
    """

    epochs: float | None = Field(
        None,
        ge=1e-3,
        le=1e5,
        description="sync: passes of each peer over its own rows; each round takes a slice of them",
    )
    rounds: int | None = Field(None, ge=1, description="the number of rounds (see --rounds)")
    tokens: int | None = Field(None, ge=1, description="async: tokens that all peers trained on")
    min_rounds: int | None = Field(
        None,
        ge=1,
        le=MAX_COUNT,
        description="async: the run continues at least until this round; default: "
        f"{MIN_PRETRAINING_ROUNDS} in pretraining on a public dataset, unless you give a budget",
    )
    peers: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="nothing is merged before this many trainers have come; "
        "default in a sync run: the invited names, or else 2",
    )
    patience_s: float | None = Field(
        None,
        gt=0,
        le=1e8,
        description="sync: excuse a peer that is disconnected this long; default: never",
    )

    @property
    def has_budget(self) -> bool:
        """Whether the run ends after some amount of training."""
        return (self.epochs, self.rounds, self.tokens) != (None, None, None)

    @property
    def num_slices(self) -> int:
        """The rounds into which each peer cuts its epochs."""
        return self.rounds or DEFAULT_SLICES

    def limits_only(self) -> StopSpec:
        """Returns the budget of an async run, without the settings about its peers."""
        return StopSpec(rounds=self.rounds, tokens=self.tokens, min_rounds=self.min_rounds)

    def progress(self, num_rounds: float, num_tokens: float) -> float:
        """Returns the fraction of the budget that these counts are; 0 without a budget.

        The nearer of `rounds` and `tokens` counts, unless `min_rounds` ends later.
        """
        by_rounds = num_rounds / (self.rounds or math.inf)
        by_tokens = num_tokens / (self.tokens or math.inf)
        by_min_rounds = num_rounds / self.min_rounds if self.min_rounds else math.inf
        return min(max(by_rounds, by_tokens), by_min_rounds)

    def expected_rounds(self, round_tokens: float) -> float:
        """Returns the rounds that use up an async budget, if each has this many tokens."""
        by_tokens = min(self.tokens, MAX_COUNT) / round_tokens if self.tokens else math.inf
        by_rounds = min(self.rounds, MAX_COUNT) if self.rounds else math.inf
        return max(min(by_rounds, by_tokens), self.min_rounds or 0)
