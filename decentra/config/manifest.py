"""The manifest, which is the immutable configuration that all peers of a run share.

The run id is the digest of the manifest bytes exactly as `decentra init` wrote them, so adding a
setting does not change existing run ids. Earlier manifests omit a new setting, so the default of
its field must preserve their behaviour. See `formats`.

The core never reads a manifest. It follows the rules that `resolve` derives from one.

Terms:
- Recipe: the built-in training script, which `decentra join` runs.
- Codec: a compression method for deltas and updates, either dense (quantized) or sparse (top-k).
- Budget: the length of a run, in epochs, rounds or tokens.
"""

import json
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any, Literal, Self, cast

from pydantic import Field, PrivateAttr, model_validator

from decentra.config.dataset import DatasetSpec, is_pinned_hub_name
from decentra.config.expert_groups import even_shares, fixed_groups, movable_groups
from decentra.config.formats import (
    CURRENT_FORMAT,
    IMPLIED,
    Feature,
    describe_missing_feature,
    has_feature,
)
from decentra.config.sections import (
    MAX_SYNC_ROUNDS,
    AdmissionSpec,
    CodecName,
    CodecSpec,
    Count,
    FrozenConfig,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    PlacementSpec,
    RoundSpec,
    StopSpec,
    bytes_per_s,
)
from decentra.config.sft import check_shared_arguments
from decentra.errors import ConfigError
from decentra.ids import (
    Digest,
    FragmentId,
    RunId,
    compute_digest,
)

ADAPTER = "adapter/adapter_config.json"  # A run includes this file if its peers train an adapter.

Mode = Literal["sync", "async"]
_Library = Annotated[str, Field(pattern=r"^[a-z_-]{1,40}$")]
_Version = Annotated[str, Field(pattern=r"^[0-9][0-9A-Za-z.+]{0,63}$")]

MAX_LICENCE_CHARS = 100
# Earlier releases recorded this licence if nobody had chosen one.
_EARLIER_DEFAULT_LICENCE = "Apache-2.0"
MODE_DESCRIPTIONS: dict[Mode, str] = {
    "sync": "sync: each round waits for every peer, so the peers should be online together",
    "async": "async: peers can join and leave at any time",
}


class RunKind(StrEnum):
    """The way in which the peers of a run train.

    Attributes:
        RECIPE: Peers train the run's model with the built-in script of `decentra join`.
        CUSTOM: Peers use their own model and a custom training loop with `decentra.Swarm`.
    """

    RECIPE = "recipe"
    CUSTOM = "custom"


