"""The messages between peers and the averaging service. No I/O, no clock, no randomness.

Peers report facts. The service sends the entries of the log, each once and in order, and state: the
newest plan, and the newest view of each peer. A peer acts on the difference between that state and
its own, so lost messages, restarts and newcomers need no messages of their own.

Every field has a type with bounds, see `bounds`.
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
from decentra.protocol.shards import ShardReport

NO_PEER = PeerId("")
NO_DIGEST = Digest("")
NO_ENTRY_HASH = Digest("0" * 64)  # stands for the entry before the first one
NO_CHANGE = Magnitude()


class Role(StrEnum):
    """A trainer trains, a storage peer stores and serves, and an observer only reads."""

    TRAINER = "trainer"
    STORAGE = "storage"
    OBSERVER = "observer"

    @property
    def noun(self) -> str:
        """The role for a sentence, such as "an observer"."""
        nouns = {"trainer": "a trainer", "storage": "a storage peer", "observer": "an observer"}
        return nouns[self.value]


class Route(StrEnum):
    """The way between a peer and the other peers that reduce its deltas."""

    DIRECT = "direct"
    RELAYED = "relayed"
    THROUGH_HOST = "through host"  # the host reduces them


@dataclass(frozen=True, slots=True, order=True)
class Term:
    """One period in which one process of a host writes the log. Peers follow the highest.

    Attributes:
        generation: The number in the service's certificate. It grows with each take-over.
        service_key: The service's public key in hex, which breaks ties.
        start: Grows with each start of that service.
        id: A random label, so that two hosts from the same backup never have the same term.
    """

    generation: Count = 0
    service_key: Label = ""
    start: Count = 0
    id: Label = ""

    @property
    def host(self) -> tuple[int, str]:
        """The part that the run key certifies. It is equal for all terms of one host."""
        return self.generation, self.service_key


NO_TERM = Term()


def next_number(previous: int, wall_s: float) -> int:
    """Returns the next `Term.generation` or `Term.start`.

    It follows the Unix time, so it also exceeds the numbers that an old backup does not know.
    """
    return min(max(previous + 1, int(1000 * wall_s)), MAX_COUNT)


@dataclass(frozen=True, slots=True, order=True)
class LogPosition:
    """The newest entry of a log: its term, its number and its hash. The later one is greater."""

    term: Term = NO_TERM
    number: Count = 0
    digest: Digest = field(default=NO_ENTRY_HASH, compare=False)


@dataclass(frozen=True, slots=True)
class DeltaId:
    """Identifies a delta among those of its trainer.

    Attributes:
        process: The id of the trainer's process, which differs each time the peer starts.
        sequence_number: Grows with each delta that this process encodes.
        num_rollbacks: `log.FragmentState.num_rollbacks` of the trainer's committed weights.
        term_id: The `Term.id` of the log at the newest offer of the delta.
        round: In a sync run, the round that the delta is for; else 0.
        start: In a sync run, the `log.digest_of_all` of the weights that its slice began with.
    """

    process: Label
    sequence_number: Count
    num_rollbacks: Count = 0
    term_id: Label = ""
    round: Count = 0
    start: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class DataSize:
    """The amount of data that a trainer declares in a sync run. Nothing verifies it.

    Attributes:
        num_rows: Its rows; 0 if its loop does not know them.
        num_steps: The optimizer steps of all its epochs.
    """

    num_rows: Count
    num_steps: Count

    def steps_of(self, number: int, num_slices: int) -> range:
        """Returns the steps of a round's slice. Rounds count from 1, and steps from 0."""
        first = (number - 1) * self.num_steps // num_slices
        return range(first, number * self.num_steps // num_slices)


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """A run's counts when it was resumed, or when a stage began; all 0 at its start."""

    num_rounds: Count = 0
    num_tokens: Total = 0

    def since(self, earlier: ResumePoint) -> ResumePoint:
        """Returns the rounds and the tokens that were added after an earlier point."""
        num_rounds = max(0, self.num_rounds - earlier.num_rounds)
        return ResumePoint(num_rounds, max(0, self.num_tokens - earlier.num_tokens))


NEVER_RESUMED = ResumePoint()


# ---------------------------------------------------------------- peer -> service


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a peer's stream.

    Attributes:
        peer: The sender.
        process: See `DeltaId`.
        role: The role that it was admitted with.
        name: The name that it asks for, in case it has to be admitted again.
        addresses: Where other peers can reach it.
        position: The newest entry that it has received.
        revoked: The ids that its log has revoked.
        experts: The experts that it insists on.
        num_experts: The number of experts that it wants.
        max_held_experts: The most experts that its memory holds, if it knows that.
        has_open_port: Others can connect to it, and its owner does not limit its upload.
        has_weights: It has some weights of the run.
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
    """A delta that went into an update.

    Attributes:
        peer: Its trainer.
        delta_id: Identifies it.
        num_tokens: The tokens that it was trained on.
        is_clipped: It weighs less than its trainer claimed, see `outer.clipping`.
        kept: In a sync run, the fraction of its slice that the update has.
    """

    peer: PeerId
    delta_id: DeltaId
    num_tokens: Count
    is_clipped: bool = False
    kept: Fraction = 1.0


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """Describes an update. Its reducer sends this to the host, and the host to the service.

    Attributes:
        fragment: The fragment.
        start: `log.FragmentState.entry` before the update.
        reducer: The peer that made it.
        update: The digest of the update's packet.
        num_bytes: The size of that packet.
        included: The deltas that went into it.
        tokens: Their tokens: one count for each expert of the fragment, or one in all.
        step_fraction: See `log.Update`.
        residual: See `log.Update`.
        magnitude: The length of the update. The host measures it.
        weights: The digest of the weights after the update. The host computes it.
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
    """A peer's own account of its work since it joined the run. Nothing verifies it.

    Attributes:
        num_steps: Its training steps.
        num_tokens: The tokens of these steps, without those that it discarded as not finite.
        sent_bytes: Its upload.
        received_bytes: Its download.
        loss: Its recent training loss.
        tokens_per_s: Its recent training speed.
        state: For people, such as "training" or "fetching weights".
        expert_tokens: Experts, each with the number of tokens that were routed to it.
        max_upload_bytes_per_s: The limit on its upload in bytes per second; 0 if there is none.
        held_out_loss: The loss of the run's weights on its held-out data.
        initial_held_out_loss: The loss of the initial weights on the same data.
        held_out_round: The round (`log.num_rounds`) of the weights that it evaluated last.
        held_out_weights: The `log.digest_of_all` of those weights.
        stats: Its rows, epochs and learning rate, and more from its evaluations.
        route: The least direct way to its current reducers; None for the host, and if unknown.
        num_reduced_fragments: The fragments that it is the reducer of.
        round_steps: In an async run, its usual steps between two deltas; 0 if unknown.
        branch: The `RunState.branch` on which it measured its losses.
        is_non_finite: It has paused, because its steps keep producing NaN or infinite values.
        is_disk_full: It cannot store updates.
        rescued_round: The highest round that it keeps a copy of because the host lost it.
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
        """Returns these counters without the measurements of any weights but the initial ones."""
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
        """Those that only grow."""
        return Work(self.num_steps, self.num_tokens, self.sent_bytes, self.received_bytes)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A peer is alive, and reports its state.

    Attributes:
        position: The number of the newest entry whose weights it has; 0 if it has none yet.
        counters: Its work so far.
        is_done: It has made all its steps, and the log has their progress.
        failed_peers: The peers that have failed it lately, and itself if its disk is full.
            They do not reduce.
        stuck_weights: The fragments whose newest weights no source has given it, each with the
            digest of those that it has instead. Only the host's matter.
        progress_bytes: The bytes that its downloads have brought so far, without those that a
            source sent again and again. Only the host's matter.
        data_size: With it, a trainer enrols in a sync run.
        delivered: The trainers whose slices of the open round it stores. Only the host's matter.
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


@dataclass(frozen=True, slots=True)
class Goodbye:
    """A peer leaves, and its experts go to other trainers at once.

    Attributes:
        reason: For people.
        is_crash: Its training loop died. It may be started again, so its experts wait for
            `placement.adoption_timeout_s`, as those of a silent peer do.
    """

    TAG: ClassVar[str] = "goodbye"

    reason: ShortText
    is_crash: bool = False


PeerMessage = Hello | UpdateReport | Heartbeat | ShardReport | Goodbye


# ---------------------------------------------------------------- service -> peer


@dataclass(frozen=True, slots=True)
class SlowTrainers:
    """The trainers that no round waits for, see `pacing`.

    Attributes:
        trainers: Their ids.
        delta_tokens: The number of tokens that each of them trains on before it sends a delta.
    """

    trainers: Many[PeerId] = ()
    delta_tokens: Count = 0


@dataclass(frozen=True, slots=True)
class Plan:
    """The current reducers, and when trainers send their deltas.

    Attributes:
        reducers: The fragments that peers reduce, each with its reducer. All others are the host's.
        current_trainers: The trainers that send deltas now, if they take turns; else empty.
        slow: The trainers that send less often. They take no turns.
    """

    TAG: ClassVar[str] = "plan"

    reducers: PerFragment[tuple[FragmentId, PeerId]] = ()
    current_trainers: Many[PeerId] = ()
    slow: SlowTrainers = field(default_factory=SlowTrainers)


@dataclass(frozen=True, slots=True)
class PeerView:
    """One peer as the service sees it.

    `is_live` says whether it is present, and `experts` are those that it trains. The other fields
    are from its admission, its `Hello` and its newest `Heartbeat`.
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
        """Whether no delta is expected of this trainer, because it is done or has paused."""
        return self.is_done or self.counters.is_non_finite


@dataclass(frozen=True, slots=True)
class Share:
    """The experts that a peer owns for good, with the name that it was admitted with."""

    peer: PeerId
    name: Label
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class ClockView:
    """The run's progress, see `clock`.

    Attributes:
        progress: The fraction of the budget that is done; None if the run has no budget.
        time_left_s: An estimate of the time until the end; None while there is none.
        awaited: The names of those that have yet to deliver their slice of the open round.
        delivered: The names of those whose slices the host has stored.
        waits_for: A sentence that says whom the run waits for, and since when; or empty.
        is_held_up: An awaited peer is absent, so the wait may not end by itself.
        is_notable: The run is held up, or the round has lasted a minute.
    """

    progress: Fraction | None = None
    time_left_s: Seconds | None = None
    awaited: Many[Label] = ()
    delivered: Many[Label] = ()
    waits_for: Text = ""
    is_held_up: bool = False
    is_notable: bool = False


@dataclass(frozen=True, slots=True)
class SwarmView:
    """The state of the run and its peers, or what has changed since the previous view.

    Attributes:
        peers: All peers, or those that have changed.
        gone: Peers that left long ago, and that views leave out from now on.
        is_incremental: The view adds to the previous ones. Otherwise it replaces them.
        is_stopping: The run is ending or over.
        is_over: The run has ended.
        reason: Why the run ends.
        host: The storage peer beside the service, which every peer can reach.
        resumed: The run's counts when it last continued after its end.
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
    """The service has refused a message of the receiver, or the receiver itself.

    Attributes:
        reason: A word for programs, such as "revoked" or "malformed".
        detail: A sentence for people.
    """

    TAG: ClassVar[str] = "rejected"

    reason: Label
    detail: Text


# ---------------------------------------------------------------- service -> reader


@dataclass(frozen=True, slots=True, order=True)
class RestorePoint:
    """The weights of the whole model at the end of a round.

    Attributes:
        round: The round; 0 for the initial weights.
        entry: The number of the newest entry that has contributed to them.
        weights: Their `log.digest_of_all`.
    """

    round: Count
    entry: Count
    weights: Digest


@dataclass(frozen=True, slots=True, order=True)
class RoundCheckpoint:
    """A round that the host keeps. `index` names the blob that lists its files, a `RoundIndex`."""

    point: RestorePoint
    index: Digest


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """What the service knows of a run beyond its log and its peers, for people.

    Attributes:
        reason: What the run is doing or waits for.
        evaluations: The newest evaluation of each trainer.
        clipped: The peers with clipped deltas, and the fraction of their recent deltas that were.
        num_passes: How often the run's dataset has been read; None if it has none.
        checkpoints: The earlier rounds that `pull --round` can get, beside a sync run's history.
        is_stalled: No round has been completed for a while, and none is about to be.
        is_disk_full: The service cannot write its log.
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
    """The answer to the organiser's order "restore-points", oldest first."""

    points: Many[RestorePoint]
