"""The log of a run: what the averaging service has decided. No I/O, clock, randomness or keys.

Weights are a fold of the log: those after entry n are those after entry n - 1 plus the updates that
entry n names. An encoded entry is its number, the hash of the entry before it, its tag, and its
fields as canonical JSON, separated by spaces. So the newest hash commits to the whole log.

A `Snapshot` stands for all entries before it. Each term begins with one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from itertools import zip_longest
from typing import Annotated, ClassVar, get_args

from pydantic import Field

from decentra.config.prompt_format import PromptFormat
from decentra.config.stages import MAX_ENCODED_BYTES, MAX_STAGES
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.errors import IntegrityError
from decentra.ids import (
    BUFFER_MODULES,
    DENSE,
    Digest,
    FragmentId,
    PeerId,
    digest_of,
    module_of_fragment,
)
from decentra.protocol import serialization
from decentra.protocol.auth.keys import SIGNATURE_BYTES
from decentra.protocol.bounds import (
    Addresses,
    Count,
    Expert,
    Fraction,
    Label,
    Loss,
    Many,
    PerExpert,
    PerFragment,
    Signed,
    Text,
    Total,
)
from decentra.protocol.lineage import BranchPoint, CommitId
from decentra.protocol.messages import (
    NEVER_RESUMED,
    NO_DIGEST,
    NO_ENTRY_HASH,
    NO_PEER,
    DataSize,
    DeltaId,
    ResumePoint,
    Role,
    Term,
)
from decentra.protocol.shards import DealtShard

MAX_ENTRY_BYTES = 8 << 20
MAX_NUMBER_DIGITS = 15  # an entry's number is then a `Count`
MAX_SNAPSHOT_HEAD_BYTES = 4096  # up to the end of its certificate

_CERTIFICATE = re.compile(rb'"certificate":"((?:[0-9a-f]{2})+)"')
MAX_HEADER_BYTES = SIGNATURE_BYTES + 120  # the signature, number, previous hash and tag


# ---------------------------------------------------------------- entries


@dataclass(frozen=True, slots=True)
class Rights:
    """What a peer's invite allows.

    Attributes:
        invite: The id of the invite; empty if the peer came without one.
        is_personal: The invite admits no other peer.
        is_trusted: The peer may reduce.
        max_experts: It may own this many experts, of its own choice; 0 for the usual share.
    """

    invite: Label = ""
    is_personal: bool = False
    is_trusted: bool = False
    max_experts: Count = 0


NO_RIGHTS = Rights()


@dataclass(frozen=True, slots=True)
class Admitted:
    """A peer has joined the run, or a member has used another invite.

    A newcomer gets the name and the experts of the member that it `replaces`.
    """

    TAG: ClassVar[str] = "admitted"

    peer: PeerId
    role: Role
    name: Label
    rights: Rights = NO_RIGHTS
    replaces: PeerId = NO_PEER


@dataclass(frozen=True, slots=True)
class InviteClosed:
    """An invite admits no more peers. Those that came with it stay."""

    TAG: ClassVar[str] = "invite-closed"

    invite: Label


@dataclass(frozen=True, slots=True)
class Advertised:
    """The averaging service has these addresses. Peers that have lost it learn them by gossip."""

    TAG: ClassVar[str] = "advertised"

    addresses: Addresses


@dataclass(frozen=True, slots=True)
class Placed:
    """A trainer has these experts from now on."""

    TAG: ClassVar[str] = "placed"

    peer: PeerId
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class Declared:
    """A trainer's deltas come from rows of this format from now on, by its own account."""

    TAG: ClassVar[str] = "declared"

    peer: PeerId
    prompt_format: PromptFormat


@dataclass(frozen=True, slots=True)
class Dealt:
    """These shards of the run's dataset have these readers and positions from now on."""

    TAG: ClassVar[str] = "dealt"

    shards: Many[DealtShard]


@dataclass(frozen=True, slots=True)
class Revocation:
    """The organiser has revoked a peer or an invite. `subject` is its id."""

    TAG: ClassVar[str] = "revocation"

    subject: Label
    reason: Text


