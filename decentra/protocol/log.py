"""The log of a run: what the averaging service decided, entry by entry, each with the hash of the
one before. No I/O, no clock, no randomness, no keys.

Weights are a fold of the log: those after entry n are those after entry n - 1 plus the updates that
entry n names. An entry is one line: its number, the hash of the line before it, its kind, and its
fields as canonical JSON. The hash is blake3, so the newest one commits to the whole log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from itertools import zip_longest
from typing import ClassVar, get_args

from decentra.errors import IntegrityError
from decentra.fragments.magnitude import Magnitude
from decentra.ids import (
    DENSE,
    STATISTICS,
    Digest,
    FragmentId,
    PeerId,
    RunId,
    digest_of,
    module_of_fragment,
)
from decentra.protocol import serialization
from decentra.protocol.bounds import (
    Count,
    Expert,
    Fraction,
    Label,
    Loss,
    Many,
    PerExpert,
    PerFragment,
    Seconds,
    Text,
    Total,
)
from decentra.protocol.messages import NO_DIGEST, NO_PEER, Role, Share, Stamp

FIRST = Digest("0" * 64)  # stands for the line before the first one
MAX_LINE_BYTES = 8 << 20


@dataclass(frozen=True, slots=True)
class Started:
    TAG: ClassVar[str] = "started"

    run: RunId
    weights: PerFragment[tuple[FragmentId, Digest]]


@dataclass(frozen=True, slots=True)
class Admitted:
    TAG: ClassVar[str] = "admitted"

    peer: PeerId
    role: Role
    name: Label
    token: Label = ""


@dataclass(frozen=True, slots=True)
class Placed:
    TAG: ClassVar[str] = "placed"

    peer: PeerId
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class Revocation:
    TAG: ClassVar[str] = "revocation"

    subject: Label  # a token id or a peer id
    reason: Text


@dataclass(frozen=True, slots=True)
class Sender:
    """A delta in a merge, of one fragment or several. ``process`` and ``serial`` identify it, see
    ``events.Stamp``.
    """

    peer: PeerId
    process: Label
    serial: Count
    num_tokens: Count  # that counted; largest of its fragments
    is_clipped: bool = False  # in one of its fragments at least


@dataclass(frozen=True, slots=True)
class Update:
    """One fragment's update: ``weights`` is the digest of the weights after it.

    ``step_share``: below 1 where the update was shortened. It has this share of each delta, and
    the rest is still its trainer's to send.
    """

    fragment: FragmentId
    update: Digest
    num_bytes: Count
    weights: Digest
    senders: Many[Count]  # indices into the entry's senders
    tokens: PerExpert[Count] = ()  # in all, or of each expert where the fragment has several
    num_credited_tokens: Total = (
        0  # what it adds to a run without a dense module, see ``num_tokens``
    )
    reducer: PeerId = NO_PEER
    step_share: Fraction = 1.0
    limit: Magnitude | None = None  # on the next update, see ``limits``


@dataclass(frozen=True, slots=True)
class Commit:
    """These fragments moved. No delta is merged twice."""

    TAG: ClassVar[str] = "commit"

    senders: Many[Sender]
    moves: PerFragment[Update]


@dataclass(frozen=True, slots=True)
class Rollback:
    """The weights go back to these, which they had before. Deltas that were encoded earlier do not
    count any more.

    ``keeps_progress``: peers go on with what they trained since their last delta; else they drop
    it.
    """

    TAG: ClassVar[str] = "rollback"

    weights: PerFragment[tuple[FragmentId, Digest]]
    reason: Text
    keeps_progress: bool = False


@dataclass(frozen=True, slots=True)
class Stopping:
    """The run ends: each peer offers once more."""

    TAG: ClassVar[str] = "stopping"

    reason: Text


@dataclass(frozen=True, slots=True)
class Ended:
    """The last entry. ``next_run``: digest of the order to go on in another run, which holds an
    invite and is therefore not in the log.
    """

    TAG: ClassVar[str] = "ended"

    reason: Text
    next_run: Digest = NO_DIGEST


@dataclass(frozen=True, slots=True)
class FragmentState:
    """Where a fragment is: the digest of its weights, the entry that gave them to it, and what
    decides about deltas and their reducers.
    """

    fragment: FragmentId
    weights: Digest
    entry: Count = 0
    num_updates: Count = 0  # merges so far
    tokens: PerExpert[Total] = (0,)  # inside merges: in all, or of each expert
    num_bytes: Count = 0  # size of the newest update
    num_rollbacks: Count = 0  # how often the weights went back
    num_resets: Count = 0  # and how often peers dropped their progress with that
    # Only in a run without a dense module, see ``num_rounds`` and ``num_tokens``:
    round: Count = 0  # the round of its newest move
    num_credited_tokens: Total = 0  # sum over its moves
    limit: Magnitude | None = None  # that its newest move set; read it with ``limits.limit_of``

    @property
    def num_tokens(self) -> int:
        return sum(self.tokens)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state that all earlier entries lead to, so that a service which starts reads no more than
    the newest entries.

    ``uses``: peers that came with each invite. What belongs to one peer is in a table beside
    the log.
    """

    TAG: ClassVar[str] = "checkpoint"

    run: RunId
    fragment_states: PerFragment[FragmentState]
    num_commits: Count
    uses: Many[tuple[Label, Count]] = ()
    revoked: Many[Label] = ()
    stopping: Text | None = None
    shares: Many[Share] = ()  # oldest first


