"""How far a peer has read the log, and which changes its weights still lack. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.heads import LogState, SignedHead, log_state_of
from decentra.storage.replica_state import PendingChange

MAX_LAG_S = 3.0  # a fragment that stays behind the log for longer is reported to the service


@dataclass(frozen=True)
class FollowedEntry:
    """A new log entry, and the changes that it makes to fragments."""

    entry: log.Entry
    changes: Sequence[PendingChange]


@dataclass
class LogFollower:
    """The state of the log after the newest entry that this peer has received.

    Attributes:
        me: This peer's id.
        chain: The number and the hash of that entry.
        fragment_states: The state of each fragment.
        own_deltas: This peer's newest merged delta of each fragment.
        revoked: The ids of the peers and invites that this log has revoked.
        signed_head: The newest signed head that this peer has taken. It follows its entries.
        has_skipped: `own_deltas` may be outdated, see `catching_up.hash_for_hello`.
    """

    me: PeerId
    chain: log.HashChain = field(default_factory=log.HashChain)
    fragment_states: dict[FragmentId, log.FragmentState] = field(default_factory=dict)
    own_deltas: dict[FragmentId, log.MergedDelta] = field(default_factory=dict)
    revoked: frozenset[str] = frozenset()
    signed_head: SignedHead | None = None
    has_skipped: bool = False

    def state(self) -> LogState:
        """Returns the part of this state that is the same at all peers."""
        return log_state_of(self.fragment_states.values(), self.revoked)

    def head(self) -> log.Head:
        """Returns this state as a value."""
        return log.Head(
            self.chain.number,
            self.chain.digest,
            tuple(self.fragment_states.values()),
            tuple(self.own_deltas.values()),
        )

    def jump_to(self, head: log.Head) -> None:
        """Replaces this state, without reading the entries in between."""
        self.chain = log.HashChain(head.number, head.digest)
        self.fragment_states = {state.fragment: state for state in head.fragment_states}
        self.own_deltas = {delta.fragment: delta for delta in head.merged_deltas}
        self.has_skipped = False

    def accept(self, signed_entry: bytes) -> FollowedEntry:
        """Reads the next entry.

        Raises:
            IntegrityError: It does not follow the newest one.
        """
        accepted = self.chain.accept(log.without_signature(signed_entry))
        entry = accepted.entry
        if isinstance(entry, log.Revocation):
            self.revoked |= {entry.subject}
        moved = log.fragment_states_after(self.fragment_states, accepted.number, entry)
        self.fragment_states |= moved
        own = {
            delta.fragment: delta for peer, delta in log.merged_deltas_in(entry) if peer == self.me
        }
        self.own_deltas |= own

        changes = {fragment: self.change_to_newest(fragment) for fragment in moved}
        for update, _ in log.updates_in(entry):
            fragment = update.fragment
            if fragment not in moved:
                continue
            changes[fragment] = PendingChange(
                moved[fragment],
                self.own_deltas.get(fragment),
                update=update.update,
                includes_own_delta=fragment in own,
            )
        return FollowedEntry(entry, list(changes.values()))

    def change_to_newest(self, fragment: FragmentId) -> PendingChange:
        """Returns the change that replaces a fragment's weights with the newest ones."""
        return PendingChange(self.fragment_states[fragment], self.own_deltas.get(fragment))


class Backlog:
    """The pending changes of each fragment, oldest first.

    A change stays here while the worker applies it, so a fragment without pending changes has the
    newest weights.
    """

    def __init__(self, follower: LogFollower) -> None:
        self._follower = follower
        self._queues: dict[FragmentId, deque[PendingChange]] = {}
        self._late_at: dict[FragmentId, float] = {}
        self._unsettled: set[FragmentId] = set()

    def has(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment has pending changes."""
        return bool(self._queues.get(fragment))

    def of(self, fragment: FragmentId) -> tuple[PendingChange, ...]:
        """Returns a fragment's pending changes."""
        return tuple(self._queues.get(fragment, ()))

    def all(self) -> list[PendingChange]:
        """Returns the pending changes of all fragments."""
        return [change for queue in self._queues.values() for change in queue]

    def next_changes(self) -> list[PendingChange]:
        """Returns the oldest pending change of each fragment."""
        return [queue[0] for queue in self._queues.values() if queue]

    def is_next(self, change: PendingChange) -> bool:
        """Returns whether a change is still the oldest pending one of its fragment."""
        queue = self._queues.get(change.fragment)
        return queue is not None and len(queue) > 0 and queue[0] == change

    def is_unsettled(self, fragment: FragmentId) -> bool:
        """Returns whether a fragment's weights may come from entries that the host has lost."""
        return fragment in self._unsettled

    def late_fragments(self, now: float) -> list[FragmentId]:
        """Returns the fragments that have been behind the log for a while."""
        late = [fragment for fragment, late_at in self._late_at.items() if now >= late_at]
        return sorted(filter(self.has, late))

    def append(self, change: PendingChange) -> None:
        """Adds a change after the others of its fragment."""
        self._queues.setdefault(change.fragment, deque()).append(change)

    def skip_to_newest(self, fragment: FragmentId, after: PendingChange | None = None) -> None:
        """Replaces a fragment's pending changes with its newest complete weights.

        Args:
            fragment: The fragment's id. Other peers may no longer have its older weights.
            after: A change that stays, and is applied first.
        """
        queue = deque([self._follower.change_to_newest(fragment)])
        if after is not None:
            queue.appendleft(after)
        # The fragment moves behind the others, which may be easier to get.
        self._queues.pop(fragment, None)
        self._queues[fragment] = queue

    def restart(self, stale_fragments: Iterable[FragmentId]) -> None:
        """Drops all changes after a jump in the log. The stale fragments are fetched anew."""
        self._queues = {}
        self._unsettled = set()
        for fragment in stale_fragments:
            self._unsettled.add(fragment)
            self.skip_to_newest(fragment)

    def note_waiting(self, fragment: FragmentId, now: float) -> None:
        """Starts to count the time for which a fragment is behind, unless it is counted already."""
        self._late_at.setdefault(fragment, now + MAX_LAG_S)

    def complete(self, change: PendingChange) -> None:
        """Removes a change that was applied. If it was replaced meanwhile, its successor stays."""
        self._late_at.pop(change.fragment, None)
        if self.is_next(change):
            self._queues[change.fragment].popleft()
            self._unsettled.discard(change.fragment)
