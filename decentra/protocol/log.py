"""The entries of the run log, a signed, append-only record of updates and membership changes.

The log determines the global weights: the weights after entry n are the weights after entry n - 1
plus the updates that entry n references. A `Snapshot` entry summarises all earlier entries.
`log_encoding` defines how entries are stored and sent.

The host process has two components. The averaging service (or "service") is a gRPC server that
coordinates the run and writes its log. The host peer stores and serves the weights.

In a synchronous run, each round waits for a fixed set of trainers. In an asynchronous run, trainers
send deltas at their own pace.

Terms:
- dense module: the parameters outside the experts of an MoE model. A run that trains only experts
  has no dense module.

This module performs no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.config.prompt_format import PromptFormat
from decentra.config.stages import MAX_ENCODED_BYTES, MAX_STAGES
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.ids import Digest, FragmentId, PeerId, compute_digest
from decentra.protocol.bounds import (
    Addresses,
    Count,
    Expert,
    Fraction,
    Label,
    Loss,
    Many,
    PerEarlierSet,
    PerExpert,
    PerFragment,
    SetName,
    Signed,
    Text,
    Total,
)
from decentra.protocol.lineage import BranchPoint, CommitId
from decentra.protocol.messages import (
    NEVER_RESUMED,
    NO_DIGEST,
    NO_PEER,
    DataSize,
    GuestVerdict,
    MemberCosine,
    ResumePoint,
    Role,
    Term,
)
from decentra.protocol.shards import DealtShard


class TrustLevel(StrEnum):
    """How far a run trusts a peer.

    A member is protected only against mistakes. A guest may be an attacker, so its deltas are
    judged against the members' where that is possible. See `RunState.is_guest`.
    """

    MEMBER = "member"
    GUEST = "guest"


StatedLevel = Annotated[TrustLevel | None, Field(exclude_if=lambda value: value is None)]


@dataclass(frozen=True, slots=True)
class Rights:
    """The permissions that a peer's invite grants.

    Attributes:
        invite: The id of the invite; empty if the peer joined without one.
        is_personal: Whether the invite is single-use, i.e. valid for this peer only.
        is_trusted: Whether the peer may act as a reducer.
        max_experts: The maximum number of MoE experts that the peer may choose for itself; 0 if it
            gets the default assignment.
        stated_level: The peer's trust level. None without an invite, and before format 16.
    """

    invite: Label = ""
    is_personal: bool = False
    is_trusted: bool = False
    max_experts: Count = 0
    stated_level: StatedLevel = None

    @property
    def level(self) -> TrustLevel:
        """The trust level. Unless it is stated, single-use and trusted invites make members."""
        is_vouched_for = self.is_personal or self.is_trusted
        return self.stated_level or (TrustLevel.MEMBER if is_vouched_for else TrustLevel.GUEST)


NO_RIGHTS = Rights()


@dataclass(frozen=True, slots=True)
class Admitted:
    """Records that a peer has joined the run, or that a member has used another invite.

    If `replaces` is set, the new peer inherits the name and the experts of that member. If the
    peer is not new or replaces another, `rights` has its existing trust level, not the invite's.
    """

    TAG: ClassVar[str] = "admitted"

    peer: PeerId
    role: Role
    name: Label
    rights: Rights = NO_RIGHTS
    replaces: PeerId = NO_PEER


@dataclass(frozen=True, slots=True)
class InviteClosed:
    """Closes an invite to new peers. Peers that have already joined with it remain members."""

    TAG: ClassVar[str] = "invite-closed"

    invite: Label


@dataclass(frozen=True, slots=True)
class AdmissionChanged:
    """Closes the run to new peers with a shared or open invite, or opens it to them again."""

    TAG: ClassVar[str] = "admission-changed"

    is_closed: bool


@dataclass(frozen=True, slots=True)
class Advertised:
    """Records the service's addresses. Disconnected peers receive them via gossip."""

    TAG: ClassVar[str] = "advertised"

    addresses: Addresses


@dataclass(frozen=True, slots=True)
class Placed:
    """Assigns experts to a trainer, replacing its previous assignment."""

    TAG: ClassVar[str] = "placed"

    peer: PeerId
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class Declared:
    """Records a trainer's self-reported prompt format, which applies to its subsequent deltas."""

    TAG: ClassVar[str] = "declared"

    peer: PeerId
    prompt_format: PromptFormat


@dataclass(frozen=True, slots=True)
class Dealt:
    """Records which trainers read which dataset shards, and how far they have read."""

    TAG: ClassVar[str] = "dealt"

    shards: Many[DealtShard]


