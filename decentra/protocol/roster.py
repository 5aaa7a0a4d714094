"""The records of a run's peers. No I/O, no clock, no randomness.

Memory holds the peers that are present and those that left recently. Every other peer has a row in
a table beside the log, from which it is loaded when it comes back. Rows are written together with
checkpoints, so the rows and the entries after the newest checkpoint give every peer's state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log, names
from decentra.protocol.messages import MissingWeights, PeerView, Role

MAX_ABSENT = 64  # peers that have left and are still in memory


@dataclass(frozen=True, slots=True)
class PeerRecord(PeerView):
    """An admitted peer, with what only the service knows of it.

    A message carries only the fields of `PeerView`.

    Attributes:
        token: The id of the invite that the peer came with.
        contributed: The number of the newest commit that has a delta of this peer.
        epochs: Its place after that delta, see `log.CommittedDelta`.
        chose_experts: The peer asked for certain experts or a number of them, and gets no others.
        last_seen_at: When its newest message arrived.
        newest_process: The process that sent its newest hello to this process of the service.
            Unlike `process`, it outlasts the stream.
        missing_weights: The fragments whose newest weights it does not have.
        is_slow: See `Heartbeat`.
        is_leaving: See `Heartbeat`.
    """

    token: str = ""
    contributed: int = 0
    epochs: float | None = None
    chose_experts: bool = False
    last_seen_at: float = 0.0
    newest_process: str = ""
    missing_weights: tuple[MissingWeights, ...] = ()
    is_slow: bool = False
    is_leaving: bool = False

    @property
    def has_weights(self) -> bool:
        """Whether the peer has any weights of the run. They need not be the newest."""
        return self.position > 0

    @property
    def missing_fragments(self) -> set[FragmentId]:
        return {missing.fragment for missing in self.missing_weights}


@dataclass(frozen=True, slots=True)
class PeerRow:
    """A peer as it is stored on disk.

    Attributes:
        merged_deltas: For each fragment, the peer's newest delta in the log.
        contributed: See `PeerRecord`.
        epochs: See `PeerRecord`.
    """

    peer: PeerId
    role: Role
    name: str
    token: str = ""
    experts: tuple[int, ...] = ()
    merged_deltas: tuple[log.MergedDelta, ...] = ()
    contributed: int = 0
    epochs: float | None = None

    @property
    def keys(self) -> tuple[str, str]:
        """The two keys under which the row is stored: the peer's id and its name."""
        return self.peer, name_key(self.name)


RowLoader = Callable[[str], PeerRow | None]  # takes one of `PeerRow.keys`


def no_rows(key: str) -> None:
    """The `RowLoader` of an empty table."""


def name_key(name: str) -> str:
    """Returns the key of the row of the peer that has this name, or one that looks like it."""
    return f"name:{names.skeleton(name)}"


