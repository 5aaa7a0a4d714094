"""The sections of the manifest, each a table in `run.toml`.

Terms:
- Codec: a compression method for deltas and updates.
- Recipe run: a run that uses the built-in training script of `decentra join`.
- Budget: the length of a run, in epochs, rounds or tokens.

Field descriptions that start with "sync:" or "async:" apply only to runs in that mode.
"""

import math
import re
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, JsonValue, model_validator

from decentra.config.formats import IMPLIED
from decentra.ids import MAX_EXPERTS, Digest

MAX_COUNT = 1 << 50  # The product of a few counts of this size does not overflow a float.
MIN_UPLINK_BYTES_PER_S = 1000
DEFAULT_LR_DECAY = 0.25
DEFAULT_LR_FLOOR = 0.1
# In pretraining, a long decay to almost zero removes the noise that outer momentum amplifies.
# A decay over the whole run ends 1 % higher.
PRETRAINING_LR_DECAY = 0.7
PRETRAINING_LR_FLOOR = 0.02
# For a small model and the same tokens, fewer rounds give a clearly higher loss. Twice as many gain
# little, and double the duration of a run whose host is the bottleneck.
MIN_PRETRAINING_ROUNDS = 100
DEFAULT_SYNC_ROUNDS = 20  # The default number of rounds in a sync run.
# The maximum number of rounds in a sync run. It bounds the size of the run's state, which stores a
# value per peer and round.
MAX_SYNC_ROUNDS = 2000
MAX_PEERS = 4096
MAX_SENDERS = 256  # The report of an update lists its deltas, and must fit into one frame.

_BIT_RATE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([kmg])bit", re.IGNORECASE)
_BITS_PER_UNIT = {"k": 1e3, "m": 1e6, "g": 1e9}

Count = Annotated[int, Field(le=MAX_COUNT)]
_Identifier = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,63}$")]
Bits = Literal[32, 16, 8, 4]
# The codecs are ordered from densest to sparsest.
CodecName = Literal[
    "fp32", "int8", "int4", "int2", "topk512", "topk256", "topk128", "topk64", "topk32", "topk16"
]


def bytes_per_s(text: str) -> float:
    """Converts a bandwidth string, such as "5mbit", to bytes per second.

    Raises:
        ValueError: If the string is malformed or the bandwidth is below 8kbit.
    """
    match = _BIT_RATE.fullmatch(text)
    if match is not None:
        number, unit = match.groups()
        rate = float(number) * _BITS_PER_UNIT[unit.lower()] / 8
        if rate >= MIN_UPLINK_BYTES_PER_S:
            return rate
    raise ValueError("up: expected 8kbit or more, such as 5mbit; slower transfers time out")