@dataclass(frozen=True, slots=True)
class Revocation:
    """Records that the organiser has revoked the peer or invite whose id is `subject`."""

    TAG: ClassVar[str] = "revocation"

    subject: Label
    reason: Text


@dataclass(frozen=True, slots=True)
class CommittedDelta:
    """A trainer's delta in a commit. It can cover several fragments.

    Attributes:
        peer: The trainer.
        process: The ID of the trainer's process, which changes on each restart.
        sequence_number: The delta's sequence number within that process.
        num_tokens: The number of tokens that the delta was trained on. If its fragments have
            different counts, this is the maximum.
        is_clipped: Whether the delta was clipped in at least one fragment.
        kept: In a synchronous run, the fraction of the trainer's work for the round that was
            merged, averaged over the fragments by size. Below 1 if the delta was clipped or the
            trainer did not complete its local steps.
        num_credited_tokens: The number of tokens that this commit adds to `Member.num_tokens`. If a
            delta's fragments are spread over several commits, only one commit counts its tokens.
        verdict: Whether a guest's delta counts, in the commit that counts its tokens.
    """

    peer: PeerId
    process: Label
    sequence_number: Count
    num_tokens: Count
    is_clipped: bool = False
    kept: Fraction = 1.0
    num_credited_tokens: Count = 0
    verdict: GuestVerdict = None


@dataclass(frozen=True, slots=True)
class Update:
    """One fragment's update in a commit.

    Attributes:
        fragment: The ID of the updated fragment.
        update: The digest of the update's packet.
        num_bytes: The size of the update's packet.
        weights: The digest of the fragment's weights after the update.
        senders: The merged deltas, as indices into `Commit.senders`.
        tokens: The number of tokens that the merged deltas were trained on. There is one count per
            expert, or a single count if the fragment has no experts.
        num_credited_tokens: The number of tokens that this update adds to the run's total. Only
            used in runs without a dense module; see `fragment_progress.num_tokens`.
        reducer: The peer that computed the update.
        step_fraction: The factor by which the update was scaled down to respect the norm limit; 1
            if it was not scaled. Only this fraction of each delta is applied, and each trainer adds
            the unapplied part to its next delta.
        limit: The limit on the norm of the fragment's next update. See `limits`.
        residual: The digest of the state that the reducer keeps for the next update, if any: the
            compression error (error feedback) and, from format 14 on, the outer momentum.
        member_cosine: From format 16 on, the usual cosine between two members' deltas of a dense
            fragment. A host that takes over judges the guests by it.
    """

    fragment: FragmentId
    update: Digest
    num_bytes: Count
    weights: Digest
    senders: Many[Count]
    tokens: PerExpert[Count] = ()
    num_credited_tokens: Total = 0
    reducer: PeerId = NO_PEER
    step_fraction: Fraction = 1.0
    limit: Magnitude | None = None
    residual: Digest = NO_DIGEST
    member_cosine: MemberCosine = None


@dataclass(frozen=True, slots=True)
class Commit:
    """Commits updates to the weights, at most one per fragment. No delta is committed twice.

    In a synchronous run, a commit contains all updates of a round, and `round` is the number of
    that round.
    """

    TAG: ClassVar[str] = "commit"

    senders: Many[CommittedDelta]
    updates: PerFragment[Update]
    round: Count = 0


@dataclass(frozen=True, slots=True)
class Started:
    """Records that merging may begin.

    Either all expected trainers have joined, or the organiser has started the run without them.
    """

    TAG: ClassVar[str] = "started"


@dataclass(frozen=True, slots=True)
class Participant:
    """A trainer that the rounds of a synchronous run wait for. See `participation`.

    Attributes:
        name: The name of the trainer, which may not have joined yet.
        invite: The ID of the invite that was issued for this trainer, if any.
        data_size: The amount of data that the trainer has declared; None until it has joined.
        is_excused: Whether rounds proceed without this trainer until it reconnects.
        expires_at_s: The Unix time at which `invite` expires. 0 if it does not expire, and in runs
            before format 14.
    """

    TAG: ClassVar[str] = "participant"

    name: Label
    invite: Label = ""
    data_size: DataSize | None = None
    is_excused: bool = False
    expires_at_s: Annotated[Count, Field(exclude_if=lambda value: value == 0)] = 0

    @property
    def size(self) -> int:
        """The number of examples, or of steps if that is unknown; 0 until the trainer joins."""
        return 0 if self.data_size is None else self.data_size.num_rows or self.data_size.num_steps


