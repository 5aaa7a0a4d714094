"""The messages that peers exchange with the averaging service.

The host process has two components. The averaging service (or "service") is a gRPC server that
coordinates the run and writes its log. The host peer stores and serves the weights.

Peers report their own state. The service sends each log entry once and in order, along with the
latest `Plan` (who aggregates and who sends deltas) and `SwarmView` (the status of all peers). Both
are declarative, so a peer needs only the latest of each to recover from a lost message or a
restart.

In a synchronous run, each round waits for a fixed set of trainers. In an asynchronous run, trainers
send deltas at their own pace.

Terms:
- rollback: a reset of the global model, or of some of its fragments, to earlier weights.

Every field has a bounded type (see `bounds`). This module performs no I/O.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.verdicts import Verdict
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol.bounds import (
    MAX_COUNT,
    Addresses,
    Count,
    Expert,
    Fraction,
    Label,
    Loss,
    Many,
    PerExpert,
    PerFragment,
    Rate,
    Seconds,
    ShortText,
    Text,
    Total,
)
from decentra.protocol.evaluation import PeerEvaluation, TrainingStats, Work
from decentra.protocol.lineage import CommitId
from decentra.protocol.shards import ShardReport

NO_PEER = PeerId("")
NO_DIGEST = Digest("")
NO_ENTRY_HASH = Digest("0" * 64)  # the "previous hash" of the first entry
NO_CHANGE = Magnitude()

MemberCosine = Annotated[Fraction | None, Field(exclude_if=lambda value: value is None)]
GuestVerdict = Annotated[Verdict | None, Field(exclude_if=lambda value: value is None)]


class Role(StrEnum):
    """A peer's role: it trains, stores and serves the weights, or has read-only access."""

    TRAINER = "trainer"
    STORAGE = "storage"
    OBSERVER = "observer"

    @property
    def noun(self) -> str:
        """The role as a noun phrase for use in messages, such as "an observer"."""
        nouns = {"trainer": "a trainer", "storage": "a storage peer", "observer": "an observer"}
        return nouns[self.value]


class Route(StrEnum):
    """How a trainer is connected to its reducers."""

    DIRECT = "direct"
    RELAYED = "relayed"
    THROUGH_HOST = "through host"  # the host peer is the reducer


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """Identifies a term, the period from one start of the service to the next.

    Terms are ordered. If several services claim the same run, peers follow the highest term.

    Attributes:
        generation: A number that increases with each failover to a new host machine.
        service_key: The service's public key in hex. It breaks ties within a generation.
        start: A number that increases each time the service starts.
        id: A random label, so that two services restored from the same backup have different terms.
    """

    generation: Count = 0
    service_key: Label = ""
    start: Count = 0
    id: Label = ""

    @property
    def host(self) -> tuple[int, str]:
        """The generation and key that identify the service. They do not change on a restart."""
        return self.generation, self.service_key


NO_TERM = Term()


def next_number(previous: int, wall_s: float) -> int:
    """Returns the next `Term.generation` or `Term.start`.

    The number is at least the Unix time in milliseconds. It therefore keeps increasing even if
    `previous` comes from an old backup.
    """
    return min(max(previous + 1, int(1000 * wall_s)), MAX_COUNT)


@dataclass(frozen=True, slots=True, order=True)
class LogPosition:
    """The term, number and hash of a log's latest entry. Later positions compare as greater."""

    term: Term = NO_TERM
    number: Count = 0
    digest: Digest = field(default=NO_ENTRY_HASH, compare=False)


