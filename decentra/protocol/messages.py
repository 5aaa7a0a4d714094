"""The messages that peers exchange with the service, the coordinator (gRPC server) on the host.

Terms:

- log: the run's signed, append-only log of updates and membership changes.
- term: as in Raft, the tenure of one host process.
- fragment: a group of parameters that is synchronised as a unit.
- reducer: the peer that aggregates a fragment's deltas into an update.
- packet: a serialised, compressed delta or update.
- plan: the current reducer assignment and the schedule for sending deltas.
- view: the service's summary of the run and of each peer.

Peers report their own state. The service sends each log entry once and in order, along with the
latest plan and view. Plans and views describe state instead of giving commands, and a peer
reconciles its own state with them. Lost messages, restarts and new peers therefore need no special
handling.

Every field has a bounded type (see `bounds`). This module performs no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import ClassVar

from decentra.deltas.fragments.magnitude import Magnitude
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


class Role(StrEnum):
    """A peer's role. Trainers train, storage peers store and serve data, and observers read."""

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
    THROUGH_HOST = "through host"  # the host reduces the deltas


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """The tenure of one host process as the log's writer. Peers follow the highest term.

    Attributes:
        generation: A number that increases with each failover to a new host.
        service_key: The service's public key in hex, which breaks ties.
        start: A number that increases each time the service starts.
        id: A random label, so that two hosts restored from the same backup have different terms.
    """

    generation: Count = 0
    service_key: Label = ""
    start: Count = 0
    id: Label = ""

    @property
    def host(self) -> tuple[int, str]:
        """The host's identity, as certified by the organiser. It is stable across restarts."""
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
        num_rollbacks: The fragment's rollback count in the trainer's copy of the global model. A
            later rollback invalidates the delta.
        term_id: The ID of the current term when the delta was last sent.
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

    def steps_of(self, number: int, num_slices: int) -> range:
        """Returns the local steps of round `number`. Rounds start at 1, and steps start at 0."""
        first = (number - 1) * self.num_steps // num_slices
        return range(first, number * self.num_steps // num_slices)


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """A run's round and token counts when it was resumed or a stage began. Initially both are 0."""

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
    """The first message on a peer's stream.

    Attributes:
        peer: The sender.
        process: The ID of the sender's process, which changes on each restart.
        role: The role that the peer was admitted with.
        name: The requested name, in case the peer has to be admitted again.
        addresses: The sender's network addresses.
        position: The latest log entry that the peer has received.
        revoked: The IDs of revoked peers and invites, according to the sender's copy of the log.
        experts: The specific experts that the peer requires, if any.
        num_experts: The requested number of experts, if any.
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
        is_clipped: Whether clipping reduced the delta's weight. See `outer.clipping`.
        kept: In a synchronous run, the fraction of the trainer's contribution that was merged.
    """

    peer: PeerId
    delta_id: DeltaId
    num_tokens: Count
    is_clipped: bool = False
    kept: Fraction = 1.0


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """Describes an update. The reducer sends it to the host, which forwards it to the service.

    Attributes:
        fragment: The ID of the updated fragment.
        start: The version of the weights that the update applies to, as a log entry number.
        reducer: The peer that computed the update.
        update: The digest of the update's packet.
        num_bytes: The size of that packet.
        included: The deltas that were merged into the update.
        tokens: The token count of each expert in the fragment, or a single count if the fragment
            has no experts.
        step_fraction: The factor that the update was scaled down by, or 1. Trainers send the
            remainder of their deltas later.
        residual: The digest of the compression error, which is kept for error feedback.
        magnitude: The norm of the update, measured by the host.
        weights: The digest of the weights after the update, computed by the host.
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


@dataclass(frozen=True, slots=True)
class Counters:
    """A peer's self-reported statistics since it joined the run. They are not verified.

    Attributes:
        num_steps: The number of training steps.
        num_tokens: The tokens of these steps, excluding steps that were discarded as non-finite.
        sent_bytes: The number of bytes uploaded.
        received_bytes: The number of bytes downloaded.
        loss: The recent training loss.
        tokens_per_s: The recent training throughput.
        state: A human-readable status, such as "training" or "fetching weights".
        expert_tokens: (expert, number of routed tokens) pairs.
        max_upload_bytes_per_s: The peer's upload limit; 0 if there is none.
        held_out_loss: The loss of the global model on the peer's held-out data.
        initial_held_out_loss: The loss of the initial weights on the same data.
        held_out_round: The round of the most recently evaluated global model.
        held_out_weights: The digest of that model's weights.
        stats: Further statistics, such as dataset sizes, epochs and the learning rate.
        route: The least direct route to any of the peer's current reducers; None for the host, or
            if the route is unknown.
        num_reduced_fragments: The number of fragments that the peer reduces.
        round_steps: In an asynchronous run, the typical number of local steps per delta; 0 if
            unknown.
        branch: The run's rollback count when the losses were measured.
        is_non_finite: Whether the peer has paused because its steps keep producing NaN or infinite
            values.
        is_disk_full: Whether the peer has no disk space left for updates.
        rescued_round: The round of the peer's latest rescue checkpoint, if any. A peer saves one
            when the host has lost rounds that the peer still has.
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
        """Returns a copy without the metrics that were measured on trained weights."""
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
        position: The version of the peer's weights, as a log entry number; 0 if it has no weights
            yet.
        counters: The peer's statistics.
        is_done: Whether the peer has finished all its steps and they have been committed.
        failed_peers: The peers that recently failed the sender's requests, plus the sender itself
            if its disk is full. These peers are not used as reducers.
        stuck_weights: The fragments that failed to download, each paired with the digest of the
            sender's outdated copy. Only the host's value is used.
        progress_bytes: The bytes downloaded so far, excluding retransmissions. Only the host's
            value is used.
        data_size: The amount of training data. Sending it enrols a trainer in a synchronous run.
        delivered: The trainers that have uploaded their deltas for the current round. Only the
            host's value is used.
        trained: The subset of `delivered` with non-empty deltas.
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


@dataclass(frozen=True, slots=True)
class Goodbye:
    """Announces that a peer is leaving, so that its experts can be reassigned immediately.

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
    """The trainers that rounds do not wait for. See `pacing`.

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
        reducers: (fragment, reducer) pairs. The host reduces all fragments that are not listed.
        current_trainers: With client sampling, the trainers sampled for this round. Empty if all
            trainers may send.
        slow: The trainers that send deltas less often. They are exempt from sampling.
    """

    TAG: ClassVar[str] = "plan"

    reducers: PerFragment[tuple[FragmentId, PeerId]] = ()
    current_trainers: Many[PeerId] = ()
    slow: SlowTrainers = field(default_factory=SlowTrainers)


@dataclass(frozen=True, slots=True)
class PeerView:
    """The service's view of one peer.

    `is_live` is True while the peer is connected and responsive, and `experts` lists the experts
    that it trains. The other fields come from the peer's credential, its `Hello` and its latest
    `Heartbeat`.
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
    """A peer's permanently assigned subset of the experts of an MoE model."""

    peer: PeerId
    name: Label
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class ClockView:
    """The run's progress, and the peers that it is waiting for. See `clock`.

    Attributes:
        progress: The fraction of the budget that is used; None if the run has no budget.
        time_left_s: The estimated time remaining; None if there is no estimate yet.
        awaited: The names of the trainers that have not yet uploaded their deltas for the current
            round.
        delivered: The names of the trainers that have uploaded them.
        num_trained: The number of trainers in `delivered` with non-empty deltas.
        waits_for: A sentence that describes which peers the run is waiting for, and for how long.
            Empty if the run is not waiting.
        is_held_up: Whether the run is blocked by an absent peer. The organiser may have to
            intervene.
        is_notable: Whether to highlight the wait, because the run is blocked or has waited for at
            least a minute.
    """

    progress: Fraction | None = None
    time_left_s: Seconds | None = None
    awaited: Many[Label] = ()
    delivered: Many[Label] = ()
    num_trained: Count = 0
    waits_for: Text = ""
    is_held_up: bool = False
    is_notable: bool = False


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
        host: The storage peer that runs alongside the service. Every peer can reach it.
        resumed: The run's round and token counts when it was last resumed.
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
    """A checkpoint that the host saved at the end of a round.

    Attributes:
        point: The round and its weights.
        index: The digest of the checkpoint's file list.
        commit: The log's newest commit when the round was stored.
    """

    point: RestorePoint
    index: Digest
    commit: CommitId


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """Status information for users that is not part of the log or of the peer views.

    Attributes:
        reason: A description of what the run is doing or waiting for.
        evaluations: The latest evaluation of each trainer.
        clipped: (peer, fraction of recent deltas clipped) for each peer with clipped deltas.
        num_passes: The number of epochs over the run's public dataset; None if the run has no
            dataset.
        checkpoints: The earlier rounds that are available to `pull --round`, in addition to the
            round history of a synchronous run.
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