class Manifest(FrozenConfig):
    """The immutable configuration of a run. The digest of the serialized manifest is the run id."""

    format: int = Field(CURRENT_FORMAT, description="the run's format, which never changes")
    nonce: int = Field(
        0,
        ge=0,
        lt=1 << 53,
        description="random number that gives otherwise identical runs different ids",
    )
    name: str = Field(
        min_length=1, max_length=64, description="name of the run; default: the folder name"
    )
    description: str = Field(
        "", max_length=1000, description="description of the run, displayed by 'decentra show'"
    )
    licence: str = Field(
        _EARLIER_DEFAULT_LICENCE,
        max_length=MAX_LICENCE_CHARS,
        description="licence of the trained model; default: that of the base model, or unknown",
    )
    organiser: str = Field("", max_length=200, description="contact details of the organiser")
    seed: int = Field(
        0, ge=0, lt=1 << 63, description="random seed for weight initialisation and data order"
    )
    kind: RunKind = Field(
        RunKind.RECIPE, description="whether peers use the recipe or a custom training loop"
    )
    mode: Mode = Field(
        "async",
        description="sync: each round waits for all peers; async: each round merges the deltas "
        "that have arrived. See --mode",
    )
    memorise: bool = Field(
        False,
        description="train the model to memorise the data: no rows are held out, and the final "
        "model is taken from the last round. See --memorise",
    )
    allow_chats: bool = Field(
        True,
        description="whether peers may train on chats; default: true, unless the run cannot teach "
        "the model to end an answer, because its end-of-turn token is untrained",
    )
    allow_own_data: bool = Field(
        False,
        description="whether peers may train on their own --data instead of the run's public "
        "dataset; runs of formats before 15 always allow it",
    )
    truncate_rows: bool = Field(
        True,
        description="whether sft.max_length, if set, also truncates chats and completions; "
        "default: true, unless 'init' derived that length for pretraining on plain text",
    )
    model: ModelSpec = ModelSpec()
    dataset: DatasetSpec | None = Field(None, description="public dataset that the peers train on")
    rounds: RoundSpec = RoundSpec()
    inner: InnerSpec = InnerSpec()
    outer: OuterSpec = OuterSpec()
    codec: CodecSpec = CodecSpec()
    placement: PlacementSpec = PlacementSpec()
    admission: AdmissionSpec = AdmissionSpec()
    stop: StopSpec = StopSpec()
    initial_checkpoint: dict[FragmentId, Digest] = Field(
        default_factory=dict,
        description="digest of the initial weights of each fragment",
    )
    files: dict[str, tuple[Digest, ...]] = Field(
        default_factory=dict,
        description="digests of the parts into which each model file is split",
    )
    file_sizes: dict[str, Annotated[Count, Field(ge=0)]] = Field(
        default_factory=dict,
        description="size of each file in bytes; peers reject a file whose size differs",
    )
    hub: str | None = Field(
        None,
        description="owner/name@commit of the pretrained model on the Hugging Face Hub",
    )
    sft: dict[str, bool | int | float | str | None] | None = Field(
        None,
        description="arguments of trl.SFTConfig that apply to all peers",
    )
    libraries: dict[_Library, _Version] = Field(
        default_factory=dict,
        max_length=16,
        description="library versions that 'decentra init' used to build the model",
    )

    # The original bytes, or None if serializing the fields reproduces them.
    _written: bytes | None = PrivateAttr(None)

    @model_validator(mode="after")
    def _check(self) -> Manifest:
        for key, value in self.model_dump().items():
            _check_printable(key, value)
        if self.hub is not None and not is_pinned_hub_name(self.hub):
            raise ValueError(
                f"hub: expected owner/name@commit with 40 hex digits, got {self.hub!r:.80}"
            )
        check_shared_arguments(self.sft or {})
        if self.is_sync:
            self._check_sync()
        else:
            self._check_async()
        if self.kind is RunKind.CUSTOM and self.inner != InnerSpec():
            raise ValueError(
                "inner: the peers of this run use their own optimizer; remove this section"
            )
        if self.model.layout is not None:  # The experts are unknown before `decentra init` runs.
            self._check_experts()
            self._check_replay()
        return self

    def _check_replay(self) -> None:
        if self.inner.replay and not self.is_adapter:
            raise ValueError(
                "inner.replay is only for runs that train an adapter; remove this setting"
            )

    def _check_sync(self) -> None:
        if self.dataset is not None:
            raise ValueError(describe_wrong_mode("a public dataset", self.mode))
        if self.outer.judges_guests:
            raise ValueError(describe_wrong_mode("outer.judges_guests", self.mode))
        if self.stop.tokens is not None:
            raise ValueError(describe_wrong_mode("stop.tokens", self.mode))
        if self.stop.min_rounds is not None:
            raise ValueError(describe_wrong_mode("stop.min_rounds", self.mode))
        if self.codec.error_decay:
            raise ValueError(describe_wrong_mode("codec.error_decay", self.mode))
        for name in (self.codec_name, self.codec.experts or "", self.codec.updates or ""):
            if name.startswith("topk"):
                raise ValueError(describe_wrong_mode(f"the sparse codec {name}", self.mode))
        if self.stop.epochs is None:
            raise ValueError("stop.epochs: a sync run requires a number of epochs")
        if self.stop.num_sync_rounds > MAX_SYNC_ROUNDS:
            raise ValueError(describe_wrong_mode(f"stop.rounds above {MAX_SYNC_ROUNDS}", self.mode))

    def _check_async(self) -> None:
        if self.stop.epochs is not None:
            raise ValueError(describe_wrong_mode("--epochs (stop.epochs)", self.mode))
        if self.outer.judges_guests and (
            self.placement.has_fixed_shares or not self.outer.clipping
        ):
            raise ValueError("outer.judges_guests: expected outer.clipping, and movable experts")
        if self.stop.patience_s is not None:
            raise ValueError(describe_wrong_mode("--patience (stop.patience_s)", self.mode))

    def _check_experts(self) -> None:
        is_dense = self.kind is RunKind.RECIPE and not self.has_experts
        if is_dense and self.model.is_pretrained and self.placement.has_fixed_shares:
            raise ValueError("placement.num_shares: the model has no experts to assign to peers")

    # ------------------------------------------------------------ Serialisation and run id

    def with_original_bytes(self, data: bytes) -> Self:
        """Returns a copy that remembers its original bytes, so that `to_bytes` returns `data`."""
        manifest = self.model_copy()
        if data != self.to_bytes():
            manifest._written = data
        return manifest

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Returns a copy. Updating fields discards the original bytes, so the run id changes."""
        manifest = super().model_copy(update=update, deep=deep)
        if update:
            manifest._written = None
        return manifest

    def to_bytes(self) -> bytes:
        """Returns the original bytes of a parsed manifest, or otherwise JSON with sorted keys."""
        if self._written is not None:
            return self._written
        fields = self.model_dump(mode="json")
        return json.dumps(fields, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()

    def run_id(self) -> RunId:
        """Returns the digest of `to_bytes`."""
        return RunId(compute_digest(self.to_bytes()))

    # ------------------------------------------------------------ Format

    def has(self, feature: Feature) -> bool:
        """Returns whether the run's format has a feature."""
        return has_feature(self.format, feature)

    def describe_missing(self, feature: Feature) -> str:
        """Returns the reason for refusing a feature that the format lacks, or "" if it has it."""
        return "" if self.has(feature) else describe_missing_feature(feature.value, self.format)

    @property
    def chosen_licence(self) -> str | None:
        """The run's licence, or None if it may only be the default of an earlier release."""
        is_chosen = self.has(Feature.CHOSEN_LICENCE) or self.licence != _EARLIER_DEFAULT_LICENCE
        return self.licence if is_chosen else None

    # ------------------------------------------------------------ Files

    @property
    def layout_digest(self) -> Digest:
        """The digest of the layout file, which lists the tensors that the run synchronises.

        Raises:
            ConfigError: If the manifest is a draft that does not have a layout yet.
        """
        if self.model.layout is None:
            raise ConfigError(f"the manifest of '{self.name}' was not created by 'decentra init'")
        return self.model.layout

    @property
    def is_from_scratch(self) -> bool:
        """Whether this is a recipe run that starts from randomly initialised weights."""
        return self.kind is RunKind.RECIPE and not self.model.is_pretrained

    @property
    def is_pretraining(self) -> bool:
        """Whether a recipe run trains from scratch or continues pretraining on public text.

        Training an adapter on a pretrained model is not considered pretraining.
        """
        has_text = self.dataset is not None and self.dataset.is_plain_text
        is_continued = self.model.is_pretrained and has_text and not self.is_adapter
        return self.is_from_scratch or is_continued

    @property
    def accepts_own_data(self) -> bool:
        """Whether peers may train on their own data. If not, all read the public dataset."""
        is_binding = self.dataset is not None and self.has(Feature.BINDING_DATASET)
        return self.allow_own_data or not is_binding

    def check_own_data(self) -> None:
        """Raises ConfigError unless peers may train on their own data."""
        if not self.accepts_own_data:
            raise ConfigError(
                f"run '{self.name}' trains only on its public dataset, so join without --data. To "
                "read a local copy of that dataset, pass its folder as --dataset"
            )

    @property
    def has_experts(self) -> bool:
        """Whether the model of a recipe run has MoE experts that are assigned to peers."""
        return self.model.size.expert_parameters > 0

    @property
    def is_sensitive_to_bits(self) -> bool:
        """Whether a peer can hurt quality by choosing a low precision for the frozen weights.

        This is False when training from scratch, where 4-bit frozen copies of experts give the
        same quality as exact copies.
        """
        has_frozen_weights = self.is_adapter or self.has_experts
        has_choice = has_frozen_weights and not self.model.size.possible_bits
        return has_choice and not self.is_from_scratch

    @property
    def is_adapter(self) -> bool:
        """Whether peers train an adapter on a frozen base model instead of the full weights."""
        return ADAPTER in self.files

    @property
    def file_bytes(self) -> int:
        """The total size in bytes of the model files that the host serves."""
        return sum(self.file_sizes.values())

    @property
    def small_files(self) -> dict[str, tuple[Digest, ...]]:
        """The entries of `files`, excluding safetensors files and their index."""
        suffixes = (".safetensors", ".safetensors.index.json")
        return {name: parts for name, parts in self.files.items() if not name.endswith(suffixes)}

    # ------------------------------------------------------------ Training

    @property
    def is_sync(self) -> bool:
        """Whether the run is synchronous: every peer contributes to each round.

        `protocol.participation` tracks the peers that each round waits for.
        """
        return self.mode == "sync"

    @property
    def has_sparse_updates(self) -> bool:
        """Whether the updates of the dense parameters use a top-k codec."""
        return (self.codec.updates or self.codec_name).startswith("topk")

    @property
    def codec_name(self) -> CodecName:
        """The codec for deltas. `codec.experts` can override it for expert deltas."""
        if self.codec.name is not None:
            return self.codec.name
        is_slow = bytes_per_s(self.rounds.up) < bytes_per_s(IMPLIED.fast_uplink)
        is_sparse = is_slow and not self.is_sync
        return cast(CodecName, IMPLIED.sparse_codec if is_sparse else IMPLIED.dense_codec)

    @property
    def has_pretraining_loss(self) -> bool:
        """Whether peers use the loss with router z-loss and early exits, instead of TRL's loss."""
        return self.is_from_scratch or self.model.early_exits

    @property
    def sft_arguments(self) -> dict[str, Any]:
        """The run's arguments for `trl.SFTConfig`, including those that `sft` only implies."""
        return {**IMPLIED.sft, **(self.sft or {})}

    @property
    def batch_size(self) -> int:
        """The number of rows per batch on each rank, unless a peer overrides it."""
        return int(self.sft_arguments["per_device_train_batch_size"])

    @property
    def max_length(self) -> int:
        """The maximum sequence length in tokens, unless a peer overrides it.

        If the length follows the data, this is the length of a window of plain text. Forecasts
        assume it, although a chat may be longer.
        """
        return int(self.sft_arguments["max_length"] or IMPLIED.sft["max_length"])

    def has_dynamic_length(self, overrides: Mapping[str, Any]) -> bool:
        """Returns whether a peer with these `trl.SFTConfig` arguments keeps its rows whole."""
        run_length = self.sft_arguments["max_length"] if self.truncate_rows else None
        return self.has(Feature.DYNAMIC_LENGTH) and overrides.get("max_length", run_length) is None

    @property
    def repeats_rows(self) -> bool:
        """Whether the recipe repeats rows to fill an epoch, instead of making exactly one pass."""
        return self.kind is RunKind.RECIPE and self.inner.min_epoch_steps > 1

    @property
    def min_epoch_rows(self) -> int:
        """The number of rows to which a peer with the run's batch size fills each epoch."""
        step_rows = self.batch_size * int(self.sft_arguments["gradient_accumulation_steps"])
        return self.inner.min_epoch_steps * step_rows if self.repeats_rows else 1

    @property
    def step_tokens(self) -> int:
        """The tokens per optimizer step of one peer, assuming full-length rows and no overrides."""
        num_micro_batches = int(self.sft_arguments["gradient_accumulation_steps"])
        return self.batch_size * num_micro_batches * self.max_length

    @property
    def inner_lr(self) -> float | None:
        """The peak inner learning rate, or None if the peers use their own optimizers."""
        lr = (self.sft or {}).get("learning_rate")
        if isinstance(lr, float) and lr > 0:
            return lr
        return None

    # ------------------------------------------------------------ Experts

    @property
    def experts_per_peer(self) -> int:
        """The default number of experts per peer (the largest, if expert shares differ in size)."""
        num_experts = self.model.num_experts
        largest_share = even_shares(num_experts, self.placement)[0]
        return min(self.placement.experts_per_peer or len(largest_share), num_experts)

    @property
    def counts_routed_tokens(self) -> bool:
        """Whether an expert's delta is weighted by its routed tokens instead of by all tokens."""
        is_movable = self.has_experts and not self.placement.has_fixed_shares
        return is_movable and self.kind is RunKind.RECIPE

    def share_sizes(self, min_experts: int, max_experts: int) -> list[int]:
        """Returns candidate share sizes from `min_experts` to `max_experts`, in ascending order.

        The result contains both bounds and every multiple of the group size between them.
        """
        group_size = max(map(len, self.expert_groups()))
        intermediate_sizes = [
            size for size in range(min_experts, max_experts) if size % group_size == 0
        ]
        return sorted({min_experts, *intermediate_sizes, max_experts})

    def expert_groups(self) -> tuple[tuple[int, ...], ...]:
        """Returns the groups of experts that are assigned together and sent as one fragment.

        Grouping reduces the per-round overhead for models with many experts. No group is larger
        than `experts_per_peer`, and a fixed expert share consists of whole groups.
        """
        num_experts = self.model.num_experts
        if self.placement.has_fixed_shares:
            return tuple(fixed_groups(num_experts, self.placement, self.experts_per_peer))
        return tuple(movable_groups(num_experts, self.experts_per_peer))


def describe_wrong_mode(setting: str, mode: Mode) -> str:
    """Returns the error message for a setting that is not supported in the given mode."""
    other = "async" if mode == "sync" else "sync"
    return (
        f"{setting} is only for {other} runs, and this run is {mode}. "
        f'Remove it, or use --mode {other} (in Swarm.create: mode="{other}")'
    )


def _check_printable(key: str, value: Any) -> None:
    """Raises ValueError if any string nested in `value` contains non-printable characters."""
    # Control characters could move the cursor of a peer's terminal.
    if isinstance(value, str) and not value.isprintable():
        raise ValueError(f"{key}: expected one line of printable text, got {value!r:.80}")
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        for item in value:
            _check_printable(key, item)