class FrozenConfig(BaseModel):
    """Base class for immutable configurations that reject unknown keys and non-finite numbers."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        ser_json_inf_nan="strings",
        allow_inf_nan=False,
    )


class ModelSize(FrozenConfig):
    """The model dimensions used to estimate memory, disk usage and network traffic."""

    dense_parameters: Count = Field(0, ge=0, description="number of non-expert parameters")
    quantizable_parameters: Count = Field(
        0, ge=0, description="number of non-expert parameters in linear layers"
    )
    expert_parameters: Count = Field(
        0, ge=0, description="total number of expert parameters in all layers"
    )
    active_parameters: Count = Field(0, ge=0, description="number of active parameters per token")
    num_layers: Count = Field(1, ge=1)
    hidden_size: Count = Field(0, ge=0)
    num_heads: Count = Field(0, ge=0, description="number of attention heads per layer")
    has_eager_attention: bool = Field(
        False,
        description="whether the model lacks fused attention, and so stores its attention scores",
        exclude_if=lambda value: not value,
    )
    vocab_size: Count = Field(256, ge=2)
    layer_activations: Count = Field(
        0, ge=0, description="number of activation values per token and layer"
    )
    possible_bits: tuple[Bits, ...] = Field(
        (),
        max_length=4,
        description="precisions in which a quantized checkpoint can be loaded, highest first",
    )
    trainable_dense: Count = Field(
        0, ge=0, description="number of trainable non-expert parameters, which all peers train"
    )
    trainable_experts: Count = Field(0, ge=0, description="number of trainable expert parameters")
    dense_delta_bytes: Count = Field(
        0, ge=0, description="size in bytes of an encoded delta of the non-expert parameters"
    )
    expert_delta_bytes: Count = Field(
        0, ge=0, description="size in bytes of an encoded delta of all experts"
    )

    @property
    def trainable_bytes(self) -> int:
        """The size in bytes of one fp32 copy of the trainable parameters."""
        return 4 * (self.trainable_dense + self.trainable_experts)


class ModelSpec(FrozenConfig):
    """The model settings.

    Users set `config`, `early_exits` and `bits`. `decentra init` computes the other fields.
    """

    config: dict[str, JsonValue] = Field(
        default_factory=dict,
        description="for training from scratch: the contents of a transformers config.json, or "
        "overrides for the default config",
    )
    layout: Digest | None = Field(
        None,
        description="digest of the names and shapes of the tensors that the run synchronises",
    )
    num_experts: int = Field(
        1,
        ge=1,
        le=MAX_EXPERTS,
        description="number of experts per layer; if 1, all peers train the same weights",
    )
    is_pretrained: bool = Field(False, description="whether the run starts from pretrained weights")
    has_new_adapter: bool = Field(
        False,
        description="whether the run starts from a newly initialised adapter, which does not "
        "change the model's output and whose initial weights each peer computes locally",
    )
    early_exits: bool = Field(
        False,
        description="also train early exits, so that the first layers can be used as a smaller "
        "model",
    )
    bits: Bits | None = Field(
        None,
        description="precision of the frozen weights on all peers, in bits; default: the highest "
        "precision that fits in each peer's memory",
    )
    size: ModelSize = ModelSize()


class RoundSpec(FrozenConfig):
    """The timing of the outer loop. Times are in seconds."""

    inner_steps: int = Field(
        5,
        ge=1,
        le=100_000,
        description="async: minimum number of local steps between two outer steps (H in DiLoCo)",
    )
    up: str = Field(
        "10mbit",
        description="upload bandwidth of a typical peer; pretraining may use all of it, and "
        "other async runs use half",
    )
    host_up: str | None = Field(
        None,
        description="upload bandwidth of the host, which determines the defaults of codec.updates "
        "and rounds.max_senders; default: rounds.up",
    )
    host_cores: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="number of CPU cores on the host, used to estimate its time and memory; "
        "default: assume 4. The host itself uses all of its cores",
    )
    min_interval_s: float | None = Field(
        None,
        ge=0,
        description="async: minimum time between rounds, in seconds; default: derived from the "
        "upload bandwidth",
    )
    max_senders: int | None = Field(
        None,
        ge=3,  # clipping needs three deltas to identify an outlier
        le=MAX_SENDERS,
        description="async: maximum number of trainers that send a delta in one round, not "
        "counting slow ones; default: as many as the host can receive and merge, and at least 16",
    )
    straggler_timeout_s: float = Field(
        60.0,
        gt=0,
        description="async: maximum time that a reducer waits for stragglers' deltas, in seconds",
    )
    heartbeat_s: float = Field(
        5.0, gt=0, description="interval between a peer's heartbeats to the host, in seconds"
    )
    lease_s: float = Field(
        15.0,
        gt=0,
        description="time without a heartbeat after which a peer is considered absent, in seconds",
    )
    rollback_timeout_s: float = Field(
        60.0,
        gt=0,
        description="time that the host waits for a peer to supply weights that the host is "
        "missing, in seconds; after this timeout, the run rolls back",
    )
    history_bytes: Count = Field(
        4_000_000_000,
        ge=0,
        description="sync: maximum number of bytes that the host uses to store updates, starting "
        "from the first round, for 'rollback --to' and 'pull --round'",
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
        """The upload bandwidth that time estimates assume for the host."""
        return self.host_up or self.up


class InnerSpec(FrozenConfig):
    """The inner (local) optimizer settings of a recipe run.

    The learning rate and the other optimizer arguments are in `Manifest.sft`.
    """

    optimizer: Literal["adamw", "muon", "orthogonal_adamw"] = Field(
        "adamw",
        description="inner (local) optimizer; muon, the default in pretraining, uses Muon for "
        "hidden matrices and AdamW for the other weights; orthogonal_adamw, the default of earlier "
        "releases, is muon with three times the step in hidden matrices",
    )
    replay: bool = Field(
        False,
        description="reduce catastrophic forgetting by regularising the model towards the run's "
        "initial model on text sampled from that model; default: enabled for an adapter in a "
        "sync run",
    )
    lr_decay: float | None = Field(
        None,
        ge=0,
        le=1,
        description="final fraction of the training budget during which the default scheduler "
        f"decays the learning rate linearly; default: {PRETRAINING_LR_DECAY} in pretraining, "
        f"otherwise {DEFAULT_LR_DECAY}",
    )
    lr_floor: float | None = Field(
        None,
        ge=0,
        le=1,
        description="learning rate at the end of the decay, as a fraction of the peak value; "
        f"default: {PRETRAINING_LR_FLOOR} in pretraining, otherwise {DEFAULT_LR_FLOOR}",
    )
    min_epoch_steps: int = Field(
        IMPLIED.min_epoch_steps,
        ge=1,
        le=100_000,
        description="minimum number of steps per epoch; a peer with too few rows for this repeats "
        "them",
    )

    @property
    def decay_fraction(self) -> float:
        """The value of `lr_decay`, even if the manifest only implies it."""
        return IMPLIED.lr_decay if self.lr_decay is None else self.lr_decay

    @property
    def floor_fraction(self) -> float:
        """The value of `lr_floor`, even if the manifest only implies it."""
        return IMPLIED.lr_floor if self.lr_floor is None else self.lr_floor


# With Adam, a step changes a weight by up to the learning rate. Full fine-tuning uses at most this.
FINE_TUNING_STEP = 5e-5


class OuterSpec(FrozenConfig):
    """The settings for clipping and for the outer optimizer, which turns deltas into an update."""

    optimizer: _Identifier = Field(
        "mean",
        description="outer optimizer: mean, whitened_mean, adaptive_sum, whitened_sum, nesterov, "
        "adaptive_nesterov or the name of an optimizer from an installed package",
    )
    lr: float | None = Field(
        None, gt=0, le=10, description="outer learning rate; default: depends on the optimizer"
    )
    options: dict[_Identifier, bool | int | float | str | None] = Field(
        default_factory=dict,
        max_length=32,
        description="additional hyperparameters of the outer optimizer, such as momentum",
    )
    clipping: bool = Field(
        True,
        description="clip deltas to limit each peer's influence on the model; disable clipping "
        "only if the peers trust each other",
    )
    judges_guests: bool = Field(
        False,
        description="async: once the run has members, the deltas of its guests count only as far "
        "as they agree with the members'; default: enabled if all peers read a public dataset",
    )
    max_weight: float = Field(
        2.0,
        ge=1,
        le=1e6,
        description="maximum averaging weight of a peer (its number of rows or tokens), as a "
        "multiple of the median weight",
    )
    plausible_step: float | None = Field(
        None,
        gt=0,
        le=1e6,
        description="typical change of a weight in one optimizer step, up to which a delta is not "
        "bounded for being longer than the other peers'; default: sft.learning_rate, "
        f"{FINE_TUNING_STEP:g} if custom loops train all weights of a pretrained transformers "
        "model, and otherwise an estimate from the width of the layers",
    )

    @model_validator(mode="after")
    def _check(self) -> OuterSpec:
        if "lr" in self.options:
            raise ValueError("options.lr: set outer.lr instead")
        return self


class CodecSpec(FrozenConfig):
    """The compression settings for deltas and updates."""

    name: CodecName | None = Field(
        None,
        description="codec that compresses deltas; default: chosen based on the upload bandwidth. "
        "With int2, a fragment uses int4 if it contains embeddings whose width is not a multiple "
        "of 128",
    )
    experts: CodecName | None = Field(
        None, description="codec that compresses expert deltas; default: the same as codec.name"
    )
    updates: CodecName | None = Field(
        None,
        description="codec that compresses updates; default: the sparsest codec among the merged "
        "deltas, but in async pretraining int2 unless that lengthens a round, or else topk512, "
        "and int8 for custom training loops in a sync run of up to 6 rounds",
    )
    min_trainers: int = Field(
        0,
        ge=0,
        le=MAX_PEERS,
        description="async: while fewer peers than this train a fragment, not counting guests, its "
        "deltas use topk512 instead of a sparser codec; default: 8 if 'init' chooses such a codec",
    )
    error_decay: float = Field(
        0.0,
        ge=0,
        le=1,
        description="async: fraction of the error-feedback residual (local changes that are not "
        "merged yet) that a trainer discards with each delta, to limit drift between peers. "
        "Nothing is discarded if there is only one trainer. With 0, all changes are eventually "
        "merged",
    )


class PlacementSpec(FrozenConfig):
    """The settings for assigning MoE experts to peers."""

    num_shares: int | None = Field(
        None,
        ge=1,
        le=MAX_EXPERTS,
        description="split the experts into this many expert shares, which are permanently "
        "assigned to peers; default: experts can be reassigned between peers",
    )
    experts_per_peer: int | None = Field(
        None,
        ge=1,
        le=MAX_EXPERTS,
        description="number of experts that each peer trains; default: in pretraining, as many as "
        "fit a 12 GiB GPU; for an adapter in a sync run, as many as the upload bandwidth allows; "
        "otherwise the experts are split evenly",
    )
    fills_memory: bool = Field(
        False,
        description="whether 'decentra join' trains more than experts_per_peer experts if they "
        "fit in the peer's memory; default: enabled in pretraining with movable experts, unless "
        "you set experts_per_peer",
    )
    adoption_timeout_s: float = Field(
        120.0,
        gt=0,
        description="async: an expert is reassigned to another peer if it has not been trained "
        "for this many seconds",
    )

    @model_validator(mode="after")
    def _check(self) -> PlacementSpec:
        if self.fills_memory and self.has_fixed_shares:
            raise ValueError("fills_memory: expected movable experts; remove it, or num_shares")
        return self

    @property
    def has_fixed_shares(self) -> bool:
        """Whether experts stay with one peer, so that they keep what they learned from its data."""
        return self.num_shares is not None


class AdmissionSpec(FrozenConfig):
    """The rules for admitting peers."""

    mode: Literal["open", "invited"] = Field(
        "invited",
        description="open: anyone with the run's address can join; invited: each peer needs an "
        "invite",
    )
    max_peers: int = Field(
        64,
        ge=1,
        le=MAX_PEERS,
        description="maximum number of simultaneously connected peers, excluding the host; "
        "default: 64, or stop.peers if that is more",
    )


class StopSpec(FrozenConfig):
    """The training budget. When the budget is exhausted, peers send their final deltas and exit.

    The budget is counted from the start of the run. In an async recipe run, `decentra stage`
    replaces the budget. In other runs, each `decentra resume` restarts the count.
    """

    epochs: float | None = Field(
        None,
        ge=1e-3,
        le=1e5,
        description="sync: number of passes that each peer makes over its local data; this "
        "training is divided among the rounds",
    )
    rounds: int | None = Field(
        None, ge=1, description="number of synchronisation rounds (see --rounds)"
    )
    tokens: int | None = Field(
        None, ge=1, description="async: number of tokens to train on, summed over all peers"
    )
    min_rounds: int | None = Field(
        None,
        ge=1,
        le=MAX_COUNT,
        description="async: minimum number of rounds before the run ends; default: "
        f"{MIN_PRETRAINING_ROUNDS} in pretraining, unless you set a budget",
    )
    peers: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="number of trainers that must join before any deltas are merged; default in "
        "a sync run: the number of peers invited by name, or 2 if there are none",
    )
    patience_s: float | None = Field(
        None,
        gt=0,
        le=1e8,
        description="sync: continue without a peer that has been disconnected for this many "
        "seconds; default: wait indefinitely",
    )

    @property
    def has_budget(self) -> bool:
        """Whether a limit on epochs, rounds or tokens is set."""
        return (self.epochs, self.rounds, self.tokens) != (None, None, None)

    @property
    def num_sync_rounds(self) -> int:
        """The number of rounds in a sync run. Each peer divides its steps evenly among them."""
        return self.rounds or IMPLIED.sync_rounds

    def limits_only(self) -> StopSpec:
        """Returns a copy that contains only the async limits: rounds, tokens and min_rounds."""
        return StopSpec(rounds=self.rounds, tokens=self.tokens, min_rounds=self.min_rounds)

    def progress(self, num_rounds: float, num_tokens: float) -> float:
        """Returns the fraction of the budget used after the given rounds and tokens.

        Progress is measured against the limit that is closer to being reached, `rounds` or
        `tokens`, and is capped by the progress towards `min_rounds`. It is 0 without a budget.
        """
        by_rounds = num_rounds / (self.rounds or math.inf)
        by_tokens = num_tokens / (self.tokens or math.inf)
        by_min_rounds = num_rounds / self.min_rounds if self.min_rounds else math.inf
        return min(max(by_rounds, by_tokens), by_min_rounds)

    def expected_rounds(self, round_tokens: float) -> float:
        """Returns the number of rounds in an async budget, at `round_tokens` tokens per round."""
        by_tokens = min(self.tokens, MAX_COUNT) / round_tokens if self.tokens else math.inf
        by_rounds = min(self.rounds, MAX_COUNT) if self.rounds else math.inf
        return max(min(by_rounds, by_tokens), self.min_rounds or 0)