@dataclass(frozen=True, slots=True)
class CommittedDelta:
    """A trainer's delta in a commit. It can cover several fragments.

    Attributes:
        peer: The trainer.
        process: See `DeltaId`.
        sequence_number: See `DeltaId`.
        num_tokens: The tokens that were counted, in the fragment that has the most.
        is_clipped: The delta was clipped in at least one fragment.
        kept: The mean of `IncludedDelta.kept` over its fragments, by their sizes.
        num_credited_tokens: The tokens that this commit adds to the trainer's total. The fragments
            of a delta may be in several commits, and only one of these credits its tokens.
    """

    peer: PeerId
    process: Label
    sequence_number: Count
    num_tokens: Count
    is_clipped: bool = False
    kept: Fraction = 1.0
    num_credited_tokens: Count = 0


@dataclass(frozen=True, slots=True)
class Update:
    """One fragment's update in a commit.

    Attributes:
        fragment: The fragment.
        update: The digest of the update's packet.
        num_bytes: The size of that packet.
        weights: The digest of the weights after the update.
        senders: Its deltas, as indices into `Commit.senders`.
        tokens: Its tokens: one count for each expert of the fragment, or one in all.
        num_credited_tokens: What it adds to a run without a dense module, see `num_tokens`.
        reducer: The peer that made it.
        step_fraction: Below 1 if the update was shortened. It has this fraction of each delta, and
            the trainers send the rest later.
        limit: The limit on the fragment's next update, see `limits`.
        residual: The digest of what the codec left out, if anything. The reducer keeps that blob,
            and the next update includes it.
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


@dataclass(frozen=True, slots=True)
class Commit:
    """These updates count, at most one for each fragment. No delta is ever committed twice.

    In a sync run, a commit has all updates of a round, and `round` is its number.
    """

    TAG: ClassVar[str] = "commit"

    senders: Many[CommittedDelta]
    updates: PerFragment[Update]
    round: Count = 0


@dataclass(frozen=True, slots=True)
class Started:
    """The expected number of trainers has come, or the organiser goes on without them."""

    TAG: ClassVar[str] = "started"


@dataclass(frozen=True, slots=True)
class Participant:
    """A name on the roster of a sync run, see `roster`.

    Attributes:
        name: The name of a trainer, which may be yet to come.
        invite: The id of the invite that the host printed for it, if any.
        data_size: What it has declared; None until it has come.
        is_excused: Rounds go on without it, until it connects again.
    """

    TAG: ClassVar[str] = "participant"

    name: Label
    invite: Label = ""
    data_size: DataSize | None = None
    is_excused: bool = False

    @property
    def size(self) -> int:
        """Its rows, or its steps if it does not know them; 0 until it has come."""
        return 0 if self.data_size is None else self.data_size.num_rows or self.data_size.num_steps


@dataclass(frozen=True, slots=True)
class Allowed:
    """The organiser lets the deltas of the trainer with this name count without clipping.

    That ends when it is revoked, and in a sync run when it declares more steps than before.
    """

    TAG: ClassVar[str] = "allowed"

    name: Label


@dataclass(frozen=True, slots=True)
class ClosedRound:
    """A round of slices that is in the run's weights.

    Attributes:
        weights: The `digest_of_all` of the weights after it.
        kept: For each participant so far, the fraction of its slice that counts; None if it
            missed the round.
        sizes: For each of them, the `Participant.size` that its slice was cut from.
        num_bytes: The size of its updates.
    """

    weights: Digest
    kept: Many[Fraction | None]
    sizes: Many[Count]
    num_bytes: Total = 0


@dataclass(frozen=True, slots=True)
class Score:
    """A participant has validated the weights of a closed round, see `results`.

    Attributes:
        name: The participant.
        round: The round; 0 for the initial weights.
        loss: Their loss on its held-out rows, if it has any.
        general_loss: Their loss on a general text, if the model was pretrained.
    """

    TAG: ClassVar[str] = "score"

    name: Label
    round: Count
    loss: Loss | None = None
    general_loss: Loss | None = None


@dataclass(frozen=True, slots=True)
class Result:
    """The round whose weights a sync run hands over, and for people the reason."""

    round: Count
    reason: Text


@dataclass(frozen=True, slots=True)
class Rollback:
    """Fragments go back to earlier weights. Deltas that were offered before this are void.

    Attributes:
        weights: The digests of the weights to go back to.
        reason: For people.
        keeps_progress: Trainers keep what they have trained since their last merged delta.
            Otherwise they drop it.
        round: In a sync run, the round that all fragments go back to.
        lr_factor: The recipe multiplies its learning rate by this from now on. None leaves the
            factor as it is.
        restored_round: In an async run, the round whose weights the organiser has restored. The
            run's own round does not go back.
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
    """The run is ending. Trainers make no more steps, and offer their last deltas."""

    TAG: ClassVar[str] = "stopping"

    reason: Text