@dataclass(frozen=True, slots=True)
class Allowed:
    """Records that the organiser has exempted the named trainer's deltas from clipping.

    The exemption ends when the trainer is revoked. In a synchronous run, it also ends when the
    trainer declares more steps than before.
    """

    TAG: ClassVar[str] = "allowed"

    name: Label


@dataclass(frozen=True, slots=True)
class MembersInvited:
    """Records that the organiser has invited trainers by name, in a run that judges its guests.

    From then on, no guest's delta is merged unchecked, even if none of them has joined yet.
    """

    TAG: ClassVar[str] = "members-invited"


@dataclass(frozen=True, slots=True)
class Promoted:
    """Records that the organiser has made the named guest a member."""

    TAG: ClassVar[str] = "promoted"

    name: Label


@dataclass(frozen=True, slots=True)
class ClosedRound:
    """A completed round of a synchronous run.

    Attributes:
        weights: The digest of the full model after the round.
        kept: The `CommittedDelta.kept` fraction of each participant, in the order of
            `Snapshot.participants`. None for a participant that missed the round.
        sizes: The dataset size of each participant during the round, in the same order as `kept`.
        num_bytes: The total size of the round's updates.
    """

    weights: Digest
    kept: Many[Fraction | None]
    sizes: Many[Count]
    num_bytes: Total = 0


@dataclass(frozen=True, slots=True)
class Score:
    """A participant's validation losses for the weights of a completed round. See `results`.

    Attributes:
        name: The participant.
        round: The round; 0 for the initial weights.
        loss: The loss on the participant's held-out data, if it has any.
        general_loss: The loss on a general-domain text, if the model was pretrained.
        earlier_losses: The name of each validation set of an earlier version, with the loss on it.
    """

    TAG: ClassVar[str] = "score"

    name: Label
    round: Count
    loss: Loss | None = None
    general_loss: Loss | None = None
    earlier_losses: PerEarlierSet[tuple[SetName, Loss | None]] = ()


@dataclass(frozen=True, slots=True)
class Result:
    """The round selected as the final model of a synchronous run, with a human-readable reason."""

    round: Count
    reason: Text


@dataclass(frozen=True, slots=True)
class Rollback:
    """Restores fragments to earlier weights, and invalidates their pending deltas.

    Attributes:
        weights: The digest of the weights to restore, for each affected fragment.
        reason: A human-readable explanation.
        keeps_progress: Whether trainers keep their local progress since their last merged delta. If
            False, they discard it.
        round: In a synchronous run, the round that all fragments are reset to.
        lr_factor: The new learning rate multiplier for the built-in training script. None leaves
            the factor unchanged.
        restored_round: The round whose weights were restored, if those of all fragments were. It
            is informational: only `round` resets the run's round counter.
    """

    TAG: ClassVar[str] = "rollback"

    weights: PerFragment[tuple[FragmentId, Digest]]
    reason: Text
    keeps_progress: bool = False
    round: Count | None = None
    lr_factor: Fraction | None = None
    restored_round: Count | None = None


@dataclass(frozen=True, slots=True)
class Stopping:
    """Starts the shutdown of the run. Trainers stop training and send their final deltas."""

    TAG: ClassVar[str] = "stopping"

    reason: Text


@dataclass(frozen=True, slots=True)
class Ended:
    """Ends the run. The weights are final unless a `Resumed` or `Staged` entry follows.

    Attributes:
        reason: A human-readable explanation.
        result: In a synchronous run, the round that was selected from the validation losses.
    """

    TAG: ClassVar[str] = "ended"

    reason: Text
    result: Result | None = None


@dataclass(frozen=True, slots=True)
class Resumed:
    """Records that the organiser has resumed a run that had ended.

    A run with stages continues its current stage. In any other run, the budget in the manifest's
    `stop` section is measured from `point`.
    """

    TAG: ClassVar[str] = "resumed"

    point: ResumePoint


@dataclass(frozen=True, slots=True)
class Staged:
    """Starts a new stage, and resumes the run if it has ended.

    Attributes:
        plan: The serialised stage configuration (`StageSpec`).
        signature: The organiser's signature of `plan`. It prevents the service from forging a
            stage.
        start: The run's round and token counts at the start of the stage.
    """

    TAG: ClassVar[str] = "staged"

    plan: Annotated[bytes, Field(max_length=MAX_ENCODED_BYTES)]
    signature: Signed
    start: ResumePoint = NEVER_RESUMED


def get_stages(entry: Entry) -> tuple[Staged, ...]:
    """Returns the stage in a `Staged` entry, or all stages in a snapshot."""
    if isinstance(entry, Snapshot):
        return entry.stages
    return (entry,) if isinstance(entry, Staged) else ()


