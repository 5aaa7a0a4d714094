"""The two configurations: Manifest (hashed, shared by every peer of a run) and PeerConfig (local).
They never mix. No environment reads.
"""

from __future__ import annotations

import codecs
import difflib
import json
import re
import tomllib
import unicodedata
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, get_args

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    TypeAdapter,
    ValidationError,
    field_validator,
    model_validator,
)

from decentra.errors import ConfigError
from decentra.ids import (
    STATISTICS,
    Digest,
    FragmentId,
    RunId,
    consecutive_runs,
    digest_of,
    experts_of,
    module_of_fragment,
)

MAX_CONFIG_BYTES = 1 << 20
MAX_COUNT = 1 << 50  # parameters or bytes; products of a few still fit a float
MAX_DOMAIN_BYTES = 64 << 20
ADAPTER = "adapter/adapter_config.json"  # the file of a run whose peers train an adapter

Count = Annotated[int, Field(le=MAX_COUNT)]


class _Frozen(BaseModel):
    model_config = ConfigDict(
        frozen=True, extra="forbid", ser_json_inf_nan="strings", allow_inf_nan=False
    )


class RunKind(StrEnum):
    """How the peers of a run train.

    `Manifest.is_adapter` says whether they train adapters or all weights.

    Attributes:
        PRETRAIN: With decentra's own loop on windows of text, from scratch or from a checkpoint.
        FINETUNE: With TRL's `SFTTrainer`. All peers train the same weights.
        FINETUNE_EXPERTS: With TRL's `SFTTrainer`. Each peer owns a share of a mixture's experts.
        CUSTOM: With their own scripts, around `decentra.Swarm`.
    """

    PRETRAIN = "pretrain"
    FINETUNE = "finetune"
    FINETUNE_EXPERTS = "finetune-experts"
    CUSTOM = "custom"

    @property
    def is_finetuning(self) -> bool:
        """Whether peers fine-tune a pretrained model with TRL."""
        return self in (RunKind.FINETUNE, RunKind.FINETUNE_EXPERTS)


class ModelSize(_Frozen):
    """The counts from which `doctor.forecast` computes a run's memory, disk and traffic."""

    dense_parameters: Count = Field(0, ge=0, description="outside the experts")
    quantizable_parameters: Count = Field(0, ge=0, description="dense ones in linear layers")
    expert_parameters: Count = Field(0, ge=0, description="in all experts of all layers")
    num_layers: Count = Field(1, ge=1)
    hidden_size: Count = Field(0, ge=0)
    vocab_size: Count = Field(256, ge=2)
    layer_activations: Count = Field(0, ge=0, description="values that a token leaves in a layer")
    logged_dense: Count = Field(0, ge=0, description="values in the log that all peers train")
    logged_experts: Count = Field(0, ge=0, description="values in the log that belong to experts")
    dense_delta_bytes: Count = Field(0, ge=0, description="a delta of the former, encoded")
    expert_delta_bytes: Count = Field(0, ge=0, description="a delta of all experts, encoded")

    @property
    def logged_bytes(self) -> int:
        """One copy of the weights in the log, which are fp32."""
        return 4 * (self.logged_dense + self.logged_experts)


class ModelSpec(_Frozen):
    """The run's model. People set `config`; `decentra init` computes the other fields."""

    config: dict[str, JsonValue] = Field(
        default_factory=dict,
        description="from scratch: a config.json of transformers, or changes to the default one",
    )
    layout: Digest | None = Field(None, description="digest of the names and shapes in the log")
    num_experts: int = Field(1, ge=1, le=4096, description="in a layer; 1: all peers train all")
    is_pretrained: bool = Field(False, description="the run began with trained weights")
    size: ModelSize = ModelSize()