@dataclass(frozen=True, slots=True)
class Ended:
    """The run is over. Its weights stay as they are, unless `Resumed` or `Staged` follows.

    Attributes:
        reason: For people.
        result: In a sync run, what its scores lead to.
    """

    TAG: ClassVar[str] = "ended"

    reason: Text
    result: Result | None = None


@dataclass(frozen=True, slots=True)
class Resumed:
    """The organiser continues a run that has ended.

    A run with stages continues its present stage. In any other run, the manifest's `stop` counts
    from `point`.
    """

    TAG: ClassVar[str] = "resumed"

    point: ResumePoint


@dataclass(frozen=True, slots=True)
class Staged:
    """A new stage begins. If the run has ended, it continues.

    Attributes:
        plan: The result of `StageSpec.encode`.
        signature: The run key's signature of `plan`, so that a host cannot invent a stage.
        start: The run's counts, from which the stage's budget counts.
    """

    TAG: ClassVar[str] = "staged"

    plan: Annotated[bytes, Field(max_length=MAX_ENCODED_BYTES)]
    signature: Signed
    start: ResumePoint = NEVER_RESUMED


def stages_in(entry: Entry) -> tuple[Staged, ...]:
    """Returns the stages that an entry begins or lists."""
    if isinstance(entry, Snapshot):
        return entry.stages
    return (entry,) if isinstance(entry, Staged) else ()


@dataclass(frozen=True, slots=True)
class FragmentState:
    """The state of one fragment, as it follows from the log.

    Attributes:
        fragment: The fragment.
        weights: The digest of its weights.
        entry: The number of the entry that gave it these weights.
        num_updates: How many updates it has had.
        tokens: The tokens of all these: one count for each expert, or one in all.
        num_bytes: The size of its newest update.
        num_rollbacks: How often its weights went back.
        num_resets: How many of these rollbacks made the trainers drop their progress.
        round: The round of its newest update, in a sync run or without a dense module.
        num_credited_tokens: Without a dense module, the sum of `Update.num_credited_tokens`.
        limit: The limit that its newest update set. Read it with `limits.limit_of`.
        reducer: The reducer of its newest update.
        residual: The residual of that update.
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

    @property
    def num_tokens(self) -> int:
        return sum(self.tokens)


@dataclass(frozen=True, slots=True)
class Member:
    """An admitted peer, as it follows from the log.

    Attributes:
        peer: Its id.
        role: Its role.
        name: Its name, which no other member's resembles.
        rights: What its newest invite allows.
        experts: The experts that it trains.
        contributed: The number of commits up to its newest delta; 0 if it has none in the log.
        earlier_rights: Those of the invites that it used before.
        prompt_format: See `Declared`.
        num_tokens: The tokens of its merged deltas, including rounds that were rolled back later.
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

    @property
    def all_rights(self) -> tuple[Rights, ...]:
        """The rights of each invite that it has used, oldest first."""
        return (*self.earlier_rights, self.rights)

    def has_used(self, invite: str) -> bool:
        """Returns whether it has used the invite with this id."""
        return any(rights.invite == invite for rights in self.all_rights)


