"""Messages between peers and the averaging service, as frozen values. No I/O, no clock, no
randomness.

Peers report facts. The service sends entries of the log, each once and in order, and state: the
newest plan counts, and each peer's newest view. A peer acts on the difference between that and
what it has, so lost messages, restarts and newcomers need no messages of their own.

Every field has a type with bounds, see ``bounds``.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.fragments.magnitude import Magnitude
from decentra.ids import Digest, FragmentId, PeerId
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
    Rate,
    Seconds,
    ShortText,
    Signed,
    Text,
)

NO_PEER, NO_DIGEST = PeerId(""), Digest("")
NO_CHANGE = Magnitude()


class Role(StrEnum):
    TRAINER = "trainer"
    STORAGE = "storage"
    OBSERVER = "observer"

    @property
    def noun(self) -> str:
        """The role for a sentence, such as "an observer"."""
        nouns = {"trainer": "a trainer", "storage": "a storage peer", "observer": "an observer"}
        return nouns[self.value]


@dataclass(frozen=True, slots=True)
class Stamp:
    """Identifies a delta of a peer. ``serial`` grows with each delta that the peer encodes,
    over restarts too.

    ``num_rollbacks``: how often the fragment's weights had gone back when it was encoded.
    ``service``: see ``Plan``; it is set with each offer.
    """

    process: Label  # differs each time the peer starts
    serial: Count
    num_rollbacks: Count = 0
    service: Label = ""


@dataclass(frozen=True, slots=True)
class MissingWeights:
    """A peer does not have a fragment's newest weights; ``entry`` gave it the ``weights`` that it
    has, 0: none.
    """

    fragment: FragmentId
    entry: Count = 0
    weights: Digest = NO_DIGEST


# ---------------------------------------------------------------- peer -> service


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a peer's stream. ``position``: number of the newest entry that it has
    heard of, ``line`` its hash; 0: none. ``name`` counts only if it has to be admitted again.
    """

    TAG: ClassVar[str] = "hello"

    peer: PeerId
    process: Label
    role: Role
    name: Label
    addresses: Addresses = ()
    position: Count = 0
    line: Label = ""
    experts: PerExpert[Expert] | None = None  # that it insists on
    num_experts: Count | None = None  # that it wants
    # false where others cannot connect to it, or its owner limits the uplink
    may_reduce: bool = True
    lacks: PerFragment[MissingWeights] = ()
    has_weights: bool = False


@dataclass(frozen=True, slots=True)
class IncludedDelta:
    """A delta inside an update."""

    peer: PeerId
    stamp: Stamp
    num_tokens: Count
    is_reminder: bool = False  # a finished peer repeats its progress, so the tokens are not new
    is_clipped: bool = False  # it weighs less than its sender claimed, see ``outer.clipping``


@dataclass(frozen=True, slots=True)
class UpdateReport:
    """A reducer merged deltas of a fragment: the update is on its disk, and leads from the weights
    ``start`` to ``weights``.
    """

    TAG: ClassVar[str] = "update-report"

    fragment: FragmentId
    start: Digest = NO_DIGEST
    update: Digest = NO_DIGEST
    num_bytes: Count = 0
    weights: Digest = NO_DIGEST
    included: Many[IncludedDelta] = ()
    tokens: PerExpert[Count] = ()
    reason: Text = ""  # it could not
    took_s: Seconds = 0.0  # to merge the deltas and sync the update
    magnitude: Magnitude = NO_CHANGE
    step_share: Fraction = 1.0  # see ``log.Update``


