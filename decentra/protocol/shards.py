"""Tracks which trainer reads which shard (range of rows) of a public dataset, and how far.

A shard's *reader* is the trainer assigned to it. Each reader periodically sends its read positions
to the service, the coordinator on the host. If a report differs from the current assignment, the
service replies with the full assignment (a `ShardGrant`). A lost message or a restart is therefore
corrected by the next report.

`ShardCursor` implements the reader's side, and `shard_assigner` implements the service's side. This
module performs no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.config.dataset import FIRST_GUEST_SHARD, DatasetSpec
from decentra.ids import PeerId
from decentra.protocol.bounds import Count, Label

SHARDS_PER_READER = 2  # a reader downloads the second shard while it trains on the first


@dataclass(frozen=True, slots=True)
class ShardPosition:
    """A position in a shard: `num_read` rows have been read. See `DatasetSpec.shard_range`."""

    number: Count
    num_read: Count = 0


ShardPositions = Annotated[tuple[ShardPosition, ...], Field(max_length=SHARDS_PER_READER)]


@dataclass(frozen=True, slots=True)
class ShardReport:
    """A trainer's current positions in its shards. The positions are not verified.

    `dataset` is the `DatasetSpec.id` of the dataset that the positions refer to.
    """

    TAG: ClassVar[str] = "shard-report"

    dataset: Label
    positions: ShardPositions = ()


@dataclass(frozen=True, slots=True)
class ShardGrant:
    """The complete set of shards assigned to the receiver, with the positions to read from."""

    TAG: ClassVar[str] = "shard-grant"

    dataset: Label
    positions: ShardPositions = ()


@dataclass(frozen=True, slots=True)
class DealtShard:
    """A shard assignment in the run log: the shard, its reader and the read position."""

    number: Count
    reader: PeerId
    num_read: Count = 0

    @property
    def is_for_guests(self) -> bool:
        return self.number >= FIRST_GUEST_SHARD


def unread_rows(dataset: DatasetSpec, shard: ShardPosition | DealtShard) -> range:
    """Returns the rows of a shard that are still to be read."""
    return dataset.shard_range(shard.number)[shard.num_read :]


@dataclass
class ShardTable:
    """The shard assignments, derived from the run log.

    Attributes:
        num_dealt: The number of shards assigned so far. Shards are assigned in numerical order.
        unfinished: The assigned shards that still have unread rows, by shard number.
        num_dealt_to_guests: The same for guests. They have their own sequence, which begins at the
            other end of the epoch, so that their reports cannot use up the members' shards.
    """

    num_dealt: int = 0
    unfinished: dict[int, DealtShard] = field(default_factory=dict)
    num_dealt_to_guests: int = 0

    def next_number(self, *, is_guest: bool) -> int:
        """Returns the first shard that has not been assigned yet."""
        return FIRST_GUEST_SHARD + self.num_dealt_to_guests if is_guest else self.num_dealt

    def apply(self, dataset: DatasetSpec, shards: Iterable[DealtShard]) -> None:
        """Records the new state of some shards."""
        for shard in shards:
            count = shard.number % FIRST_GUEST_SHARD + 1
            if shard.is_for_guests:
                self.num_dealt_to_guests = max(self.num_dealt_to_guests, count)
            else:
                self.num_dealt = max(self.num_dealt, count)
            if unread_rows(dataset, shard):
                self.unfinished[shard.number] = shard
            else:
                self.unfinished.pop(shard.number, None)


@dataclass
class ShardCursor:
    """A reader's position in its assigned shards.

    Attributes:
        dataset: The run's dataset.
        num_read: The number of rows read from each shard, in reading order. A finished shard
            remains here until the service unassigns it.
    """

    dataset: DatasetSpec
    num_read: dict[int, int] = field(default_factory=dict)

    def on_grant(self, grant: ShardGrant) -> None:
        """Switches to the granted shards, keeping local positions that are ahead of the grant."""
        if grant.dataset != self.dataset.id:
            return
        granted = {position.number: position.num_read for position in grant.positions}
        retained = {}
        for number, num_read in self.num_read.items():
            if number in granted:
                retained[number] = max(num_read, granted.pop(number))
        self.num_read = retained | granted

    def report(self) -> ShardReport:
        """Returns a report of this reader's current positions."""
        positions = [ShardPosition(number, count) for number, count in self.num_read.items()]
        return ShardReport(self.dataset.id, tuple(positions))

    def unread(self) -> dict[int, range]:
        """Returns the rows that are left in each unfinished shard, in the order of reading."""
        unread_ranges = {}
        for number, num_read in self.num_read.items():
            if rows := self.dataset.shard_range(number)[num_read:]:
                unread_ranges[number] = rows
        return unread_ranges

    def advance(self) -> None:
        """Marks the first row of `unread` as read."""
        for number in islice(self.unread(), 1):
            self.num_read[number] += 1