class DataSpec(_Frozen):
    """The run's texts. The manifest holds their names and digests of their held-out parts."""

    seq_len: int = Field(128, ge=2, le=1 << 20)
    domains: tuple[str, ...] = Field(
        ("code", "prose", "headers", "math"),
        max_length=64,
        description="names of the embedded domains, or free names",
    )
    bytes_per_domain: int = Field(400_000, ge=1024, le=MAX_DOMAIN_BYTES)
    held_out_bytes: int = Field(
        32_768, ge=1024, le=MAX_DOMAIN_BYTES, description="tail of each domain, not trained on"
    )
    shared_fraction: float = Field(
        0.3, ge=0, le=1, description="share of a peer's windows drawn from all domains"
    )
    held_out: dict[str, Digest] = Field(
        default_factory=dict, description="domain -> digest of its held-out bytes"
    )
    tokenizer: Digest | None = Field(
        None, description="digest of the model's tokenizer.json; null: bytes are the tokens"
    )


class TrainSpec(_Frozen):
    """The inner loop of every peer."""

    batch_size: int = Field(8, ge=1, le=65536)
    lr: float = Field(1.4e-3, gt=0, le=10)
    warmup_steps: int = Field(20, ge=0, description="counted in each peer's own steps")
    decay_fraction: float = Field(
        0.25,
        ge=0,
        lt=1,
        description="last part of a run with an end over which lr falls to a tenth",
    )
    weight_decay: float = Field(0.1, ge=0, le=10)
    beta1: float = Field(0.9, ge=0, lt=1)
    beta2: float = Field(0.95, ge=0, lt=1)
    grad_clip: float = Field(1.0, gt=0)
    z_loss_weight: float = Field(0.001, ge=0, description="router z-loss, arXiv 2202.08906, eq. 5")
    elastic: bool = Field(
        False,
        description="earlier layers also learn to answer, so the first layers are a smaller model",
    )


def bytes_per_s(text: str) -> float:
    """Bytes per second of a line such as "5mbit". Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([kmg])bit", text, re.IGNORECASE)
    rate = (
        0.0
        if found is None
        else float(found[1]) * {"k": 1e3, "m": 1e6, "g": 1e9}[found[2].lower()] / 8
    )
    if rate < 1000:
        raise ValueError(
            "up: expected 8kbit or more, such as 5mbit; with less no transfer ends in time"
        )
    return rate


class RoundSpec(_Frozen):
    """The outer loop's timing. Times are seconds."""

    inner_steps: int = Field(
        5, ge=1, le=100_000, description="H: inner steps between two outer steps of a fragment"
    )
    up: str = Field(
        "10mbit", description="a usual peer's uplink, of which packets take half at most"
    )
    every_s: float | None = Field(
        None, ge=0, description="least time between two rounds; default: as ``up`` says"
    )
    reducers: Literal["host", "peers"] | None = Field(
        None,
        description=(
            "the host or the peers merge deltas. Peers share the traffic, but a hostile one can "
            "forge updates; default: the host where a round is small"
        ),
    )
    cut_off_s: float = Field(60.0, gt=0, description="longest wait of a reducer for missing deltas")
    heartbeat_s: float = Field(5.0, gt=0)
    lease_s: float = Field(15.0, gt=0, description="a peer silent for this long is not waited for")
    merge_s: float = Field(
        20.0, gt=0, description="a witness that has not checked an update after this is replaced"
    )
    rollback_s: float = Field(
        60.0, gt=0, description="weights that no present peer has are given up after this"
    )
    overlap: bool = Field(
        True,
        description="train on during a round; false: inner steps wait for it, which idles and is never stale",
    )

    @model_validator(mode="after")
    def _check(self) -> RoundSpec:
        bytes_per_s(self.up)
        if self.lease_s < 2 * self.heartbeat_s:
            raise ValueError(
                f"lease_s {self.lease_s:g} is less than two heartbeats of {self.heartbeat_s:g} s"
            )
        return self