@dataclass(frozen=True, slots=True)
class MergedDelta:
    """A peer's newest delta of a fragment in the log. See `DeltaId` and `Update`.

    Attributes:
        num_since_stop: How many of its deltas of the fragment were merged since `Stopping`.
    """

    process: Label
    sequence_number: Count
    step_fraction: Fraction = 1.0
    num_since_stop: Count = 0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The whole state of a run. Except for the first, each has what the entries before it lead to.

    Attributes:
        term: The term of this entry and the following ones.
        certificate: The run key's signed statement that names the term's service key.
        host: The storage peer beside that service.
        fragment_states: The states of all fragments.
        members: The admitted peers, oldest first.
        merged_deltas: Each peer's newest deltas, with the indices of their fragments.
        num_commits: The number of commits so far.
        invite_uses: How many peers came with each invite.
        closed_invites: See `InviteClosed`.
        revoked: The ids of revoked peers and invites.
        addresses: See `Advertised`.
        stop_reason: Why the run is ending; None if it is not.
        is_over: See `Ended`.
        resumed: See `Resumed`.
        has_started: See `Started`.
        participants: The roster, oldest first.
        allowed: See `Allowed`.
        closed_rounds: The rounds of slices, from the first on.
        first_missing_round: The first of those whose updates the host lacked when its term began;
            0 if it lacked the initial weights. See `RunState.kept_rounds`.
        scores: Those of the closed rounds.
        result: See `Ended`.
        lr_factor: See `Rollback`.
        stages: The stages after the manifest's, oldest first.
        milestones: See `RunState`.
        num_dealt_shards: See `shards.ShardTable`.
        unfinished_shards: See `shards.ShardTable`.
        branch_points: The rollbacks of the whole model, oldest first.
        last_commits: The last commit of each recent term that has any, oldest first.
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


Entry = (
    Snapshot
    | Advertised
    | Admitted
    | InviteClosed
    | Placed
    | Declared
    | Dealt
    | Revocation
    | Commit
    | Started
    | Participant
    | Allowed
    | Score
    | Rollback
    | Stopping
    | Ended
    | Resumed
    | Staged
)
_ENTRY_CLASSES = serialization.classes_by_tag(*get_args(Entry))


# ---------------------------------------------------------------- encoding


@dataclass(frozen=True, slots=True)
class NumberedEntry:
    """An entry with its number in the log and the hash of its encoding."""

    number: int
    entry: Entry
    digest: Digest


@dataclass
class HashChain:
    """The number and the hash of the newest entry of a log. Writers and readers each keep one."""

    number: int = 0
    digest: Digest = NO_ENTRY_HASH

    def append(self, entry: Entry) -> bytes:
        """Moves the chain on to a new entry, and returns that entry's encoding."""
        encoded = f"{self.number + 1} {self.digest} ".encode() + serialization.pack(entry)
        self.number += 1
        self.digest = digest_of(encoded)
        return encoded

    def accept(self, encoded: bytes, *, may_skip: bool = False) -> NumberedEntry:
        """Checks that an entry is the next one, and moves the chain on to it.

        Args:
            encoded: What `append` returned. The caller has verified its signature.
            may_skip: Also accept a later snapshot, which stands for the entries before it.

        Raises:
            IntegrityError: It is not the next entry.
            RejectedPayload: Its fields are malformed.
        """
        number, previous_hash, entry = parse_entry(encoded)
        is_next = number == self.number + 1 and previous_hash == self.digest
        is_later_snapshot = isinstance(entry, Snapshot) and number > self.number
        if not is_next and not (may_skip and is_later_snapshot):
            raise IntegrityError(
                f"the log is broken: expected entry {self.number + 1} after {self.digest[:12]}, "
                f"got entry {number} after {previous_hash[:12]}. "
                "It was edited, or two services wrote it"
            )
        self.number = number
        self.digest = digest_of(encoded)
        return NumberedEntry(number, entry, self.digest)


def parse_entry(encoded: bytes) -> tuple[int, str, Entry]:
    """Returns the number of an encoded entry, the hash of the entry before it, and the entry.

    Raises:
        IntegrityError: The bytes do not begin with a number.
        RejectedPayload: The entry's tag or fields are malformed.
    """
    number, previous_hash = link_of(encoded)
    _, _, packed = _split(encoded)
    entry = serialization.unpack(packed, _ENTRY_CLASSES, max_bytes=MAX_ENTRY_BYTES, extra="forbid")
    return number, previous_hash, entry