@dataclass(frozen=True, slots=True)
class FragmentState:
    """The state of one fragment, derived from the log.

    Attributes:
        fragment: The fragment's ID.
        weights: The digest of the fragment's weights.
        entry: The number of the log entry that produced these weights.
        num_updates: The number of updates applied so far.
        tokens: The total number of tokens in all updates so far. There is one count per expert, or
            a single count if the fragment has no experts.
        num_bytes: The size of the latest update.
        num_rollbacks: The number of times that the fragment was rolled back.
        num_resets: The number of rollbacks that also discarded the trainers' local progress
            (`Rollback.keeps_progress` was False).
        round: The round of the latest update. Only used in synchronous runs and in runs without a
            dense module.
        num_credited_tokens: In a run without a dense module, the sum of
            `Update.num_credited_tokens`.
        limit: The limit on the norm of the next update, as recorded with the latest update. Use
            `limits.get_limit` to get the effective limit.
        reducer: The reducer of the latest update.
        residual: The value of `Update.residual` in the latest update.
        member_cosine: The latest `Update.member_cosine` that was not None.
    """

    fragment: FragmentId
    weights: Digest
    entry: Count = 0
    num_updates: Count = 0
    tokens: PerExpert[Total] = (0,)
    num_bytes: Count = 0
    num_rollbacks: Count = 0
    num_resets: Count = 0
    round: Count = 0
    num_credited_tokens: Total = 0
    limit: Magnitude | None = None
    reducer: PeerId = NO_PEER
    residual: Digest = NO_DIGEST
    member_cosine: MemberCosine = None

    @property
    def num_tokens(self) -> int:
        return sum(self.tokens)


@dataclass(frozen=True, slots=True)
class Member:
    """The state of an admitted peer, derived from the log.

    Attributes:
        peer: The peer's id.
        role: The peer's role.
        name: The peer's unique display name.
        rights: The permissions from the invite that the peer used most recently.
        experts: The experts that the peer trains.
        contributed: The total number of commits at the time the peer's latest delta was merged; 0
            if none has been merged.
        earlier_rights: The permissions from the invites that the peer used earlier.
        prompt_format: The prompt format of the peer's training data, as reported by the peer.
        num_tokens: The total number of tokens in the peer's merged deltas, including rounds that
            were later rolled back. For a guest, only the accepted tokens.
        is_promoted: Whether a `Promoted` entry names the peer.
        verdict: Whether the peer's latest delta as a guest counted.
        num_judged: The number of the peer's deltas with a verdict.
    """

    peer: PeerId
    role: Role
    name: Label
    rights: Rights = NO_RIGHTS
    experts: PerExpert[Expert] = ()
    contributed: Count = 0
    earlier_rights: Many[Rights] = ()
    prompt_format: PromptFormat | None = None
    num_tokens: Total = 0
    is_promoted: Annotated[bool, Field(exclude_if=lambda value: not value)] = False
    verdict: GuestVerdict = None
    num_judged: Annotated[Count, Field(exclude_if=lambda value: value == 0)] = 0

    @property
    def level(self) -> TrustLevel:
        """The peer's trust level, whether or not the run judges its guests."""
        was_personal = any(rights.is_personal for rights in self.earlier_rights)
        if self.is_promoted or (was_personal and self.rights.stated_level is None):
            return TrustLevel.MEMBER
        return self.rights.level

    @property
    def all_rights(self) -> tuple[Rights, ...]:
        """The permissions from each invite that the peer has used, oldest first."""
        return (*self.earlier_rights, self.rights)

    def has_used(self, invite: str) -> bool:
        """Returns whether the peer has used the invite with this id."""
        return any(rights.invite == invite for rights in self.all_rights)