class OuterSpec(_Frozen):
    """A reducer's step along the merged deltas."""

    rule: Literal["orthogonal", "average"] = Field(
        "orthogonal", description="orthogonal: hidden matrices move as far in all directions"
    )
    merge: Literal["clipped", "mean", "robust"] = Field(
        "clipped",
        description=(
            "clipped: no peer outweighs two others; mean: by tokens alone, for peers that trust "
            "each other; robust: by how well the deltas' directions agree"
        ),
    )
    hostile: float = Field(
        0.375, ge=0, lt=0.5, description="robust: share of the peers that may be hostile"
    )
    lr: float = Field(
        1.0,
        gt=0,
        le=10,
        description="above 1, for rule average: from the mean of the peers' progress towards its sum",
    )

    @model_validator(mode="after")
    def _check(self) -> OuterSpec:
        if self.rule == "orthogonal" and self.lr > 1:
            raise ValueError(
                f"lr {self.lr:g} needs rule = 'average': the orthogonal step adds up what peers learnt by itself"
            )
        return self


# densest first
CodecName = Literal[
    "fp32", "int8", "int4", "int2", "topk512", "topk256", "topk128", "topk64", "topk32", "topk16"
]


class CodecSpec(_Frozen):
    """How deltas and updates are packed."""

    name: CodecName | None = Field(None, description="default: as rounds.up says")
    merged: CodecName | None = Field(
        None, description="codec of updates; default: the sparsest of the deltas that went in"
    )


class PlacementSpec(_Frozen):
    """Which peer trains which experts."""

    num_shares: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="cut the experts into this many shares, which never move; default: they move",
    )
    experts_per_peer: int | None = Field(
        None,
        ge=1,
        le=4096,
        description="default: one share where shares are fixed, else 4",
    )
    adopt_s: float = Field(
        120.0,
        gt=0,
        description="an expert that no present peer trains for this long is given to another one",
    )
    frozen_experts: tuple[int, ...] = Field(
        (), description="experts that stay as the run began; their router rows learn on"
    )

    @property
    def has_fixed_shares(self) -> bool:
        """Whether a peer keeps its experts for good, because they hold its data."""
        return self.num_shares is not None


class AdmissionSpec(_Frozen):
    mode: Literal["open", "invited"] = "invited"
    max_peers: int = Field(64, ge=1, le=4096)


class StopSpec(_Frozen):
    """The run ends at whichever comes first; peers then drain and leave."""

    rounds: int | None = Field(None, ge=1, description="confirmed rounds of the dense")
    tokens: int | None = Field(None, ge=1)
    date: float | None = Field(None, description="Unix time in seconds")


_PINNED_HUB_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}@[0-9a-f]{40}", re.ASCII)


def _between(kind: Any, least: float, most: float) -> Any:
    return Annotated[kind, Field(ge=least, le=most)]


_Name = Annotated[str, Field(pattern=r"^[a-z_]{1,40}$")]
_Token = Annotated[str, Field(max_length=200)] | None
# Arguments of trl.SFTConfig that say how to train, and their values. Others name files, devices,
# or places to send things to: these are each peer's own.
SHARED_SFT_ARGUMENTS: dict[str, Any] = {
    "learning_rate": _between(float, 0, 10),
    "lr_scheduler_type": _Name,
    "warmup_steps": _between(float, 0, 1e9),
    "weight_decay": _between(float, 0, 10),
    "max_grad_norm": _between(float, 0, 1e9),
    "adam_beta1": _between(float, 0, 1),
    "adam_beta2": _between(float, 0, 1),
    "adam_epsilon": _between(float, 0, 1),
    "per_device_train_batch_size": _between(int, 1, 65536),
    "gradient_accumulation_steps": _between(int, 1, 1024),
    "max_length": _between(int, 1, 1 << 20) | None,
    "packing": bool,
    "packing_strategy": _Name,
    "completion_only_loss": bool | None,
    "assistant_only_loss": bool,
    "label_smoothing_factor": _between(float, 0, 1),
    "neftune_noise_alpha": _between(float, 0, 1000) | None,
    "loss_type": _Name,
    "eos_token": _Token,
    "pad_token": _Token,
    "router_aux_loss_coef": _between(float, 0, 1000) | None,
}
MAX_EXPERT_GROUPS = 8  # where a peer trains enough of them
MAX_FIXED_GROUPS = 32  # with fixed shares; the end of each share may add one
DEFAULT_EXPERTS_PER_PEER = 4  # where placement moves


