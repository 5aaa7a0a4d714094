"""The messages between peers and the averaging service. No I/O, no clock, no randomness.

Peers report facts. The service sends the entries of the log, each once and in order, and state: the
newest plan, and the newest view of each peer. A peer acts on the difference between that state and
its own, so lost messages, restarts and newcomers need no messages of their own.

Every field has a type with bounds, see `bounds`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import ClassVar

from decentra.fragments.magnitude import Magnitude
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol.bounds import (
    Addresses,
    Count,
    Epochs,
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
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.shards import ShardReport

NO_PEER = PeerId("")
NO_DIGEST = Digest("")
NO_CHANGE = Magnitude()


class Role(StrEnum):
    """A trainer trains, a storage peer stores, reduces and serves, and an observer only reads."""

    TRAINER = "trainer"
    STORAGE = "storage"
    OBSERVER = "observer"

    @property
    def noun(self) -> str:
        """The role for a sentence, such as "an observer"."""
        nouns = {"trainer": "a trainer", "storage": "a storage peer", "observer": "an observer"}
        return nouns[self.value]


class Route(StrEnum):
    """The path of a peer's deltas and updates between it and their reducers."""

    DIRECT = "direct"
    RELAYED = "relayed"
    THROUGH_HOST = "through host"


@dataclass(frozen=True, slots=True)
class Stamp:
    """Identifies a delta among those of its trainer.

    Attributes:
        process: The id of the trainer's process, which differs each time the peer starts.
        serial: Grows with each delta that the trainer encodes, also across restarts.
        num_rollbacks: `log.FragmentState.num_rollbacks` when the delta was encoded.
        service_process: `Plan.service_process` at the newest offer of the delta.
        epochs: The trainer's place in its rows after the delta; None if it counts no epochs.
    """

    process: Label
    serial: Count
    num_rollbacks: Count = 0
    service_process: Label = ""
    epochs: Epochs | None = None


@dataclass(frozen=True, slots=True)
class MissingWeights:
    """A peer does not have a fragment's newest weights.

    Attributes:
        fragment: The fragment.
        entry: The number of the entry whose weights the peer has instead; 0 if it has none.
        weights: The digest of those weights.
    """

    fragment: FragmentId
    entry: Count = 0
    weights: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """The counts and the Unix time at which a run was last resumed; all 0 if it never was."""

    num_rounds: Count = 0
    num_tokens: Total = 0
    time_s: Seconds = 0.0
    epochs: Epochs = 0.0


NEVER_RESUMED = ResumePoint()


# ---------------------------------------------------------------- peer -> service


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a peer's stream.

    Attributes:
        peer: The sender.
        process: See `Stamp`.
        role: The role that it was admitted with.
        name: The name that it asks for, in case it has to be admitted again.
        addresses: Where other peers can reach it.
        position: The number of the newest entry that it has received; 0 if there is none.
        entry_hash: The hash of that entry.
        experts: The experts that it insists on.
        num_experts: The number of experts that it wants.
        may_reduce: False if others cannot connect to it, or its owner limits its upload.
        missing_weights: The fragments whose newest weights it does not have.
        has_weights: It has some weights of the run.
    """

    TAG: ClassVar[str] = "hello"

    peer: PeerId
    process: Label
    role: Role
    name: Label
    addresses: Addresses = ()
    position: Count = 0
    entry_hash: Label = ""
    experts: PerExpert[Expert] | None = None
    num_experts: Count | None = None
    may_reduce: bool = True
    missing_weights: PerFragment[MissingWeights] = ()
    has_weights: bool = False


@dataclass(frozen=True, slots=True)
class IncludedDelta:
    """A delta that went into an update.

    Attributes:
        peer: Its trainer.
        stamp: Identifies it.
        num_tokens: The tokens that it was trained on.
        is_clipped: It weighs less than its trainer claimed, see `outer.clipping`.
    """

    peer: PeerId
    stamp: Stamp
    num_tokens: Count
    is_clipped: bool = False


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """A reducer has made an update of a fragment, and has it on its disk.

    Attributes:
        fragment: The fragment.
        start: The digest of the weights before the update.
        update: The digest of the update's packet.
        num_bytes: The size of that packet.
        weights: The digest of the weights after the update.
        included: The deltas that went into it.
        tokens: Their tokens: one count for each expert of the fragment, or one in all.
        error: If it is not empty, the peer could not do its work, and says why.
        took_s: The time that it took to make the update and sync it to disk.
        magnitude: The length of the update.
        step_fraction: See `log.Update`.
    """

    TAG: ClassVar[str] = "update-report"

    fragment: FragmentId
    start: Digest = NO_DIGEST
    update: Digest = NO_DIGEST
    num_bytes: Count = 0
    weights: Digest = NO_DIGEST
    included: Many[IncludedDelta] = ()
    tokens: PerExpert[Count] = ()
    error: Text = ""
    took_s: Seconds = 0.0
    magnitude: Magnitude = NO_CHANGE
    step_fraction: Fraction = 1.0


@dataclass(frozen=True, slots=True)
class WitnessReport:
    """A witness has an update on its disk, and has computed the weights after it.

    The fields are those of `UpdateReport`. With empty `weights`, the witness refuses the update
    because it is damaged or over the limit.
    """

    TAG: ClassVar[str] = "witness-report"

    fragment: FragmentId
    start: Digest
    update: Digest
    weights: Digest
    num_bytes: Count = 0
    magnitude: Magnitude = NO_CHANGE


@dataclass(frozen=True, slots=True)
class Dispute:
    """The fragment's update in this entry names a delta of the sender, but was not made of it."""

    TAG: ClassVar[str] = "dispute"

    fragment: FragmentId
    entry: Count


