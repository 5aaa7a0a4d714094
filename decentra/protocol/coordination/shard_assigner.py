"""A work queue that leases the shards (row ranges) of a public dataset to trainers.

The host runs this logic so that trainers read disjoint data even as they join and leave. Each shard
is leased to one trainer, its *reader*, which periodically reports its read offset (*position*).

- Only a shard's reader can advance the offset, and offsets never decrease.
- Assignments are written ahead to the run's replicated log (`log.Dealt`). Offsets are checkpointed
  there periodically, with each assignment, and when a reader leaves. If the host restarts and loses
  an offset, the reader's next report restores it.
- A lease expires if the reader is offline for `placement.adoption_timeout_s`, or makes no progress
  for `STALLED_S`. Once all shards of an epoch are assigned, offline readers' leases expire
  immediately.
- Expired (*abandoned*) shards are reassigned before new shards, and resume from their last offset.
- Assignments are rate-limited per reader, so false offsets cannot flood the log or quickly exhaust
  a large dataset. Guests have a separate sequence of shards (see `ShardTable`).

There is no barrier between epochs: the next one begins as soon as all shards are assigned. If the
run switches datasets, assignment restarts from shard 0 and stale reports are ignored.

The host also rate-limits log writes per peer. A trainer that reads more than 500 shards for a
single delta is throttled to one shard every 25 s.

This module performs no I/O.
"""

from dataclasses import dataclass, field, replace

from decentra.config.dataset import FIRST_GUEST_SHARD, DatasetSpec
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
MIN_ASSIGN_INTERVAL_S = 0.8 * timing.TICK_S
MAX_ROWS_PER_S = 5000.0  # rate limit per reader; above the throughput of a cluster node


@dataclass
class _Reader:
    """The timestamps of one reader.

    Attributes:
        reported_at: When the reader last sent a report.
        advanced_at: When the reader last made progress or was assigned a shard.
        next_assignment_at: The earliest time at which the reader may be assigned another shard.
    """

    reported_at: float
    advanced_at: float
    next_assignment_at: float