def is_pinned_hub_name(text: str) -> bool:
    """Whether a text is `owner/name@commit`: one version of a model on the Hugging Face Hub."""
    return _PINNED_HUB_NAME.fullmatch(text) is not None and ".." not in text


def _check_sft(arguments: dict[str, Any]) -> None:
    """Raises ValueError for an argument or a value that a run may not set for its peers."""
    for name, value in sorted(arguments.items()):
        if name not in SHARED_SFT_ARGUMENTS:
            near = difflib.get_close_matches(name, SHARED_SFT_ARGUMENTS, n=1)
            known = ", ".join(sorted(SHARED_SFT_ARGUMENTS))
            hint = f"did you mean '{near[0]}'?" if near else f"a run can set {known}"
            raise ValueError(
                f"sft.{name:.80} cannot be set for all peers; {hint}. "
                "Each peer sets others with 'join --sft'"
            )
        try:
            TypeAdapter(SHARED_SFT_ARGUMENTS[name]).validate_python(value, strict=True)
        except ValidationError as error:
            raise ValueError(f"sft.{name}: {error.errors()[0]['msg']}, got {value!r:.80}") from None


def _check_printable(value: Any, key: str) -> None:
    """Raises ValueError for text, at any depth, that could move a terminal's cursor."""
    if isinstance(value, str) and not value.isprintable():
        raise ValueError(f"{key}: expected one line of printable text, got {value!r:.80}")
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        for item in value:
            _check_printable(item, key)


def _cut_evenly(experts: tuple[int, ...], num_parts: int) -> list[tuple[int, ...]]:
    """Returns consecutive parts whose sizes differ by one at most, the larger ones first."""
    size, num_larger = divmod(len(experts), num_parts)
    starts = [index * size + min(index, num_larger) for index in range(num_parts + 1)]
    return [experts[start:end] for start, end in pairwise(starts)]


