"""The rules of a run: the values that tell the core how to synchronise tensors.

`resolve.resolve` derives them from a manifest of any supported format. They contain no format
number and no omitted setting, and say nothing about the kind of model. They are never stored or
sent, so a field can be added, renamed or removed freely.

The budget, the learning rate and the dataset can change during a run. Read those from
`RunState.stage`.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from decentra.config.sections import CodecName
from decentra.config.stages import StageSpec
from decentra.errors import ConfigError
from decentra.ids import Digest, FragmentId, ModuleId, get_experts


@dataclass(frozen=True)
class AdmissionRules:
    """Who may join a run, and how many trainers it waits for.

    Attributes:
        is_open: Whether peers may join without an invite.
        max_peers: The maximum number of connected peers, excluding the host.
        waits_for_trainers: Whether nothing is merged until enough trainers have joined.
        num_awaited: The number of those trainers, or None if it follows from the invites.
        closing_refusal: Why the organiser cannot close the run to new peers. Empty if they can.
        promotion_refusal: Why the organiser cannot promote a guest. Empty if they can.
        has_fixed_levels: Whether only a promotion changes a peer's trust level. If not, a guest
            also becomes a member by using a member's invite, or by an exemption from clipping.
    """

    is_open: bool
    max_peers: int
    waits_for_trainers: bool
    num_awaited: int | None
    closing_refusal: str
    promotion_refusal: str
    has_fixed_levels: bool


@dataclass(frozen=True)
class TimeoutRules:
    """The timeouts that a run configures. `protocol.timing` has the fixed ones.

    Attributes:
        heartbeat_s: The interval between a peer's heartbeats.
        lease_s: The silence after which a peer is absent.
        rollback_s: How long the host waits for weights that it lacks, before the run rolls back.
    """

    heartbeat_s: float
    lease_s: float
    rollback_s: float


@dataclass(frozen=True)
class SliceRules:
    """The rounds of a synchronous run, each of which takes one slice from every participant.

    Attributes:
        num_rounds: The number of rounds in one budget.
        epochs: The number of passes that each participant makes over its data in one budget.
        patience_s: The absence after which a participant is excused, or None to wait for it.
        selects_best_round: Whether the scores may select an earlier round as the result.
        expires_invitees: Whether the rounds stop waiting for an invitee when its invite expires.
        scores_earlier_sets: Whether the log has losses on the data of earlier versions, and keeps
            a participant's scores when its validation data changes.
        branches_on_rollback: Whether a rollback to a round starts a branch. See `protocol.lineage`.
        needs_steps_in_each_round: Whether a trainer with fewer steps than rounds refuses to join a
            run of three or more. See `protocol.exposure`.
    """

    num_rounds: int
    epochs: float | None
    patience_s: float | None
    selects_best_round: bool
    expires_invitees: bool
    scores_earlier_sets: bool
    branches_on_rollback: bool
    needs_steps_in_each_round: bool


@dataclass(frozen=True)
class PacingRules:
    """The rounds of an asynchronous run, each of which takes the deltas that have arrived.

    Attributes:
        inner_steps: The minimum number of local steps between two deltas of a trainer.
        min_interval_s: The minimum time between them.
        straggler_timeout_s: The longest time that a reducer waits for a delta. In both modes, a
            trainer waits at least this long for a merge before it sends its delta again.
        sample_size: The maximum number of trainers that are sampled to send in one round.
        awaits_final_losses: Whether the run ends only after trainers have evaluated its weights.
    """

    inner_steps: int
    min_interval_s: float
    straggler_timeout_s: float
    sample_size: int
    awaits_final_losses: bool


@dataclass(frozen=True)
class AggregationRules:
    """How a round's deltas become its update.

    Attributes:
        optimizer: The name of the outer optimizer.
        optimizer_options: Its keyword arguments.
        is_reduced_by_peers: Whether trusted peers may compute updates, and pass the optimizer's
            state on to each other. Otherwise only the host does.
        discounts_stale_deltas: Whether a delta's weight is divided by the rounds that it spans.
        judges_guests: Whether the deltas of guests are judged, once the run has members.
        clips_deltas: Whether deltas are clipped relative to each other.
        max_weight: The maximum averaging weight of a peer, as a multiple of the median.
        knows_steps: Whether the number of local steps in each delta is known.
        logs_member_cosine: Whether the log records how well the members agree, for a later host.
        peak_lr: The peak inner learning rate of the first stage, if the run knows it.
        plausible_step: The typical change of a weight in one local step, if the run knows it.
    """

    optimizer: str
    optimizer_options: Mapping[str, bool | int | float | str | None]
    is_reduced_by_peers: bool
    discounts_stale_deltas: bool
    judges_guests: bool
    clips_deltas: bool
    max_weight: float
    knows_steps: bool
    logs_member_cosine: bool
    peak_lr: float | None
    plausible_step: float | None


@dataclass(frozen=True)
class LimitRules:
    """What determines the limit on the norm of a fragment's first update. See `protocol.limits`.

    Attributes:
        num_steps: The number of local steps in that update.
        expert_step_fraction: How far one step moves an expert's weight, in learning rates.
    """

    num_steps: int
    expert_step_fraction: float


@dataclass(frozen=True)
class CodecRules:
    """How deltas and updates are encoded, and which counts travel with a delta.

    Attributes:
        deltas: The codec of the deltas of all modules but experts.
        expert_deltas: The codec of the deltas of experts.
        final_deltas: The codec of a trainer's last delta, or None if it follows from the others.
        updates: The codec of the updates, or None for the sparsest one among a round's deltas.
        min_trainers: With fewer trainers, a fragment's sparse deltas use the densest sparse codec.
        error_decay: The fraction of its unmerged progress that a trainer discards with each delta.
        has_residuals: Whether a reducer adds each update's compression error to the next update.
        min_tokens: The minimum token count of a delta. With 0, a delta may be empty.
        coarse_token_divisor: A coarse delta reports its tokens divided by this. The others are
            reported with the next delta, which contains its compression error.
        reports_steps: Whether a delta states the number of local steps that it covers.
    """

    deltas: CodecName
    expert_deltas: CodecName
    final_deltas: CodecName | None
    updates: CodecName | None
    min_trainers: int
    error_decay: float
    has_residuals: bool
    min_tokens: int
    coarse_token_divisor: int
    reports_steps: bool

    def for_module(self, module: ModuleId) -> CodecName:
        """Returns the codec of a module's deltas."""
        return self.expert_deltas if get_experts(module) else self.deltas