Entry = Started | Admitted | Placed | Revocation | Commit | Rollback | Stopping | Ended | Checkpoint
_KINDS = serialization.classes_by_tag(*get_args(Entry))


@dataclass(frozen=True, slots=True)
class LogEntry:
    """An entry with its place in the log. ``digest``: of its bytes."""

    number: int
    entry: Entry
    digest: Digest


@dataclass
class HashChain:
    """Number and hash of the newest entry. Appending and checking are the same arithmetic."""

    number: int = 0
    digest: Digest = FIRST

    def append(self, entry: Entry) -> bytes:
        """The entry's line; the log moves on to it."""
        line = f"{self.number + 1} {self.digest} ".encode() + serialization.pack(entry)
        self.number, self.digest = self.number + 1, digest_of(line)
        return line

    def accept(self, line: bytes, *, may_skip: bool = False) -> LogEntry:
        """Check that ``line`` is the next one and move on to it. Raises IntegrityError.

        ``may_skip``: a signed checkpoint further on stands for the entries before it.
        """
        number, before, entry = parse(line)
        is_later = may_skip and isinstance(entry, Checkpoint) and number > self.number
        if not is_later and (number, before) != (self.number + 1, self.digest):
            found, expected = (
                f"entry {number} after {before[:12]}",
                f"entry {self.number + 1} after {self.digest[:12]}",
            )
            raise IntegrityError(
                f"the log is broken: expected {expected}, got {found}. It was edited, or two services wrote it"
            )
        self.number, self.digest = number, digest_of(line)
        return LogEntry(number, entry, self.digest)


def parse(line: bytes) -> tuple[int, str, Entry]:
    """(number, hash of the line before, entry). Raises IntegrityError."""
    number, _, rest = line.partition(b" ")
    before, _, entry = rest.partition(b" ")
    if not number.isdigit() or len(number) > 18:
        raise IntegrityError(f"expected a line of the log, got {line[:100]!r}")
    return (
        int(number),
        before[:80].decode(errors="replace"),
        serialization.unpack(entry, _KINDS, max_bytes=MAX_LINE_BYTES),
    )


SIGNATURE_BYTES = 64
MAX_HEADER_BYTES = SIGNATURE_BYTES + 120  # the signature, number, previous hash and tag


def is_beginning(signed: bytes) -> bool:
    """Whether a log can be read from this line on."""
    _number, _, rest = line_of(signed[:MAX_HEADER_BYTES]).partition(b" ")
    _previous, _, entry = rest.partition(b" ")
    tag, _, _fields = entry.partition(b" ")
    return tag in (Started.TAG.encode(), Checkpoint.TAG.encode())


def line_of(signed: bytes) -> bytes:
    """A line as the journal has it, without the signature before it."""
    return signed[SIGNATURE_BYTES:]


def after(
    fragment_states: Mapping[FragmentId, FragmentState], number: int, entry: Entry
) -> dict[FragmentId, FragmentState]:
    """Those of the fragments in ``fragment_states`` that entry ``number`` moved, as they are then."""
    match entry:
        case Started(_, weights):
            return {
                fragment: FragmentState(fragment, digest, number) for fragment, digest in weights
            }
        case Commit(_, moves):
            run_round = (
                None if has_dense_module(fragment_states) else num_rounds(fragment_states.values())
            )
            return {
                move.fragment: _moved(fragment_states[move.fragment], number, move, run_round)
                for move in moves
                if move.fragment in fragment_states
            }
        case Rollback(weights, _, keeps_progress):
            return {
                f: _returned(fragment_states[f], number, digest, keeps_progress)
                for f, digest in weights
                if f in fragment_states
            }
    return {}


def _moved(
    before: FragmentState, number: int, move: Update, run_round: int | None
) -> FragmentState:
    """``run_round``: the run's round before the entry; None where a dense module counts the rounds."""
    # all peers move the statistics, each at its own time, which would count a round for each peer
    if run_round is None or module_of_fragment(move.fragment) == STATISTICS:
        own_round = 0
    else:
        own_round = max(run_round, before.round + 1)
    # a run begins with a single 0
    tokens = tuple(map(sum, zip_longest(before.tokens, move.tokens, fillvalue=0)))
    return FragmentState(
        move.fragment,
        move.weights,
        number,
        before.num_updates + 1,
        tokens,
        move.num_bytes,
        before.num_rollbacks,
        before.num_resets,
        own_round,
        before.num_credited_tokens + move.num_credited_tokens,
        move.limit,
    )


