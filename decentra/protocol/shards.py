"""The readers and positions of the shards of a public dataset. No I/O, clock or randomness.

A reader reports how far it is in its shards, again and again. The service answers whenever the
reader should have other shards than it names. So lost messages and restarts need no messages of
their own. `ShardCursor` is the reader's side, and `shard_assigner` has the service's decisions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Annotated, ClassVar

from pydantic import Field

from decentra.config import DatasetSpec
from decentra.ids import PeerId
from decentra.protocol.bounds import Count, Label

SHARDS_PER_READER = 2  # it downloads the second while it trains on the first


@dataclass(frozen=True, slots=True)
class ShardPosition:
    """The first `num_read` rows of a shard are read. See `DatasetSpec.rows_of_shard`."""

    number: Count
    num_read: Count = 0


ShardPositions = Annotated[tuple[ShardPosition, ...], Field(max_length=SHARDS_PER_READER)]


@dataclass(frozen=True, slots=True)
class ShardReport:
    """A trainer reads the dataset, and has come this far. Nothing verifies it.

    `dataset` is the `DatasetSpec.id` of the dataset that the positions are in.
    """

    TAG: ClassVar[str] = "shard-report"

    dataset: Label
    positions: ShardPositions = ()


@dataclass(frozen=True, slots=True)
class ShardGrant:
    """The receiver has these shards of the dataset and no others, from these positions on."""

    TAG: ClassVar[str] = "shard-grant"

    dataset: Label
    positions: ShardPositions = ()


@dataclass(frozen=True, slots=True)
class DealtShard:
    """A shard in the log, with its reader and the number of rows that are read."""

    number: Count
    reader: PeerId
    num_read: Count = 0


def unread_rows(dataset: DatasetSpec, shard: ShardPosition | DealtShard) -> range:
    """Returns the rows of a shard that are still to be read."""
    return dataset.rows_of_shard(shard.number)[shard.num_read :]


@dataclass
class ShardTable:
    """The shards as they follow from the log.

    Attributes:
        num_dealt: All shards below this number have been dealt.
        unfinished: Those of them that have unread rows, by number.
    """

    num_dealt: int = 0
    unfinished: dict[int, DealtShard] = field(default_factory=dict)

    def apply(self, dataset: DatasetSpec, shards: Iterable[DealtShard]) -> None:
        """Records the new state of some shards."""
        for shard in shards:
            self.num_dealt = max(self.num_dealt, shard.number + 1)
            if unread_rows(dataset, shard):
                self.unfinished[shard.number] = shard
            else:
                self.unfinished.pop(shard.number, None)


@dataclass
class ShardCursor:
    """A reader's place in its shards.

    Attributes:
        dataset: The run's dataset.
        num_read: The rows that are read of each shard, in the order of reading. A finished shard
            stays until the service has taken it back.
    """

    dataset: DatasetSpec
    num_read: dict[int, int] = field(default_factory=dict)

    def on_grant(self, grant: ShardGrant) -> None:
        """Takes the granted shards. The service may not know of the newest rows yet."""
        if grant.dataset != self.dataset.id:
            return
        granted = {position.number: position.num_read for position in grant.positions}
        kept = {}
        for number, num_read in self.num_read.items():
            if number in granted:
                kept[number] = max(num_read, granted.pop(number))
        self.num_read = kept | granted

    def report(self) -> ShardReport:
        """Returns how far this reader is."""
        positions = [ShardPosition(number, count) for number, count in self.num_read.items()]
        return ShardReport(self.dataset.id, tuple(positions))

    def unread(self) -> dict[int, range]:
        """Returns the rows that are left in each unfinished shard, in the order of reading."""
        unread = {}
        for number, num_read in self.num_read.items():
            if rows := self.dataset.rows_of_shard(number)[num_read:]:
                unread[number] = rows
        return unread

    def advance(self) -> None:
        """Counts the first row of `unread` as read."""
        for number in islice(self.unread(), 1):
            self.num_read[number] += 1