@dataclass
class Roster:
    """The peers in memory, as a cache of the rows on disk.

    Attributes:
        load_row: Reads a row from disk.
        peers: The peers that are present or left recently.
        merged_deltas: For each of them and each fragment, the newest delta in the log.
        to_announce: The peers that have changed in a way that the others have yet to learn of.
    """

    load_row: RowLoader = no_rows
    peers: dict[PeerId, PeerRecord] = field(default_factory=dict)
    merged_deltas: dict[PeerId, dict[FragmentId, log.MergedDelta]] = field(default_factory=dict)
    to_announce: set[PeerId] = field(default_factory=set)
    _unsaved: set[PeerId] = field(default_factory=set)  # their rows on disk are out of date
    _recent_rows: dict[PeerId, PeerRow] = field(default_factory=dict)  # may not be on disk yet

    def find(self, peer: PeerId) -> PeerRecord | None:
        """Returns a peer's record, loading it if necessary; None if it was never admitted."""
        if peer in self.peers:
            return self.peers[peer]
        row = self._recent_rows.get(peer) or self.load_row(peer)
        if row is None:
            return None
        self.merged_deltas[peer] = {delta.fragment: delta for delta in row.merged_deltas}
        self.peers[peer] = PeerRecord(
            peer,
            row.name,
            row.role,
            is_live=False,
            experts=row.experts,
            token=row.token,
            contributed=row.contributed,
            epochs=row.epochs,
        )
        return self.peers[peer]

    def put(self, record: PeerRecord, *, announce: bool = True) -> None:
        """Replaces a peer's record. With `announce`, the other peers get the new one."""
        self.peers[record.peer] = record
        if announce:
            self.to_announce.add(record.peer)

    def newest_delta(self, peer: PeerId, fragment: FragmentId) -> log.MergedDelta | None:
        """Returns the newest delta of a peer in memory that the log has for a fragment."""
        return self.merged_deltas.get(peer, {}).get(fragment)

    # ------------------------------------------------------------ entries of the log

    def add(self, entry: log.Admitted) -> None:
        """Records a newly admitted peer."""
        self.put(PeerRecord(entry.peer, entry.name, entry.role, is_live=False, token=entry.token))
        self._unsaved.add(entry.peer)

    def place(self, entry: log.Placed) -> None:
        """Records a peer's experts."""
        record = self.find(entry.peer)
        if record is None:  # a host that was restored from an older copy can lack the row
            return
        self.put(replace(record, experts=entry.experts))
        self._unsaved.add(entry.peer)

    def record_commit(self, entry: log.Commit, num_commits: int) -> None:
        """Records the deltas of a commit. `num_commits` includes this one."""
        for sender in entry.senders:
            record = self.find(sender.peer)
            if record is not None:
                epochs = sender.epochs
                if epochs is not None:  # one fragment's delta may be overtaken by later ones
                    epochs = max(epochs, record.epochs or 0.0)
                self.put(replace(record, contributed=num_commits, epochs=epochs), announce=False)
                self._unsaved.add(sender.peer)
        for peer, delta in log.merged_deltas_in(entry):
            self.merged_deltas.setdefault(peer, {})[delta.fragment] = delta

    # ------------------------------------------------------------ rows

    def row_of(self, record: PeerRecord) -> PeerRow:
        """Returns the part of a record that follows from the log."""
        return PeerRow(
            peer=record.peer,
            role=record.role,
            name=record.name,
            token=record.token,
            experts=record.experts,
            merged_deltas=tuple(self.merged_deltas.get(record.peer, {}).values()),
            contributed=record.contributed,
            epochs=record.epochs,
        )

    def take_unsaved_rows(self) -> tuple[PeerRow, ...]:
        """Returns the rows that have changed since the last call.

        They stay in memory until the next call, since writing them takes time.
        """
        rows = {}
        for peer in sorted(self._unsaved):
            if peer in self.peers:
                rows[peer] = self.row_of(self.peers[peer])
            else:
                rows[peer] = self._recent_rows[peer]
        self._recent_rows = rows
        self._unsaved = set()
        return tuple(rows.values())

    def evict_absent(self) -> None:
        """Drops absent peers from memory, except for the `MAX_ABSENT` that were seen last."""
        absent = [record for record in self.peers.values() if not record.is_live]
        absent.sort(key=lambda record: record.last_seen_at)
        num_evicted = max(0, len(absent) - MAX_ABSENT)
        for record in absent[:num_evicted]:
            if record.peer in self._unsaved:
                self._recent_rows[record.peer] = self.row_of(record)
            del self.peers[record.peer]
            self.merged_deltas.pop(record.peer, None)
            self.to_announce.add(record.peer)

    def names_in_memory(self) -> dict[PeerId, str]:
        """Returns the names of the peers in memory, which include all that the disk may lack."""
        of_rows = {peer: row.name for peer, row in self._recent_rows.items()}
        of_records = {peer: record.name for peer, record in self.peers.items()}
        return of_rows | of_records