def link_of(encoded: bytes) -> tuple[int, str]:
    """Returns the number of an encoded entry and the hash before it, without parsing its fields.

    Raises:
        IntegrityError: The bytes do not begin with a number.
    """
    number, previous_hash, _ = _split(encoded[:MAX_HEADER_BYTES])
    if not number.isdigit() or len(number) > MAX_NUMBER_DIGITS:
        raise IntegrityError(f"expected an entry of the log, got {encoded[:100]!r}")
    return int(number), previous_hash.decode(errors="replace")


def is_snapshot(signed: bytes) -> bool:
    """Returns whether a signed entry is a snapshot. It verifies nothing."""
    _number, _previous_hash, packed = _split(without_signature(signed[:MAX_HEADER_BYTES]))
    tag, _, _fields = packed.partition(b" ")
    return tag == Snapshot.TAG.encode()


def certificate_in(signed: bytes) -> bytes:
    """Returns the certificate of a signed snapshot without parsing it, or else nothing."""
    found = _CERTIFICATE.search(signed[:MAX_SNAPSHOT_HEAD_BYTES])
    return bytes.fromhex(found[1].decode()) if found else b""


def signed_after(signed_entries: Iterable[bytes], after: int) -> list[bytes]:
    """Returns the signed entries whose numbers exceed `after`. It verifies nothing."""
    return [signed for signed in signed_entries if link_of(without_signature(signed))[0] > after]


def without_signature(signed: bytes) -> bytes:
    """Returns the encoding of a signed entry, without the signature. It verifies nothing."""
    return signed[SIGNATURE_BYTES:]


def _split(encoded: bytes) -> tuple[bytes, bytes, bytes]:
    number, _, rest = encoded.partition(b" ")
    previous_hash, _, packed = rest.partition(b" ")
    return number, previous_hash, packed


# ---------------------------------------------------------------- the fold


def fragment_states_after(
    fragment_states: Mapping[FragmentId, FragmentState], number: int, entry: Entry
) -> dict[FragmentId, FragmentState]:
    """Returns the new states of the fragments that an entry moves.

    Args:
        fragment_states: The states before the entry. Fragments that are not in it are ignored.
        number: The number of the entry.
        entry: The entry.
    """
    moved = {}
    match entry:
        case Commit():
            run_round = entry.round or None
            if not has_dense_module(fragment_states):
                run_round = entry.round or num_rounds(fragment_states.values())
            for update in entry.updates:
                before = fragment_states.get(update.fragment)
                if before is not None:
                    moved[update.fragment] = _updated(before, number, update, run_round)
        case Rollback():
            for fragment, weights in entry.weights:
                before = fragment_states.get(fragment)
                if before is not None:
                    moved[fragment] = _rolled_back(before, number, weights, entry)
    return moved


def _updated(
    before: FragmentState, number: int, update: Update, run_round: int | None
) -> FragmentState:
    """`run_round` is the run's round before the entry; None if a dense module counts the rounds."""
    # Each peer updates the buffers at its own time, which would count one round for each peer.
    if run_round is None or module_of_fragment(update.fragment) in BUFFER_MODULES:
        own_round = 0
    else:
        own_round = max(run_round, before.round + 1)
    # Before its first update, a fragment has a single count, however many experts it has.
    counts = zip_longest(before.tokens, update.tokens, fillvalue=0)
    return FragmentState(
        fragment=update.fragment,
        weights=update.weights,
        entry=number,
        num_updates=before.num_updates + 1,
        tokens=tuple(old + new for old, new in counts),
        num_bytes=update.num_bytes,
        num_rollbacks=before.num_rollbacks,
        num_resets=before.num_resets,
        round=own_round,
        num_credited_tokens=before.num_credited_tokens + update.num_credited_tokens,
        limit=update.limit,
        reducer=update.reducer,
        residual=update.residual,
    )