@dataclass
class ShardAssigner:
    """Assigns shards to readers. Does nothing in a run without a public dataset.

    Attributes:
        membership: The run's peers and their liveness.
        started_at: The start time of the service process. Readers from before that time get a grace
            period to reconnect.
    """

    membership: Membership
    started_at: float
    _unsaved: dict[int, int] = field(default_factory=dict)  # write buffer of offsets, by shard
    _readers: dict[PeerId, _Reader] = field(default_factory=dict)  # seen since `started_at`
    _saved_at: float = 0.0

    @property
    def state(self) -> RunState:
        return self.membership.state

    def on_report(self, peer: PeerId, report: ShardReport, now: float) -> log.Dealt | None:
        """Records a peer's positions, and returns an entry that assigns more shards, if needed."""
        if not self._may_read(peer) or report.dataset != self._dataset.id:
            return None
        reader = self._readers.setdefault(peer, _Reader(now, now, now))
        reader.reported_at = now
        for position in report.positions:
            if self._record(peer, position):
                reader.advanced_at = now

        peer_shards = self._get_shards(peer)
        num_unfinished = sum(bool(unread_rows(self._dataset, shard)) for shard in peer_shards)
        num_needed = SHARDS_PER_READER - num_unfinished
        if num_needed <= 0 or now < reader.next_assignment_at:
            return None
        assigned = self._choose(peer, num_needed, now)
        num_rows = sum(len(unread_rows(self._dataset, shard)) for shard in assigned)
        reader.advanced_at = now
        reader.next_assignment_at = now + max(MIN_ASSIGN_INTERVAL_S, num_rows / MAX_ROWS_PER_S)
        return log.Dealt((*peer_shards, *assigned))

    def get_grant(self, peer: PeerId, report: ShardReport) -> ShardGrant | None:
        """Returns the peer's shard assignment, or None if its report already matches it."""
        if self.state.dataset is None or report.dataset != self._dataset.id:
            return None  # the peer gets the current dataset from the log
        positions = [
            ShardPosition(shard.number, shard.num_read) for shard in self._get_shards(peer)
        ]
        if set(positions) == set(report.positions):
            return None
        return ShardGrant(report.dataset, tuple(positions))

    def due_save(self, now: float) -> log.Dealt | None:
        """Returns a log entry that checkpoints the read offsets, or None if none is needed yet."""
        self._forget_readers(now)
        if self.state.is_over:
            return None
        unfinished = self.state.shards.unfinished
        shards = [self._newest(unfinished[number]) for number in sorted(self._unsaved)]
        has_absent_reader = any(not self._is_present(shard.reader) for shard in shards)
        is_due = self.state.is_stopping or now >= self._saved_at + SAVE_INTERVAL_S
        if not shards or not (is_due or has_absent_reader):
            return None
        self._saved_at = now
        return log.Dealt(tuple(shards))

    def on_entry(self, entry: log.Entry) -> None:
        """Clears the buffered offsets that have been written to the log."""
        if not isinstance(entry, log.Dealt | log.Snapshot | log.Staged):
            return
        unfinished = self.state.shards.unfinished
        for number, num_read in list(self._unsaved.items()):
            if number not in unfinished or unfinished[number].num_read >= num_read:
                del self._unsaved[number]

    def num_passes(self) -> float | None:
        """Returns the number of epochs over the dataset, e.g. 1.5 halfway through the second."""
        dataset = self.state.dataset
        if dataset is None:
            return None
        num_unread_shards = 0.0
        for shard in self.state.shards.unfinished.values():
            if not shard.is_for_guests:
                num_unread = len(unread_rows(dataset, self._newest(shard)))
                num_unread_shards += num_unread / len(dataset.shard_range(shard.number))
        num_passes = max(0.0, self.state.shards.num_dealt - num_unread_shards) / dataset.num_shards
        # The guests' positions may be false, so their reading is inferred from accepted tokens.
        tokens = {peer: member.num_tokens for peer, member in self.state.members.items()}
        guest_tokens = sum(tokens[peer] for peer in self.state.guests_among(tokens))
        return num_passes * (1 + guest_tokens / max(1, sum(tokens.values()) - guest_tokens))

    @property
    def _dataset(self) -> DatasetSpec:
        assert self.state.dataset is not None
        return self.state.dataset

    def _may_read(self, peer: PeerId) -> bool:
        if self.state.dataset is None or self.state.is_over:
            return False
        return self.state.members[peer].role is Role.TRAINER

    def _record(self, peer: PeerId, position: ShardPosition) -> bool:
        """Records a reported position, and returns whether it advanced the shard."""
        shard = self.state.shards.unfinished.get(position.number)
        if shard is None or shard.reader != peer:
            return False
        num_read = min(position.num_read, len(self._dataset.shard_range(shard.number)))
        if num_read <= self._newest(shard).num_read:
            return False
        self._unsaved[shard.number] = num_read
        return True

    def _newest(self, shard: DealtShard) -> DealtShard:
        return replace(shard, num_read=self._unsaved.get(shard.number, shard.num_read))

    def _get_shards(self, peer: PeerId) -> list[DealtShard]:
        shards = self.state.shards.unfinished.values()
        return [self._newest(shard) for shard in shards if shard.reader == peer]

    def _choose(self, peer: PeerId, num_shards: int, now: float) -> list[DealtShard]:
        is_guest = self.state.is_guest(peer)
        selected = []
        for _, shard in sorted(self.state.shards.unfinished.items()):
            is_eligible = shard.reader != peer and shard.is_for_guests == is_guest
            if is_eligible and self._is_abandoned(shard, now):
                selected.append(replace(self._newest(shard), reader=peer))
        first_new = self.state.shards.next_number(is_guest=is_guest)
        selected += [DealtShard(first_new + offset, peer) for offset in range(num_shards)]
        return selected[:num_shards]

    def _is_abandoned(self, shard: DealtShard, now: float) -> bool:
        rules = self.state.rules
        table = self.state.shards
        reader = self._readers.get(shard.reader)
        if reader is not None and self._is_present(shard.reader):
            return now >= reader.advanced_at + STALLED_S
        # Without this cap, peers that keep joining and leaving could grow the table indefinitely.
        is_for_guests = shard.is_for_guests
        num_unfinished = sum(
            each.is_for_guests == is_for_guests for each in table.unfinished.values()
        )
        if num_unfinished >= 2 * SHARDS_PER_READER * rules.admission.max_peers:
            return True
        if reader is None:  # the reader may have continued while the service was down
            return now >= self.started_at + rules.experts.adoption_timeout_s
        numbers = (shard.number, table.next_number(is_guest=is_for_guests) + 1)
        own_pass, next_pass = (
            each % FIRST_GUEST_SHARD // self._dataset.num_shards for each in numbers
        )
        is_pass_assigned = own_pass < next_pass
        return is_pass_assigned or now >= reader.reported_at + rules.experts.adoption_timeout_s

    def _is_present(self, peer: PeerId) -> bool:
        record = self.membership.peers.get(peer)
        return record is not None and record.is_live

    def _forget_readers(self, now: float) -> None:
        timeout_s = self.state.rules.experts.adoption_timeout_s
        for peer, reader in list(self._readers.items()):
            if not self._is_present(peer) and now >= reader.reported_at + timeout_s:
                del self._readers[peer]