@dataclass(frozen=True, slots=True)
class DeltaId:
    """Identifies one of a trainer's deltas.

    Attributes:
        process: The id of the trainer's process, which differs each time the peer starts.
        sequence_number: Increases with each delta that the process encodes.
        num_rollbacks: The number of times that the delta's fragment had been rolled back when the
            delta was computed. A later rollback invalidates the delta.
        term_id: The service's `Term.id` at the time the delta was last sent.
        round: In a synchronous run, the round that the delta belongs to; otherwise 0.
        start: In a synchronous run, the digest of the global model at the start of the round.
    """

    process: Label
    sequence_number: Count
    num_rollbacks: Count = 0
    term_id: Label = ""
    round: Count = 0
    start: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class DataSize:
    """The amount of data that a trainer declares in a synchronous run. It is not verified.

    Attributes:
        num_rows: The number of training examples; 0 if the training loop does not report it.
        num_steps: The total number of optimizer steps over all epochs.
    """

    num_rows: Count
    num_steps: Count

    def steps_in_round(self, number: int, num_rounds: int) -> range:
        """Returns the local steps of one round, in a run with `num_rounds` rounds.

        Rounds are numbered from 1, and steps from 0.
        """
        first = (number - 1) * self.num_steps // num_rounds
        return range(first, number * self.num_steps // num_rounds)


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """A run's cumulative round and token counts at one point in time.

    It marks where a stage began or where a finished run was resumed. The budget is measured from
    this point.
    """

    num_rounds: Count = 0
    num_tokens: Total = 0

    def since(self, earlier: ResumePoint) -> ResumePoint:
        """Returns the rounds and the tokens that were added after an earlier point."""
        num_rounds = max(0, self.num_rounds - earlier.num_rounds)
        return ResumePoint(num_rounds, max(0, self.num_tokens - earlier.num_tokens))


NEVER_RESUMED = ResumePoint()


# ---------------------------------------------------------------- Peer to service


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message that a peer sends after connecting to the service.

    Attributes:
        peer: The sender.
        process: The ID of the sender's process, which changes on each restart.
        role: The role that the peer was admitted with.
        name: The display name that the peer requests. It is used if the service has to admit the
            peer again.
        addresses: The sender's network addresses.
        position: The term, number and hash of the latest log entry that the peer has received.
        revoked: The IDs of revoked peers and invites, according to the sender's copy of the log.
        experts: The indices of the MoE experts that the user selected for this peer, if any.
        num_experts: The number of experts that the user requested for this peer, if any.
        max_held_experts: The maximum number of experts that fit in the peer's memory, if known.
        has_open_port: Whether the peer accepts incoming connections and has no upload limit.
        has_weights: Whether the peer has any version of the run's weights.
    """

    TAG: ClassVar[str] = "hello"

    peer: PeerId
    process: Label
    role: Role
    name: Label
    addresses: Addresses = ()
    position: LogPosition = field(default_factory=LogPosition)
    revoked: Many[Label] = ()
    experts: PerExpert[Expert] | None = None
    num_experts: Count | None = None
    max_held_experts: Count | None = None
    has_open_port: bool = False
    has_weights: bool = False


@dataclass(frozen=True, slots=True)
class IncludedDelta:
    """A delta that was merged into an update.

    Attributes:
        peer: The trainer that sent the delta.
        delta_id: The id of the delta.
        num_tokens: The number of tokens that the delta was trained on.
        is_clipped: Whether the delta was down-weighted because its norm was an outlier. See
            `outer.clipping`.
        kept: In a synchronous run, the fraction of the trainer's work for the round that was
            merged. Below 1 if the delta was clipped or the trainer did not complete its local
            steps.
        verdict: Whether a guest's delta counts. `num_tokens` has only the tokens that do.
    """

    peer: PeerId
    delta_id: DeltaId
    num_tokens: Count
    is_clipped: bool = False
    kept: Fraction = 1.0
    verdict: GuestVerdict = None


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """Describes an update. A reducer sends it to the host peer, which relays it to the service.

    Attributes:
        fragment: The ID of the updated fragment.
        start: The base version of the update, as the number of the log entry that produced it.
        reducer: The peer that computed the update.
        update: The digest of the update's packet.
        num_bytes: The size of the update's packet.
        included: The deltas that were merged into the update.
        tokens: The number of tokens that the merged deltas were trained on. There is one count per
            expert, or a single count if the fragment has no experts.
        step_fraction: The factor by which the update was scaled down to respect the norm limit; 1
            if it was not scaled. Only this fraction of each delta is applied, and each trainer adds
            the unapplied part to its next delta.
        residual: The digest of the state that the reducer keeps for the next update, if any: the
            compression error (error feedback) and, from format 14 on, the outer momentum.
        magnitude: The norm of the update, measured by the host peer.
        weights: The digest of the fragment's weights after the update, computed by the host peer.
        member_cosine: The usual cosine between two members' deltas, by which guests are judged.
    """

    TAG: ClassVar[str] = "update-report"

    fragment: FragmentId
    start: Count
    reducer: PeerId
    update: Digest
    num_bytes: Count
    included: Many[IncludedDelta]
    tokens: PerExpert[Count]
    step_fraction: Fraction = 1.0
    residual: Digest = NO_DIGEST
    magnitude: Magnitude = NO_CHANGE
    weights: Digest = NO_DIGEST
    member_cosine: MemberCosine = None


@dataclass(frozen=True, slots=True)
class Counters:
    """A peer's self-reported statistics since it joined the run. They are not verified.

    Attributes:
        num_steps: The number of training steps.
        num_tokens: The number of tokens trained on, excluding steps that were discarded because of
            NaN or infinite values.
        sent_bytes: The number of bytes uploaded.
        received_bytes: The number of bytes downloaded.
        loss: The recent training loss.
        tokens_per_s: The recent training throughput.
        state: A human-readable status, such as "training" or "fetching weights".
        expert_tokens: (expert, number of routed tokens) pairs.
        max_upload_bytes_per_s: The peer's upload limit; 0 if there is none.
        held_out_loss: The loss of the global model on the peer's held-out data.
        initial_held_out_loss: The loss of the run's initial weights on the peer's held-out data.
        held_out_round: The round of the global model that `held_out_loss` was measured on.
        held_out_weights: The digest of the weights that `held_out_loss` was measured on.
        stats: Further statistics, such as dataset sizes, epochs and the learning rate.
        route: How the peer reaches its reducers. `RELAYED` if at least one connection uses a relay,
            `DIRECT` if none does, and `THROUGH_HOST` if the plan lists no other reducer. None for
            the host peer, or if no reducer is connected.
        num_reduced_fragments: The number of fragments for which this peer is the reducer.
        round_steps: In an asynchronous run, the typical number of local steps per delta; 0 if
            unknown.
        branch: The number of full-model rollbacks before the losses were measured. Each such
            rollback starts a new branch of the run's history, and the service ignores losses from
            other branches.
        is_non_finite: Whether the peer has paused because its steps keep producing NaN or infinite
            values.
        is_disk_full: Whether the peer has no disk space left for updates.
        rescued_round: The round of the peer's latest rescued checkpoint, if any. A host that was
            restored from an old backup lacks the newest rounds. In that case, the peer saves its
            newer weights as a checkpoint before it reloads the global model.
    """

    num_steps: Count = 0
    num_tokens: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0
    loss: Loss | None = None
    tokens_per_s: Rate = 0.0
    state: ShortText = ""
    expert_tokens: PerExpert[tuple[Expert, Count]] = ()
    max_upload_bytes_per_s: Rate = 0.0
    held_out_loss: Loss | None = None
    initial_held_out_loss: Loss | None = None
    held_out_round: Count = 0
    held_out_weights: Digest = NO_DIGEST
    stats: TrainingStats = field(default_factory=TrainingStats)
    route: Route | None = None
    num_reduced_fragments: Count = 0
    round_steps: Count = 0
    branch: Count = 0
    is_non_finite: bool = False
    is_disk_full: bool = False
    rescued_round: Count | None = None

    def without_losses(self) -> Counters:
        """Returns a copy without the losses and other metrics that depend on the weights."""
        return replace(
            self,
            loss=None,
            held_out_loss=None,
            held_out_round=0,
            held_out_weights=NO_DIGEST,
            stats=self.stats.without_losses(),
        )

    @property
    def work(self) -> Work:
        """The cumulative counters: steps, tokens and transferred bytes."""
        return Work(self.num_steps, self.num_tokens, self.sent_bytes, self.received_bytes)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A peer's periodic liveness and status report.

    Attributes:
        position: The number of the latest log entry that the peer has applied to its weights; 0 if
            it has no weights yet. Unlike `Hello.position`, it excludes entries that were received
            but not yet applied.
        counters: The peer's statistics.
        is_done: Whether the peer has finished training and all its deltas have been merged.
        failed_peers: The peers to which the sender's requests recently failed, plus the sender
            itself if its disk is full. The service does not choose these peers as reducers.
        stuck_weights: The fragments whose current weights the sender could not download, each with
            the digest of the older weights that it has. Set only by the host peer.
        progress_bytes: The number of bytes downloaded so far, excluding retransmissions. It shows
            the service that a slow download is still progressing. Set only by the host peer.
        data_size: The amount of training data. Sending it enrols a trainer in a synchronous run.
        delivered: The trainers that have uploaded their deltas for the current round of a
            synchronous run. The service ignores this field unless the sender is the host peer.
        trained: The trainers in `delivered` whose deltas are not empty.
        owes_evaluation: Whether the trainer will evaluate the final weights of an asynchronous run,
            and has not done so yet.
    """

    TAG: ClassVar[str] = "heartbeat"

    position: Count
    counters: Counters
    is_done: bool = False
    failed_peers: Many[PeerId] = ()
    stuck_weights: PerFragment[tuple[FragmentId, Digest]] = ()
    progress_bytes: Total = 0
    data_size: DataSize | None = None
    delivered: Many[PeerId] = ()
    trained: Many[PeerId] = ()
    owes_evaluation: Annotated[bool, Field(exclude_if=lambda value: not value)] = False


@dataclass(frozen=True, slots=True)
class Goodbye:
    """Announces that a peer is leaving, so that the service need not wait for a timeout.

    The peer's experts are reassigned immediately, unless it owns them (see `Share`).

    Attributes:
        reason: A human-readable explanation.
        is_crash: Whether the training loop crashed. The peer may then be restarted, so its experts
            are reassigned only after `placement.adoption_timeout_s`, as for an unresponsive peer.
    """

    TAG: ClassVar[str] = "goodbye"

    reason: ShortText
    is_crash: bool = False


PeerMessage = Hello | UpdateReport | Heartbeat | ShardReport | Goodbye


# ---------------------------------------------------------------- Service to peer


@dataclass(frozen=True, slots=True)
class SlowTrainers:
    """The stragglers of an asynchronous run. Rounds do not wait for them. See `pacing`.

    Attributes:
        trainers: The ids of the slow trainers.
        delta_tokens: The number of tokens that a slow trainer processes per delta.
    """

    trainers: Many[PeerId] = ()
    delta_tokens: Count = 0


@dataclass(frozen=True, slots=True)
class Plan:
    """The current reducer assignment and the schedule for sending deltas.

    Attributes:
        reducers: (fragment, reducer) pairs. The host peer is the reducer of all fragments that are
            not listed.
        current_trainers: With client sampling, the trainers sampled for this round. Empty if all
            trainers may send.
        slow: The stragglers, which send deltas less often. They may send even if they were not
            sampled.
    """

    TAG: ClassVar[str] = "plan"

    reducers: PerFragment[tuple[FragmentId, PeerId]] = ()
    current_trainers: Many[PeerId] = ()
    slow: SlowTrainers = field(default_factory=SlowTrainers)


@dataclass(frozen=True, slots=True)
class PeerView:
    """The status of one peer, as recorded by the service.

    `is_live` is True while the peer is connected and responsive, and `experts` lists the experts
    that it trains. `position` is the number of the latest log entry applied to its weights.
    `is_trusted` is True if it may act as a reducer. The other fields are copied from the peer's
    access credential, its `Hello` and its latest `Heartbeat`.
    """

    peer: PeerId
    name: Label
    role: Role
    is_live: bool
    process: Label = ""
    addresses: Addresses = ()
    experts: PerExpert[Expert] = ()
    counters: Counters = field(default_factory=Counters)
    position: Count = 0
    has_open_port: bool = False
    is_trusted: bool = False
    is_done: bool = False

    @property
    def is_idle(self) -> bool:
        """Whether no delta is expected from this trainer, because it is done or has paused."""
        return self.is_done or self.counters.is_non_finite


@dataclass(frozen=True, slots=True)
class Share:
    """The experts of an MoE model that one peer owns, if `placement.num_shares` is set.

    Ownership is meant for fine-tuning: a peer keeps its experts even after it leaves, because they
    were trained on its data. Without this setting, as in pretraining, experts have no owners and
    are reassigned when their trainer leaves.
    """

    peer: PeerId
    name: Label
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class ClockView:
    """The run's progress, and the peers that it is waiting for.

    Attributes:
        progress: The fraction of the run's budget (in rounds or tokens) that has been used; None if
            the run has no budget.
        time_left_s: The estimated time remaining; None if there is no estimate yet.
        awaited: The names of the trainers that have not yet uploaded their deltas for the current
            round.
        delivered: The names of the trainers that have uploaded their deltas for the current round.
        num_trained: The number of trainers in `delivered` with non-empty deltas.
        waits_for: A sentence that describes which peers the run is waiting for, and for how long.
            Empty if the run is not waiting.
        is_held_up: Whether the run is blocked by an absent peer. The organiser may have to
            intervene.
        is_notable: Whether `waits_for` should be shown prominently. True if the run is blocked or
            has been waiting for at least a minute.
        final_weights: The digest of an asynchronous run's final weights, while the run waits for
            the trainers to evaluate them. No further delta is merged.
    """

    progress: Fraction | None = None
    time_left_s: Seconds | None = None
    awaited: Many[Label] = ()
    delivered: Many[Label] = ()
    num_trained: Count = 0
    waits_for: Text = ""
    is_held_up: bool = False
    is_notable: bool = False
    final_weights: Annotated[Digest, Field(exclude_if=lambda value: not value)] = NO_DIGEST


@dataclass(frozen=True, slots=True)
class SwarmView:
    """The state of the run and its peers, either complete or as changes since the previous view.

    Attributes:
        peers: All peers, or only the changed peers if the view is incremental.
        gone: Peers that left long ago and are omitted from all later views.
        is_incremental: Whether the view updates the previous views instead of replacing them.
        is_stopping: Whether the run is ending or has ended.
        is_over: Whether the run has ended.
        reason: The reason why the run is ending.
        host: The ID of the host peer. Every peer can connect to it.
        resumed: The round and token counts at the time of the latest `decentra resume`.
        clock: The run's progress.
    """

    TAG: ClassVar[str] = "swarm-view"

    peers: Many[PeerView] = ()
    gone: Many[PeerId] = ()
    is_incremental: bool = False
    is_stopping: bool = False
    is_over: bool = False
    reason: Text = ""
    host: PeerId = NO_PEER
    resumed: ResumePoint = NEVER_RESUMED
    clock: ClockView = field(default_factory=ClockView)


@dataclass(frozen=True, slots=True)
class Rejected:
    """Notifies a peer that the service has rejected one of its messages, or the peer itself.

    Attributes:
        reason: A machine-readable code, such as "revoked" or "malformed".
        detail: A human-readable explanation.
    """

    TAG: ClassVar[str] = "rejected"

    reason: Label
    detail: Text


# ---------------------------------------------------------------- Service to client


@dataclass(frozen=True, slots=True, order=True)
class RestorePoint:
    """The weights of the full model at the end of a round.

    Attributes:
        round: The round; 0 for the initial weights.
        entry: The number of the latest log entry that contributed to the weights.
        weights: The digest of the full model's weights.
    """

    round: Count
    entry: Count
    weights: Digest


@dataclass(frozen=True, slots=True, order=True)
class RoundCheckpoint:
    """A checkpoint that was saved in the host process at the end of a round.

    Attributes:
        point: The round and the digest of its weights.
        index: The digest of the checkpoint's file list.
        commit: The latest commit (log entry with updates) when the checkpoint was saved. Unknown
            for a checkpoint from commit 98c18f43.
    """

    point: RestorePoint
    index: Digest
    commit: CommitId = field(default_factory=CommitId)


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """Status information for users that is not part of the log or of the peer views.

    Attributes:
        reason: A description of what the run is doing or waiting for.
        evaluations: The latest evaluation of each trainer.
        clipped: (peer, fraction of recent deltas clipped) for each peer with clipped deltas.
        num_passes: The number of epochs over the run's public dataset; None if the run has no
            dataset.
        checkpoints: The saved checkpoints that `decentra pull --round` can download. A synchronous
            run can also rebuild earlier rounds by replaying its stored updates; those rounds are
            not listed here.
        is_stalled: Whether no round has completed for a while and none is about to complete.
        is_disk_full: Whether the service has no disk space left for its log.
    """

    TAG: ClassVar[str] = "diagnostics"

    reason: Text = ""
    evaluations: Many[PeerEvaluation] = ()
    clipped: Many[tuple[PeerId, Fraction]] = ()
    num_passes: Rate | None = None
    checkpoints: Many[RoundCheckpoint] = ()
    is_stalled: bool = False
    is_disk_full: bool = False


@dataclass(frozen=True, slots=True)
class RestorePoints:
    """The reply to the organiser's "restore-points" command, with the oldest point first."""

    points: Many[RestorePoint]