@dataclass(frozen=True, slots=True)
class MergedDelta:
    """A peer's most recently merged delta for one fragment. See `DeltaId` and `Update`.

    Attributes:
        num_since_stop: The number of the peer's deltas for this fragment that were merged after the
            `Stopping` entry.
    """

    process: Label
    sequence_number: Count
    step_fraction: Fraction = 1.0
    num_since_stop: Count = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The complete state of a run. Every snapshot but the first summarises the entries before it.

    Attributes:
        term: The term to which this snapshot and the following entries belong.
        certificate: The certificate for the service's key, signed by the organiser's run key.
        host: The ID of the host peer.
        fragment_states: The states of all fragments.
        members: The admitted peers, oldest first.
        merged_deltas: The most recently merged delta of each peer and fragment, as (peer, delta,
            fragment indices) tuples.
        num_commits: The number of commits so far.
        invite_uses: The number of peers that joined with each invite.
        closed_invites: The IDs of invites that no longer admit new peers.
        revoked: The ids of revoked peers and invites.
        addresses: The service's network addresses.
        stop_reason: Why the run is ending; None if it is not.
        is_over: Whether the run has ended.
        resumed: The round and token counts when the organiser last resumed the run after it had
            ended.
        has_started: Whether a `Started` entry has been logged, so that merging may begin.
        participants: The trainers that a synchronous run waits for, oldest first.
        allowed: The names of the trainers that are exempt from clipping.
        closed_rounds: All completed rounds of a synchronous run, oldest first.
        first_missing_round: The first completed round whose updates were missing from the host
            peer's storage when this term began; 0 if the initial weights were missing, and None if
            nothing was. Only earlier rounds can be rebuilt by replaying updates.
        scores: The validation losses of the completed rounds.
        result: The round selected as the final model of a synchronous run.
        lr_factor: The learning rate multiplier, which a rollback can change.
        stages: The stages that the organiser has added, oldest first. The initial stage is defined
            by the manifest and is not listed.
        milestones: The rounds whose checkpoints are kept permanently.
        num_dealt_shards: The number of dataset shards assigned so far.
        unfinished_shards: The assigned shards that still have unread rows.
        branch_points: The rollbacks of the full model, oldest first.
        last_commits: The last commit of each recent term, oldest first. Terms without commits are
            omitted. Peers use this list to detect that the log has lost commits.
        abandoned_commit: After a failover, the last commit of the log that was replaced, unless
            that log was longer than the new one. Peers normally back up weights that the log has
            lost, but skip the backup for commits up to this one.
        replaced_scores: The scores from before a participant's validation data changed, with one
            series per change, oldest first.
        judges_guests: Whether the run has members against which its guests are judged.
        num_guest_shards: The number of dataset shards assigned to guests so far.
        is_admission_closed: Whether the latest `AdmissionChanged` entry has closed the run.
    """

    TAG: ClassVar[str] = "snapshot"

    term: Term
    certificate: Signed
    host: PeerId
    fragment_states: PerFragment[FragmentState]
    members: Many[Member] = ()
    merged_deltas: Many[tuple[PeerId, MergedDelta, PerFragment[Count]]] = ()
    num_commits: Count = 0
    invite_uses: Many[tuple[Label, Count]] = ()
    closed_invites: Many[Label] = ()
    revoked: Many[Label] = ()
    addresses: Addresses = ()
    stop_reason: Text | None = None
    is_over: bool = False
    resumed: ResumePoint = NEVER_RESUMED
    has_started: bool = False
    participants: Many[Participant] = ()
    allowed: Many[Label] = ()
    closed_rounds: Many[ClosedRound] = ()
    first_missing_round: Count | None = None
    scores: Many[Score] = ()
    result: Result | None = None
    lr_factor: Fraction = 1.0
    stages: Annotated[tuple[Staged, ...], Field(max_length=MAX_STAGES)] = ()
    milestones: Many[Count] = ()
    num_dealt_shards: Count = 0
    unfinished_shards: Many[DealtShard] = ()
    branch_points: Many[BranchPoint] = ()
    last_commits: Many[CommitId] = ()
    abandoned_commit: CommitId = field(default_factory=CommitId)
    replaced_scores: Annotated[Many[Many[Score]], Field(exclude_if=lambda value: value == ())] = ()
    judges_guests: Annotated[bool, Field(exclude_if=lambda value: not value)] = False
    num_guest_shards: Annotated[Count, Field(exclude_if=lambda value: value == 0)] = 0
    is_admission_closed: Annotated[bool, Field(exclude_if=lambda value: not value)] = False


Entry = (
    Snapshot
    | Advertised
    | Admitted
    | InviteClosed
    | AdmissionChanged
    | Placed
    | Declared
    | Dealt
    | Revocation
    | Commit
    | Started
    | Participant
    | Allowed
    | MembersInvited
    | Promoted
    | Score
    | Rollback
    | Stopping
    | Ended
    | Resumed
    | Staged
)


def combined_digest(weights: Mapping[FragmentId, Digest]) -> Digest:
    """Returns a single digest that identifies the weights of all fragments."""
    return compute_digest("".join(digest for _, digest in sorted(weights.items())).encode())


def get_updates(entry: Entry) -> list[tuple[Update, list[CommittedDelta]]]:
    """Returns the updates in an entry, each with its deltas. Only commits contain updates."""
    if not isinstance(entry, Commit):
        return []
    updates = []
    for update in entry.updates:
        senders = [entry.senders[index] for index in update.senders]
        updates.append((update, senders))
    return updates