@dataclass(frozen=True)
class ExpertRules:
    """How experts are shared out. An expert is a set of tensors that only some peers train.

    Attributes:
        num_experts: The number of experts. With 1, all peers train the same tensors.
        groups: The experts that are always assigned together.
        share_sizes: The default numbers of experts of successive owners, largest first.
        has_fixed_shares: Whether a peer owns its experts for good.
        adoption_timeout_s: How long an expert, or a shard of data, waits for its absent peer before
            another one gets it.
    """

    num_experts: int
    groups: tuple[tuple[int, ...], ...]
    share_sizes: tuple[int, ...]
    has_fixed_shares: bool
    adoption_timeout_s: float

    def share_size(self, owner_index: int = 0) -> int:
        """Returns the default number of experts of a peer that joins after this many owners."""
        return self.share_sizes[owner_index % len(self.share_sizes)]


@dataclass(frozen=True)
class WeightRules:
    """The weights that a run starts from, and how much of their history the host keeps.

    Attributes:
        initial: The digest of each fragment's initial weights.
        are_initial_computed: Whether a peer can compute those instead of downloading them.
        num_values: The number of values that the run synchronises.
        history_bytes: The disk space for all updates from round 1 on, which reproduce any round.
            It is 0 if the updates are not grouped by round.
        keeps_early_checkpoints: Whether early rounds are as likely to be wanted as recent ones.
    """

    initial: Mapping[FragmentId, Digest]
    are_initial_computed: bool
    num_values: int
    history_bytes: int
    keeps_early_checkpoints: bool


@dataclass(frozen=True)
class LinkRules:
    """The upload bandwidth that a run assumes.

    Attributes:
        peer_bytes_per_s: That of a typical peer.
        host_bytes_per_s: That of the host.
        has_host_sized_updates: Whether updates are far denser than deltas, because the host's link
            can serve them.
    """

    peer_bytes_per_s: float
    host_bytes_per_s: float
    has_host_sized_updates: bool


@dataclass(frozen=True)
class StageRules:
    """The first stage of a run, and which stages may follow it.

    Attributes:
        first: The budget, learning rate and dataset that the run starts with.
        refusal: Why the organiser cannot start another stage. Empty if they can.
        cooldown_fraction: The length of the cooldown to advise for a run that stops early, as a
            fraction of its rounds. None if the run needs none.
    """

    first: StageSpec
    refusal: str
    cooldown_fraction: float | None

    @property
    def can_change(self) -> bool:
        """Whether the organiser can change the budget, the learning rate and the dataset."""
        return not self.refusal

    def check(self, stage: StageSpec) -> None:
        """Raises ConfigError unless the run can start this stage.

        A stage may not change the kind of data that the peers agreed to train on.
        """
        if self.refusal:
            raise ConfigError(self.refusal)
        agreed = self.first.dataset
        if stage.dataset is None:
            return
        if agreed is None:
            raise ConfigError(
                "--dataset: the peers of this run train on their own files, so the run cannot "
                "switch to a public dataset. Start a new run from the pulled model instead"
            )
        if stage.dataset.is_plain_text != agreed.is_plain_text:
            expected = "plain text" if agreed.is_plain_text else "chats or questions"
            raise ConfigError(f"--dataset: expected {expected}, like the run's first dataset")


@dataclass(frozen=True)
class Rules:
    """All rules of a run. Pass a component only the parts that it uses.

    Attributes:
        name: The run's name, for messages.
        protocol_number: The number that the host announces to every caller.
        is_sync: The mode. The core reads it only to choose between the classes of the two modes.
        slices: Used by the classes of the synchronous mode.
        pacing: Used by the classes of the asynchronous mode.
        limit: None if the norm of an update is not limited.
    """

    name: str
    protocol_number: int
    is_sync: bool
    admission: AdmissionRules
    timeouts: TimeoutRules
    slices: SliceRules
    pacing: PacingRules
    aggregation: AggregationRules
    limit: LimitRules | None
    codecs: CodecRules
    experts: ExpertRules
    weights: WeightRules
    links: LinkRules
    stages: StageRules