def _returned(
    before: FragmentState, number: int, weights: Digest, keeps_progress: bool
) -> FragmentState:
    num_resets = before.num_resets + (not keeps_progress)
    return replace(
        before,
        weights=weights,
        entry=number,
        num_rollbacks=before.num_rollbacks + 1,
        num_resets=num_resets,
    )


# ---------------------------------------------------------------- how far a run is


def has_dense_module(fragments: Iterable[FragmentId]) -> bool:
    """Returns whether the run has dense parameters, which all peers train."""
    return any(module_of_fragment(fragment) == DENSE for fragment in fragments)


def num_rounds(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of rounds of a run. It never falls, not even with a rollback.

    With a dense module, these are the moves of its slowest fragment. Without one, they are a logical
    clock: a fragment that moves while it is behind the run's round catches up with it, and one
    that is in that round already opens the next. So the clock follows the fastest peer that is
    present, and experts without a trainer hold nothing up.

    Args:
        standings: Those of all fragments of the run.
    """
    dense = _dense_of(fragment_states)
    if dense:
        return min(fragment_state.num_updates for fragment_state in dense)
    return max((fragment_state.round for fragment_state in fragment_states), default=0)


def num_tokens(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of trained tokens that the log has, each counted once.

    With a dense module, these are the tokens of its slowest fragment. Without one, the coordinator credits
    a peer's tokens to one of its fragments, the first one of its lowest expert.

    Args:
        standings: Those of all fragments of the run.
    """
    dense = _dense_of(fragment_states)
    if dense:
        return min(fragment_state.num_tokens for fragment_state in dense)
    return sum(fragment_state.num_credited_tokens for fragment_state in fragment_states)


def _dense_of(fragment_states: Iterable[FragmentState]) -> list[FragmentState]:
    return [
        fragment_state
        for fragment_state in fragment_states
        if module_of_fragment(fragment_state.fragment) == DENSE
    ]


# ---------------------------------------------------------------- what became of a delta


@dataclass(frozen=True, slots=True)
class MergedDelta:
    """The newest delta of a peer that the log has of a fragment."""

    fragment: FragmentId
    process: Label
    serial: Count
    step_share: Fraction = 1.0  # see ``Update``


def moves(entry: Entry) -> list[tuple[Update, list[Sender]]]:
    """The updates in an entry, each with its deltas."""
    return (
        [(move, [entry.senders[index] for index in move.senders]) for move in entry.moves]
        if isinstance(entry, Commit)
        else []
    )


def taken(entry: Entry) -> Iterator[tuple[PeerId, MergedDelta]]:
    """The deltas in an entry."""
    return (
        (one.peer, MergedDelta(move.fragment, one.process, one.serial, move.step_share))
        for move, senders in moves(entry)
        for one in senders
    )


class Fate(Enum):
    OPEN = "open"  # it can still be merged
    MERGED = "merged"
    VOID = "void"  # it can not: the peer encodes its progress anew


def fate(delta: Stamp, fragment_state: FragmentState, newest: MergedDelta | Sender | None) -> Fate:
    """Whether a delta can still be merged, given where its fragment is and the newest delta of the
    same peer there.

    It follows from the state after an entry alone. So peers that read every entry, and those that
    skip some, agree with the service.
    """
    if newest is not None and newest.serial >= delta.serial:
        return (
            Fate.MERGED
            if (newest.process, newest.serial) == (delta.process, delta.serial)
            else Fate.VOID
        )
    return Fate.OPEN if delta.num_rollbacks == fragment_state.num_rollbacks else Fate.VOID


# ---------------------------------------------------------------- messages about the log


@dataclass(frozen=True, slots=True)
class Head:
    """Where the log is, for a peer that lacks too many entries. ``taken``: the newest deltas of
    this peer.
    """

    TAG: ClassVar[str] = "head"

    number: Count
    digest: Digest
    fragment_states: PerFragment[FragmentState]
    taken: PerFragment[MergedDelta] = ()


@dataclass(frozen=True, slots=True)
class SignedEntries:
    """Next entries of the log, each with the service's signature."""

    lines: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class RunSummary:
    """``contributed``: the newest merge with deltas of each peer. ``reason``: what the run waits
    for.
    """

    TAG: ClassVar[str] = "run-summary"

    num_commits: Count
    position: Count
    fragment_states: PerFragment[FragmentState]
    contributed: Many[tuple[PeerId, Count]] = ()
    # the shared model's median loss at its peers, their first one, and Unix time
    held_out: tuple[Loss, Loss, Seconds] | None = None
    reason: Text = ""
    clipped: Many[tuple[PeerId, Fraction]] = ()  # the share of a peer's recent deltas, if any
