"""What an `Aggregator` receives in each round: the deltas, and the facts from the run's state.

A *part* is one expert in a fragment of experts, and otherwise the entire fragment.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId


@dataclass(frozen=True)
class WeightedDelta:
    """One peer's delta with its aggregation weights.

    Attributes:
        delta: The peer's local weights minus the global weights.
        tokens: The number of tokens that the delta was trained on, per part.
        weights: The aggregation weight per part. Defaults to the token count divided by `age`.
        fractions: The scale factor that clipping applies to each part. Defaults to 1.
        is_clipped: Whether clipping substantially reduced the delta's contribution.
        packet: The encoded delta as received from the peer.
        age: The delta's staleness, measured in rounds since the peer's previous delta.
        num_steps: In an asynchronous run, the number of local steps that the delta contains.
        verdict: For a guest's delta, whether it counts.
    """

    delta: DecodedPacket
    tokens: tuple[int, ...]
    weights: tuple[float, ...] = ()
    fractions: tuple[float, ...] = ()
    is_clipped: bool = False
    packet: bytes = field(default=b"", repr=False)
    age: int = 1
    num_steps: int = 0
    verdict: Verdict | None = None

    def weight(self, part: int) -> float:
        """Returns the aggregation weight of the given part."""
        return self.weights[part] if self.weights else self.tokens[part] / self.age

    def kept(self, part: int) -> float:
        """Returns the scale factor that clipping applies to the given part."""
        return self.fractions[part] if self.fractions else 1.0


@dataclass(frozen=True)
class PartDelta:
    """One part of a `WeightedDelta`, with that part's values of its attributes."""

    values: DecodedPacket
    num_tokens: int
    weight: float
    kept: float = 1.0
    age: int = 1
    num_steps: float = 0


def split_into_parts(delta: WeightedDelta, fragment: Fragment) -> list[PartDelta]:
    """Returns one delta for each of `Fragment.parts`."""
    parts = delta.delta.split(fragment.spans) if len(fragment.parts) > 1 else [delta.delta]
    return [
        PartDelta(
            values,
            delta.tokens[index],
            delta.weight(index),
            delta.kept(index),
            delta.age,
            delta.num_steps,
        )
        for index, values in enumerate(parts)
    ]


@dataclass(frozen=True)
class SliceRound:
    """The step counts of one round of a synchronous run.

    Attributes:
        steps: The number of local steps that each peer is credited with in this round.
        total_steps: The number of steps that each peer declares for the whole run.
        num_rounds: The number of rounds among which `total_steps` are divided.
        is_last: Whether this is the final round of the run.
        established: The peers for which `outliers.is_established` holds.
    """

    steps: Mapping[PeerId, float]
    total_steps: Mapping[PeerId, int]
    num_rounds: int
    is_last: bool = False
    established: Collection[PeerId] = ()

    def uncapped_steps(self, peer: PeerId) -> float:
        """Returns the steps that a peer makes in this round, before `outer.max_weight`."""
        credited = self.steps[peer]
        return credited and max(credited, self.total_steps[peer] // self.num_rounds)


@dataclass(frozen=True)
class Trainers:
    """What the run's state says about the trainers of a fragment.

    Attributes:
        num_joined: The number of trainers that have joined the run, whatever they train.
        present: Those that train the fragment now. The history of all others is dropped. None
            keeps every history.
        allowed: Those that the organiser has exempted from clipping.
        slow: Those that the host has classified as slow.
        guests: Those that are judged. None while the run has no members to judge them against.
        waiting: The guests that the host has left out of this round's sample.
        credit: A factor for a guest's tokens, if too little of its other fragments counts.
    """

    num_joined: int = 1
    present: Collection[PeerId] | None = None
    allowed: Collection[PeerId] = ()
    slow: Collection[PeerId] = ()
    guests: Collection[PeerId] | None = None
    waiting: Collection[PeerId] = ()
    credit: Mapping[PeerId, float] = frozendict()


@dataclass(frozen=True)
class RoundInfo:
    """All inputs of a round except its deltas. The model weights are not needed.

    Attributes:
        trainers: The roles of the senders.
        slices: The step counts, or None in an asynchronous run.
        limit: The maximum norm of the update. The host rejects a larger update.
        active_fraction: The fraction of trainers scheduled for this round (partial participation).
        member_cosine: The result of `guests.expected_cosine`, by which guests are judged until two
            members have sent this fragment in the same round.
        version: Identifies the weights that the round starts from, if rounds may be repeated.
    """

    trainers: Trainers = Trainers()
    slices: SliceRound | None = None
    limit: Magnitude | None = None
    active_fraction: float = 1.0
    member_cosine: float | None = None
    version: int | None = None

    @property
    def is_last(self) -> bool:
        """Whether this is the final round of a synchronous run."""
        return self.slices is not None and self.slices.is_last