class Manifest(_Frozen):
    """The frozen contract of a run. Its digest is the run id."""

    format: Literal[2] = 2
    nonce: int = Field(
        0,
        ge=0,
        lt=1 << 53,
        description="drawn when the run is made: the same rules and weights once more are another run",
    )
    name: str = Field(min_length=1, max_length=64)
    description: str = Field("", max_length=1000)
    licence: str = Field("Apache-2.0", max_length=100)
    organiser: str = Field("", max_length=200)
    seed: int = Field(0, ge=0, lt=1 << 63)
    kind: RunKind = Field(RunKind.PRETRAIN, description="how peers train")
    model: ModelSpec = ModelSpec()
    data: DataSpec = DataSpec()
    train: TrainSpec = TrainSpec()
    rounds: RoundSpec = RoundSpec()
    outer: OuterSpec = OuterSpec()
    codec: CodecSpec = CodecSpec()
    placement: PlacementSpec = PlacementSpec()
    admission: AdmissionSpec = AdmissionSpec()
    stop: StopSpec = StopSpec()
    genesis: dict[FragmentId, Digest] = Field(
        default_factory=dict, description="fragment -> digest of its first weights"
    )
    files: dict[str, tuple[Digest, ...]] = Field(
        default_factory=dict, description="the model's files: name -> digests of its parts"
    )
    file_sizes: dict[str, Annotated[Count, Field(ge=0)]] = Field(
        default_factory=dict, description="name -> bytes; a peer refuses a file of another size"
    )
    hub: str | None = Field(
        None,
        description="owner/name@commit of the pretrained model on the Hugging Face Hub",
    )
    sft: dict[str, bool | int | float | str | None] | None = Field(
        None, description="arguments of trl.SFTConfig for all peers"
    )

    @model_validator(mode="after")
    def _check(self) -> Manifest:
        for key, value in self.model_dump().items():
            _check_printable(value, key)
        if self.hub is not None and not is_pinned_hub_name(self.hub):
            raise ValueError(
                f"hub: expected owner/name@commit with 40 hex digits, got {self.hub!r:.80}"
            )
        _check_sft(self.sft or {})
        if self.model.layout is None:  # the number of experts is not known before 'init'
            return self
        has_experts = self.model.size.expert_parameters > 0
        if self.kind.is_finetuning and has_experts != (self.kind is RunKind.FINETUNE_EXPERTS):
            raise ValueError(f"kind '{self.kind}' does not fit model.size.expert_parameters")
        if outside := [
            e for e in self.placement.frozen_experts if not 0 <= e < self.model.num_experts
        ]:
            raise ValueError(
                f"placement.frozen_experts names expert {outside[0]}; the model has experts 0 to {self.model.num_experts - 1}"
            )
        if len(set(self.placement.frozen_experts)) == self.model.num_experts:
            raise ValueError("placement.frozen_experts names all experts; leave one to train")
        return self

    def canonical_bytes(self) -> bytes:
        """UTF-8 JSON with sorted keys and no spaces: equal manifests give equal bytes."""
        fields = self.model_dump(mode="json")
        return json.dumps(fields, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()

    @property
    def layout_digest(self) -> Digest:
        """Names the file with the tensors in the log. Raises ConfigError if there is none yet."""
        if self.model.layout is None:
            raise ConfigError(f"the manifest of '{self.name}' was not made by 'decentra init'")
        return self.model.layout

    @property
    def is_adapter(self) -> bool:
        """Whether peers train adapters on a frozen model, not whole weights."""
        return ADAPTER in self.files

    @property
    def file_bytes(self) -> int:
        """The size of all files that the host serves with the model."""
        return sum(self.file_sizes.values())

    @property
    def small_files(self) -> dict[str, tuple[Digest, ...]]:
        """``storage.files`` without weights."""
        return {
            name: parts
            for name, parts in self.files.items()
            if not name.endswith((".safetensors", ".safetensors.index.json"))
        }

    @property
    def codec_name(self) -> CodecName:
        """Codec of deltas. On slow lines it is better to send the largest changes often than all of
        them rarely (tests/bench/LOG.md, 22 December 2026).
        """
        return self.codec.name or (
            "topk256" if bytes_per_s(self.rounds.up) < bytes_per_s("20mbit") else "int2"
        )

    @property
    def inner_lr(self) -> float | None:
        """The peers' highest learning rate; None where they bring their own optimizers."""
        if self.kind is RunKind.PRETRAIN:
            return self.train.lr
        rate = (self.sft or {}).get("learning_rate")
        return rate if isinstance(rate, float) and rate > 0 else None

    def outer_of(self, fragment: FragmentId) -> OuterSpec:
        """The outer optimizer of a fragment; of running statistics always the plain mean, since no
        variance may become negative.
        """
        return (
            OuterSpec(rule="average") if module_of_fragment(fragment) == STATISTICS else self.outer
        )

    def has_own_part(self, fragment: FragmentId) -> bool:
        """Whether peers keep a part of what they learn there: in experts and adapters."""
        module = module_of_fragment(fragment)
        return module != STATISTICS and (self.is_adapter or bool(experts_of(module)))

    @property
    def experts_per_peer(self) -> int:
        """The number of experts of a peer that asks for none; of unequal shares the largest."""
        if self.placement.has_fixed_shares:
            return self.default_share_size(0)
        num_wanted = self.placement.experts_per_peer or DEFAULT_EXPERTS_PER_PEER
        return min(num_wanted, self.model.num_experts)

    def default_share_size(self, owner_index: int) -> int:
        """Returns the number of experts that a new owner gets unless it asks for another.

        Args:
            owner_index: How many peers got a share before this one.
        """
        shares = self._even_shares()
        if self.placement.experts_per_peer is not None:
            return min(self.placement.experts_per_peer, sum(map(len, shares)))
        return len(shares[owner_index % len(shares)])

    def _even_shares(self) -> list[tuple[int, ...]]:
        """Cuts the experts that are not frozen into ``num_shares`` parts, none of them empty."""
        frozen = set(self.placement.frozen_experts)
        trainable = tuple(e for e in range(self.model.num_experts) if e not in frozen)
        return _cut_evenly(trainable, min(self.placement.num_shares or 1, len(trainable)))

    def _groups_of_shares(self) -> tuple[tuple[int, ...], ...]:
        """Cuts each share into groups, so that no group reaches into two shares."""
        max_size = min(self.experts_per_peer, -(-self.model.num_experts // MAX_FIXED_GROUPS))
        groups: list[tuple[int, ...]] = []
        for experts in (*self._even_shares(), self.placement.frozen_experts):
            # a fragment's name can only express neighbouring experts
            for neighbours in consecutive_runs(experts):
                groups += _cut_evenly(neighbours, -(-len(neighbours) // max_size))
        return tuple(sorted(groups))

    def expert_groups(self) -> tuple[tuple[int, ...], ...]:
        """Experts that are placed together and travel as one fragment, so that a round of 128 costs
        what one of 8 does.

        No group has more experts than a peer is to train; frozen ones, which are not trained, are
        among themselves. With fixed shares, each of the ``num_shares`` shares is whole groups.
        """
        if self.placement.has_fixed_shares:
            return self._groups_of_shares()
        size = min(self.experts_per_peer, -(-self.model.num_experts // MAX_EXPERT_GROUPS))
        frozen = set(self.placement.frozen_experts)
        groups: list[list[int]] = []
        for expert in range(self.model.num_experts):
            if (
                groups
                and len(groups[-1]) < size
                and (groups[-1][0] in frozen) == (expert in frozen)
            ):
                groups[-1].append(expert)
            else:
                groups.append([expert])
        return tuple(map(tuple, groups))

    def run_id(self) -> RunId:
        return RunId(digest_of(self.canonical_bytes()))


class PeerConfig(_Frozen):
    """Settings of one machine: identity, place on disk, data, device and addresses. Never shared."""

    name: str | None = Field(
        None,
        description="names this peer and its state directory; default: its user's or its machine's name",
    )
    dir: Path | None = Field(
        None, description="state directory; default: the user state directory by run and name"
    )
    role: Literal["trainer", "storage", "observer"] = "trainer"
    device: str = "auto"
    threads: int = Field(1, ge=1, le=1024, description="torch threads of the trainer")
    experts: tuple[int, ...] | None = Field(
        None, description="experts this peer insists on; default: placed"
    )
    num_experts: int | None = Field(
        None, ge=0, description="how many experts to train; default: the manifest's"
    )
    data: tuple[str, ...] = Field(
        (), description="files or folders of text, JSONL or Parquet; empty: embedded domains"
    )
    domain: str | None = Field(
        None, description="embedded domain this peer trains on; default: all of them"
    )
    shared_fraction: float | None = Field(
        None, ge=0, le=1, description="overrides the manifest's share of common text"
    )
    sft: dict[str, Any] = Field(
        default_factory=dict,
        description="arguments of trl.SFTConfig, in a run that fine-tunes a pretrained model",
    )
    trust_tokenizer: bool = Field(
        False, description="use a run's tokenizer and chat template where they are not the Hub's"
    )
    bits: Literal[32, 16, 8, 4] | None = Field(
        None,
        description="precision of frozen weights; default: as many as fit",
    )
    min_peers: int | None = Field(
        None,
        ge=1,
        description="wait for this number of peers before training, in a fine-tuning run",
    )
    listen: tuple[str, ...] = Field(
        ("/ip4/0.0.0.0/tcp/0",), description="p2p listen addresses; empty: outbound only"
    )
    announce: tuple[str, ...] = ()
    through_host: bool = Field(
        False, description="exchange through the host's service port alone, without p2p"
    )
    max_steps: int | None = Field(
        None, ge=1, description="done after this many steps: it leaves once the others have them"
    )
    up: str | None = Field(
        None, description="most that uploads may take of the uplink, such as '5mbit'"
    )

    @model_validator(mode="after")
    def _check(self) -> PeerConfig:
        if self.up is not None:
            bytes_per_s(self.up)
        return self

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str | None) -> str | None:
        """A name is part of a path. NFC, since some keyboards write one letter as two characters."""
        if name is None:
            return None
        name = unicodedata.normalize("NFC", name.strip())
        is_long = not 1 <= len(name) <= 64 or len(name.encode()) > 200
        if is_long or not name.isprintable() or name[0] in ".-" or set(name) & set('/\\<>:"|?*'):
            raise ValueError(
                'expected 1 to 64 characters, without / \\ < > : " | ? *, the first one neither a dot nor a hyphen'
            )
        return name

    @property
    def peer_name(self) -> str:
        """For others, and for its state directory."""
        return self.name or "peer"


M = TypeVar("M", bound=BaseModel)


def parse_config(cls: type[M], raw: dict[str, Any], where: str) -> M:
    """Validate ``raw`` as ``cls``; every problem becomes one line that names the key, what was
    expected and a near miss.
    """
    try:
        return cls.model_validate(raw)
    except ValidationError as error:
        raise ConfigError(
            f"{where}: " + "; ".join(_explain(cls, e) for e in error.errors())
        ) from None


def load_toml(cls: type[M], path: Path) -> M:
    """Read a TOML file as ``cls``. Raises ConfigError."""
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); give the path of a TOML file"
        ) from None
    try:
        raw = tomllib.loads(
            data.decode(
                "utf-16" if data[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig"
            )
        )
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: not TOML: {error}") from None
    return parse_config(cls, raw, str(path))


def manifest_from_bytes(data: bytes, where: str = "manifest") -> Manifest:
    """Parse canonical manifest bytes that came from outside. Raises ConfigError."""
    if len(data) > MAX_CONFIG_BYTES:
        raise ConfigError(f"{where}: {len(data)} bytes, a manifest has at most {MAX_CONFIG_BYTES}")
    try:
        raw = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{where}: not JSON: {error}") from None
    if not isinstance(raw, dict):
        raise ConfigError(f"{where}: expected a JSON object, got {type(raw).__name__}")
    return parse_config(Manifest, raw, where)


def _explain(cls: type[BaseModel], error: Any) -> str:
    path = [str(part) for part in error["loc"]]
    key = ".".join(path)
    if error["type"] == "extra_forbidden":
        known = _known_keys(cls, path[:-1])
        near = difflib.get_close_matches(path[-1], known, n=1)
        hint = f"did you mean '{near[0]}'?" if near else f"known keys: {', '.join(sorted(known))}"
        return f"unknown key '{key}'; {hint}"
    said = str(error["msg"]).removeprefix("Value error, ")
    return f"'{key}': {said}, got {str(error.get('input'))[:80]!r}" if key else said


def _known_keys(section: type[BaseModel], path: list[str]) -> list[str]:
    for part in path:
        annotation = section.model_fields[part].annotation
        section = next(
            one
            for one in (annotation, *get_args(annotation))
            if isinstance(one, type) and issubclass(one, BaseModel)
        )
    return list(section.model_fields)