@dataclass(frozen=True, slots=True)
class WitnessReport:
    """The witness has the update on its disk, and it leads from the weights ``start`` to
    ``weights``. Without ``weights`` it refuses the update, which is damaged or over the limit.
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
    """The update in this entry of the log names a delta of this trainer, and was not made of it."""

    TAG: ClassVar[str] = "dispute"

    fragment: FragmentId
    entry: Count


@dataclass(frozen=True, slots=True)
class ReducerComplaint:
    """Deltas of this peer do not get into the log through this reducer."""

    TAG: ClassVar[str] = "reducer-complaint"

    reducer: PeerId
    reason: Text


@dataclass(frozen=True, slots=True)
class Counters:
    """A peer's work since it joined the run, as it says itself."""

    num_steps: Count = 0
    num_tokens: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0
    loss: Loss | None = None
    tokens_per_s: Rate = 0.0
    state: ShortText = ""  # for people: "training", "fetching weights", ...
    expert_tokens: PerExpert[tuple[Expert, Count]] = ()  # (expert, tokens routed to it)
    max_up: Rate = 0.0  # bytes a second that it sends at most; 0: no limit
    shared_loss: Loss | None = None  # the run's weights on text that this peer does not train on
    first_loss: Loss | None = None  # and of its first weights


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The peer is alive. ``position``: of the newest entry whose weights it has; 0: it has none
    yet.
    """

    TAG: ClassVar[str] = "heartbeat"

    position: Count
    counters: Counters
    is_done: bool = False  # merges have all that it was to train
    lacks: PerFragment[MissingWeights] = ()
    # its machine sleeps now and then, or has too much to do to merge for others
    is_slow: bool = False


@dataclass(frozen=True, slots=True)
class Goodbye:
    """The peer leaves, and its experts are given to others at once.

    ``is_crash``: its training loop died. It may be started again, so its experts wait for
    ``placement.adopt_s``, as those of a silent peer do.
    """

    TAG: ClassVar[str] = "goodbye"

    reason: ShortText
    is_crash: bool = False


PeerMessage = (
    Hello | UpdateReport | WitnessReport | Dispute | ReducerComplaint | Heartbeat | Goodbye
)


# ---------------------------------------------------------------- service -> peer


@dataclass(frozen=True, slots=True)
class Assignment:
    """``reducer`` merges the fragment's deltas, ``witness`` stores the updates as well and checks
    the weights after them.
    """

    fragment: FragmentId
    reducer: PeerId
    witness: PeerId = NO_PEER  # none: no other peer has the fragment


@dataclass(frozen=True, slots=True)
class Plan:
    """The work for others. ``turns``: the trainers that offer now, where there are many; none: all."""

    TAG: ClassVar[str] = "plan"

    service: Label = ""  # differs each time the service starts
    tasks: PerFragment[Assignment] = ()
    turns: Many[PeerId] = ()


@dataclass(frozen=True, slots=True)
class PeerView:
    """One peer as the service sees it."""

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
    """The experts that a peer owns for good. ``name``: the one that it was admitted with."""

    peer: PeerId
    name: Label
    experts: PerExpert[Expert]


@dataclass(frozen=True, slots=True)
class SwarmView:
    """The run's state and its peers: all of them, or those that changed (``is_change``)."""

    TAG: ClassVar[str] = "swarm-view"

    peers: Many[PeerView] = ()
    gone: Many[PeerId] = ()  # left out from now on
    is_change: bool = False
    is_stopping: bool = False
    is_over: bool = False
    reason: Text = ""
    # ids of revoked peers and invites; empty in a change that adds none
    revoked: Many[Label] = ()
    next_run: Signed = b""  # a ``trust.NextRun``, for the peers of the run only
    host: PeerId = NO_PEER  # the storage peer beside the service, which every peer can reach
    # all owners of fixed shares, present or not, oldest first; empty in a change that alters none
    shares: Many[Share] = ()


@dataclass(frozen=True, slots=True)
class UpdateRejected:
    """An update of this peer did not count: it checks its weights and merges the fragment again,
    without the ``stale`` deltas.
    """

    TAG: ClassVar[str] = "update-rejected"

    fragment: FragmentId
    reason: Text
    stale: Many[IncludedDelta] = ()


@dataclass(frozen=True, slots=True)
class Rejected:
    """The service refused a message of this peer, or the peer itself."""

    TAG: ClassVar[str] = "rejected"

    reason: Label
    detail: Text


# ---------------------------------------------------------------- for people


@dataclass(frozen=True, slots=True)
class ProgressPoint:
    """A peer's counters at a Unix time."""

    time_s: Seconds
    num_steps: Count
    num_tokens: Count
    loss: Loss


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """One peer's counters over time, oldest first, as it said them itself."""

    TAG: ClassVar[str] = "peer-progress"

    peer: PeerId
    name: Label
    points: Annotated[Many[ProgressPoint], Field(min_length=1)]