@dataclass(frozen=True, slots=True)
class ReducerComplaint:
    """The sender's deltas do not get into the log through this reducer."""

    TAG: ClassVar[str] = "reducer-complaint"

    reducer: PeerId
    reason: Text


@dataclass(frozen=True, slots=True)
class Counters:
    """A peer's own account of its work since it joined the run. Nothing verifies it.

    Attributes:
        num_steps: Its training steps.
        num_tokens: The tokens of these steps.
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
        stats: Its rows, epochs and learning rate, and more from its evaluations.
        route: The least direct way to its current reducers; None for the host, and if unknown.
        num_reduced_fragments: The fragments that it is the reducer of.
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
    stats: TrainingStats = field(default_factory=TrainingStats)
    route: Route | None = None
    num_reduced_fragments: Count = 0


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A peer is alive, and reports its state.

    Attributes:
        position: The number of the newest entry whose weights it has; 0 if it has none yet.
        counters: Its work so far.
        is_done: It has made all its steps, and the log has their progress.
        missing_weights: The fragments whose newest weights it does not have.
        is_slow: It would be a poor reducer: its machine sleeps now and then or is too busy, or the
            host cannot call it.
        is_leaving: It stops without waiting for the others, as after Ctrl-C. It may start again.
    """

    TAG: ClassVar[str] = "heartbeat"

    position: Count
    counters: Counters
    is_done: bool = False
    missing_weights: PerFragment[MissingWeights] = ()
    is_slow: bool = False
    is_leaving: bool = False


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


PeerMessage = (
    Hello
    | UpdateReport
    | WitnessReport
    | Dispute
    | ReducerComplaint
    | Heartbeat
    | ShardReport
    | Goodbye
)


# ---------------------------------------------------------------- service -> peer


@dataclass(frozen=True, slots=True)
class Assignment:
    """The two peers that work on a fragment's updates.

    Attributes:
        fragment: The fragment.
        reducer: Turns the fragment's deltas into updates.
        witness: Stores each update too, and checks the weights after it. `NO_PEER` if no other
            peer has the fragment.
    """

    fragment: FragmentId
    reducer: PeerId
    witness: PeerId = NO_PEER


@dataclass(frozen=True, slots=True)
class Plan:
    """The current reducers, witnesses and turns.

    Attributes:
        service_process: The id of the service's process, which differs with each start.
        assignments: The assignments of the fragments that are being trained.
        current_trainers: The trainers that offer deltas now, if they take turns; else empty.
    """

    TAG: ClassVar[str] = "plan"

    service_process: Label = ""
    assignments: PerFragment[Assignment] = ()
    current_trainers: Many[PeerId] = ()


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
    may_reduce: bool = True
    is_done: bool = False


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
        epochs: The run's epochs. No trainer goes on from an earlier place.
        max_epochs: A trainer waits at this place; None if trainers never wait.
        awaited: The trainers that keep pace and have not reached it. Rounds wait for their deltas.
        waits_for: Whom a trainer at that place waits for, and how long; empty if none waits.
    """

    progress: Fraction | None = None
    time_left_s: Seconds | None = None
    epochs: Epochs = 0.0
    max_epochs: Epochs | None = None
    awaited: Many[PeerId] = ()
    waits_for: Text = ""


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
        revoked: The ids of all revoked peers and invites. A change that adds none may omit them.
        host: The storage peer beside the service, which every peer can reach.
        shares: All fixed shares, oldest first, also those of absent owners. A change that alters
            none omits them.
        resumed: The limits of the manifest's `stop` count from here.
        clock: The run's progress.
    """

    TAG: ClassVar[str] = "swarm-view"

    peers: Many[PeerView] = ()
    gone: Many[PeerId] = ()
    is_incremental: bool = False
    is_stopping: bool = False
    is_over: bool = False
    reason: Text = ""
    revoked: Many[Label] = ()
    host: PeerId = NO_PEER
    shares: Many[Share] = ()
    resumed: ResumePoint = NEVER_RESUMED
    clock: ClockView = field(default_factory=ClockView)


@dataclass(frozen=True, slots=True)
class UpdateRejected:
    """An update did not count. The receiver verifies its weights, and reduces or checks again.

    Attributes:
        fragment: The update's fragment.
        reason: For people.
        stale: The deltas that the next update has to leave out.
    """

    TAG: ClassVar[str] = "update-rejected"

    fragment: FragmentId
    reason: Text
    stale: Many[IncludedDelta] = ()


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
