"""Deals the shards of a run's public dataset to its trainers. No I/O, clock or randomness.

1. A shard has one reader. Only that reader moves its position, and only forwards.
2. A grant follows the entry that deals its shards. Positions are written with each such entry, when
   their reader has gone, and now and then. A reader repeats what a restarted service has lost.
3. A reader that needs a shard gets an abandoned one, from its position, and else the next new one.
4. A shard is abandoned if its reader is absent for `placement.adoption_timeout_s`, or has read
   nothing for `STALLED_S`. Once its pass has no new shard left, it waits for no absent reader.
5. A reader gets shards at a limited pace. So one that lies about its position cannot flood the log,
   or make the others skip a large dataset in a moment.

No peer waits for the last rows of a pass. Once all are dealt, the next pass begins. A stage with
another dataset begins with an empty table, and reports about the earlier dataset are ignored.

Each change is an entry of the log, which a peer's budget limits. So a peer that reads more than 500
shards for one delta then gets at most one every 25 s.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from decentra.config import DatasetSpec
from decentra.ids import PeerId
from decentra.protocol import log, timing
from decentra.protocol.coordination.membership import Membership
from decentra.protocol.messages import Role
from decentra.protocol.run_state import RunState
from decentra.protocol.shards import (
    SHARDS_PER_READER,
    DealtShard,
    ShardGrant,
    ShardPosition,
    ShardReport,
    unread_rows,
)

SAVE_INTERVAL_S = timing.EXPIRY_S / 10
STALLED_S = 3 * timing.EXPIRY_S  # longer than a download on a slow link, or an evaluation
MIN_DEAL_INTERVAL_S = 0.8 * timing.TICK_S
MAX_ROWS_PER_S = 5000.0  # more than a node of a cluster trains on


@dataclass
class _Reader:
    """The times at which a reader last reported, last read or got rows, and may get more."""

    reported_at: float
    advanced_at: float
    next_deal_at: float


@dataclass
class ShardAssigner:
    """Decides who reads which shard. It does nothing in a run without a dataset.

    Attributes:
        membership: The peers.
        started_at: When this process of the service began. Readers get time to come back.
    """

    membership: Membership
    started_at: float
    _unsaved: dict[int, int] = field(default_factory=dict)  # rows read, where the log has fewer
    _readers: dict[PeerId, _Reader] = field(default_factory=dict)  # since `started_at`
    _saved_at: float = 0.0

    @property
    def state(self) -> RunState:
        return self.membership.state

    def on_report(self, peer: PeerId, report: ShardReport, now: float) -> log.Dealt | None:
        """Records a present peer's positions. Returns the entry that deals it more, if any."""
        if not self._may_read(peer) or report.dataset != self._dataset.id:
            return None
        reader = self._readers.setdefault(peer, _Reader(now, now, now))
        reader.reported_at = now
        for position in report.positions:
            if self._record(peer, position):
                reader.advanced_at = now

        held = self._shards_of(peer)
        num_unfinished = sum(bool(unread_rows(self._dataset, shard)) for shard in held)
        num_needed = SHARDS_PER_READER - num_unfinished
        if num_needed <= 0 or now < reader.next_deal_at:
            return None
        dealt = self._choose(peer, num_needed, now)
        num_rows = sum(len(unread_rows(self._dataset, shard)) for shard in dealt)
        reader.advanced_at = now
        reader.next_deal_at = now + max(MIN_DEAL_INTERVAL_S, num_rows / MAX_ROWS_PER_S)
        return log.Dealt((*held, *dealt))

    def grant_for(self, peer: PeerId, report: ShardReport) -> ShardGrant | None:
        """Returns a peer's shards, unless its report shows that it knows them."""
        if self.state.dataset is None or report.dataset != self._dataset.id:
            return None  # it learns of the present dataset from the log
        positions = [ShardPosition(shard.number, shard.num_read) for shard in self._shards_of(peer)]
        if set(positions) == set(report.positions):
            return None
        return ShardGrant(report.dataset, tuple(positions))

    def due_save(self, now: float) -> log.Dealt | None:
        """Returns the entry with the positions that the log lacks, if one is due."""
        self._forget_readers(now)
        if self.state.is_over:
            return None
        unfinished = self.state.shards.unfinished
        shards = [self._newest(unfinished[number]) for number in sorted(self._unsaved)]
        has_reader_gone = any(not self._is_present(shard.reader) for shard in shards)
        is_due = self.state.is_stopping or now >= self._saved_at + SAVE_INTERVAL_S
        if not shards or not (is_due or has_reader_gone):
            return None
        self._saved_at = now
        return log.Dealt(tuple(shards))

    def on_entry(self, entry: log.Entry) -> None:
        """Forgets the positions that the log has now."""
        if not isinstance(entry, log.Dealt | log.Snapshot | log.Staged):
            return
        unfinished = self.state.shards.unfinished
        for number, num_read in list(self._unsaved.items()):
            if number not in unfinished or unfinished[number].num_read >= num_read:
                del self._unsaved[number]

    def num_passes(self) -> float | None:
        """Returns the rows that are read, in passes: 1.5 is the middle of the second one."""
        dataset = self.state.dataset
        if dataset is None:
            return None
        num_unread_shards = 0.0
        for shard in self.state.shards.unfinished.values():
            num_unread = len(unread_rows(dataset, self._newest(shard)))
            num_unread_shards += num_unread / len(dataset.rows_of_shard(shard.number))
        return max(0.0, self.state.shards.num_dealt - num_unread_shards) / dataset.num_shards

    @property
    def _dataset(self) -> DatasetSpec:
        assert self.state.dataset is not None
        return self.state.dataset

    def _may_read(self, peer: PeerId) -> bool:
        if self.state.dataset is None or self.state.is_over:
            return False
        return self.state.members[peer].role is Role.TRAINER

    def _record(self, peer: PeerId, position: ShardPosition) -> bool:
        """Returns whether the position is news."""
        shard = self.state.shards.unfinished.get(position.number)
        if shard is None or shard.reader != peer:
            return False
        num_read = min(position.num_read, len(self._dataset.rows_of_shard(shard.number)))
        if num_read <= self._newest(shard).num_read:
            return False
        self._unsaved[shard.number] = num_read
        return True

    def _newest(self, shard: DealtShard) -> DealtShard:
        return replace(shard, num_read=self._unsaved.get(shard.number, shard.num_read))

    def _shards_of(self, peer: PeerId) -> list[DealtShard]:
        shards = self.state.shards.unfinished.values()
        return [self._newest(shard) for shard in shards if shard.reader == peer]

    def _choose(self, peer: PeerId, num_shards: int, now: float) -> list[DealtShard]:
        chosen = []
        for _, shard in sorted(self.state.shards.unfinished.items()):
            if shard.reader != peer and self._is_abandoned(shard, now):
                chosen.append(replace(self._newest(shard), reader=peer))
        first_new = self.state.shards.num_dealt
        chosen += [DealtShard(first_new + offset, peer) for offset in range(num_shards)]
        return chosen[:num_shards]

    def _is_abandoned(self, shard: DealtShard, now: float) -> bool:
        manifest = self.state.manifest
        table = self.state.shards
        reader = self._readers.get(shard.reader)
        if reader is not None and self._is_present(shard.reader):
            return now >= reader.advanced_at + STALLED_S
        # Otherwise peers that come and go could make the table grow without end.
        if len(table.unfinished) >= 2 * SHARDS_PER_READER * manifest.admission.max_peers:
            return True
        if reader is None:  # it may have read on while the service was away
            return now >= self.started_at + manifest.placement.adoption_timeout_s
        num_shards = self._dataset.num_shards
        is_pass_dealt = shard.number // num_shards < (table.num_dealt + 1) // num_shards
        return is_pass_dealt or now >= reader.reported_at + manifest.placement.adoption_timeout_s

    def _is_present(self, peer: PeerId) -> bool:
        record = self.membership.peers.get(peer)
        return record is not None and record.is_live

    def _forget_readers(self, now: float) -> None:
        timeout_s = self.state.manifest.placement.adoption_timeout_s
        for peer, reader in list(self._readers.items()):
            if not self._is_present(peer) and now >= reader.reported_at + timeout_s:
                del self._readers[peer]