def _rolled_back(
    before: FragmentState, number: int, weights: Digest, entry: Rollback
) -> FragmentState:
    if entry.round is not None:
        before = replace(before, num_updates=entry.round, round=entry.round)
    return replace(
        before,
        weights=weights,
        entry=number,
        num_rollbacks=before.num_rollbacks + 1,
        num_resets=before.num_resets if entry.keeps_progress else before.num_resets + 1,
        reducer=NO_PEER,
        residual=NO_DIGEST,
    )


# ---------------------------------------------------------------- the progress of a run


def digest_of_all(weights: Mapping[FragmentId, Digest]) -> Digest:
    """Returns one digest for the weights of all fragments."""
    return digest_of("".join(digest for _, digest in sorted(weights.items())).encode())


def has_dense_module(fragments: Iterable[FragmentId]) -> bool:
    """Returns whether the run has dense parameters, which all peers train."""
    return any(module_of_fragment(fragment) == DENSE for fragment in fragments)


def num_rounds(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of rounds of a run. Only in a sync run does a rollback lower it.

    With a dense module, the rounds are the updates of its slowest fragment. Without one, they are a
    logical clock: an update of a fragment that is behind the run's round catches up with it, and an
    update of a fragment that is in that round already opens the next. So the clock follows the
    fastest peer that is present, and experts without a trainer hold nothing up.

    Args:
        fragment_states: The states of all fragments of the run.
    """
    dense_states = _dense_states(fragment_states)
    if dense_states:
        return min(state.num_updates for state in dense_states)
    return max((state.round for state in fragment_states), default=0)


def num_tokens(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of trained tokens in the log, each counted once.

    With a dense module, these are the tokens of its slowest fragment. Without one, the coordinator
    credits a peer's tokens to one of its fragments, the first one of its lowest expert.

    Args:
        fragment_states: The states of all fragments of the run.
    """
    dense_states = _dense_states(fragment_states)
    if dense_states:
        return min(state.num_tokens for state in dense_states)
    return sum(state.num_credited_tokens for state in fragment_states)


def _dense_states(fragment_states: Iterable[FragmentState]) -> list[FragmentState]:
    return [state for state in fragment_states if module_of_fragment(state.fragment) == DENSE]


# ---------------------------------------------------------------- what became of a delta


def updates_in(entry: Entry) -> list[tuple[Update, list[CommittedDelta]]]:
    """Returns the updates in an entry, each with its deltas. Only a commit has any."""
    if not isinstance(entry, Commit):
        return []
    updates = []
    for update in entry.updates:
        senders = [entry.senders[index] for index in update.senders]
        updates.append((update, senders))
    return updates


def merged_deltas_in(entry: Entry) -> Iterator[tuple[PeerId, FragmentId, MergedDelta]]:
    """Yields the deltas in an entry with their senders, once for each fragment."""
    for update, senders in updates_in(entry):
        for sender in senders:
            delta = MergedDelta(sender.process, sender.sequence_number, update.step_fraction)
            yield sender.peer, update.fragment, delta


class Fate(Enum):
    """The status of a delta, as it follows from the log."""

    OPEN = "open"  # it can still be merged
    MERGED = "merged"
    VOID = "void"  # it cannot be merged with this delta id


def fate(delta: DeltaId, fragment_state: FragmentState, newest: MergedDelta | None) -> Fate:
    """Returns what has become of a delta.

    The fate follows from the state after an entry alone. So peers that read every entry, and those
    that skip some, agree with the service.

    Args:
        delta: The delta's delta id.
        fragment_state: The state of its fragment.
        newest: The newest delta of the same peer and fragment in the log.
    """
    if (
        newest is not None
        and newest.process == delta.process
        and newest.sequence_number >= delta.sequence_number
    ):
        return Fate.MERGED if newest.sequence_number == delta.sequence_number else Fate.VOID
    return Fate.OPEN if delta.num_rollbacks == fragment_state.num_rollbacks else Fate.VOID


# ---------------------------------------------------------------- messages about the log


@dataclass(frozen=True, slots=True)
class SignedEntries:
    """Consecutive encoded entries, each preceded by the service's signature."""

    entries: tuple[bytes, ...]
