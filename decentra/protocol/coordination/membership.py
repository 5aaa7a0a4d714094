"""Tracks the liveness of a run's peers for the service, the coordinator on the host.

A *member* is a peer that has joined the run. Membership is stored in the run log. A member is
*present* from its `Hello` message until it sends `Goodbye` or its lease (an inactivity timeout)
expires. Every message renews the lease. Presence is kept only in memory, so all peers send `Hello`
again after the host restarts.

This module performs no I/O.
"""

import heapq
import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log, pacing, timing
from decentra.protocol.messages import Counters, Goodbye, Heartbeat, Hello, PeerView, Role
from decentra.protocol.run_state import RunState

MAX_ABSENT = 64  # the number of absent peers whose records are kept


@dataclass(frozen=True, slots=True)
class PeerRecord(PeerView):
    """A peer's public state (`PeerView`), plus fields that only the service uses.

    Attributes:
        has_stream: Whether the peer has sent `Hello` and its stream is still open.
        has_left: Whether the peer has sent `Goodbye` for a reason other than a crash.
        chose_experts: Whether the peer requested specific experts or a specific number of experts.
            Such a peer is excluded from rebalancing.
        max_held_experts: The maximum number of experts that fit in the peer's memory, if known.
        expected_until: The expiry time of the slot reserved for a newly admitted peer.
        last_seen_at: The arrival time of the peer's latest message.
        failed_peers: The peers that recently failed this peer's requests, plus the peer itself if
            its disk is full.
        stuck_weights: Host only. The parameter groups (fragments) that failed to download, each
            paired with the digest of the host's outdated copy.
        progress_bytes: The bytes downloaded so far, excluding retransmissions.
        delivered: Host only. The trainers that have uploaded their deltas for the current round.
        trained: The subset of `delivered` with non-empty deltas.
        may_enrol: Whether a heartbeat can still enrol the peer in a synchronous run. Set on each
            connection, and cleared once the peer has declared its data size.
        owes_evaluation: Whether an asynchronous run's trainer will evaluate the final weights.
    """

    has_stream: bool = False
    has_left: bool = False
    chose_experts: bool = False
    max_held_experts: int | None = None
    expected_until: float = -math.inf
    last_seen_at: float = -math.inf
    failed_peers: frozenset[PeerId] = frozenset()
    stuck_weights: tuple[tuple[FragmentId, Digest], ...] = ()
    progress_bytes: int = 0
    delivered: tuple[PeerId, ...] = ()
    trained: tuple[PeerId, ...] = ()
    may_enrol: bool = False
    owes_evaluation: bool = False

    @property
    def has_weights(self) -> bool:
        """Whether the peer has any version of the run's weights, not necessarily the latest."""
        return self.position > 0


@dataclass
class Membership:
    """Keeps a record for each member that is present or left recently.

    Attributes:
        state: The state of the run.
        peers: The records of the tracked members.
        to_announce: The peers with changes that have not yet been sent to the other peers.
        version: A counter that increases whenever `Scheduler` may need to reassign work.
    """

    state: RunState
    peers: dict[PeerId, PeerRecord] = field(default_factory=dict)
    to_announce: set[PeerId] = field(default_factory=set)
    version: int = 0

    def present(self) -> list[PeerRecord]:
        """Returns the peers that are present."""
        return [record for record in self.peers.values() if record.is_live]

    def present_trainers(self) -> list[PeerRecord]:
        """Returns the trainers that are present."""
        return [record for record in self.present() if record.role is Role.TRAINER]

    def active_trainers(self) -> list[PeerRecord]:
        """Returns the present trainers that have weights and still train."""
        trainers = self.present_trainers()
        return [trainer for trainer in trainers if trainer.has_weights and not trainer.is_idle]

    def without_guests(self, records: Iterable[PeerRecord]) -> list[PeerRecord]:
        """Returns the records of the peers whose reports may steer the run."""
        return [record for record in records if not self.state.is_guest(record.peer)]

    def expect_recent_members(self) -> None:
        """Creates records for the host and the most recent contributors at host startup."""

        def recency(member: log.Member) -> tuple[bool, bool, int]:
            is_host = member.peer == self.state.host
            return is_host, not self.state.is_guest(member.peer), member.contributed

        num_recent = max(MAX_ABSENT, self.state.rules.admission.max_peers + 1)
        recent = heapq.nlargest(num_recent, self.state.members.values(), key=recency)
        self.peers = {member.peer: self._get_record(member.peer) for member in recent}

    def on_entry(self, entry: log.Entry, now: float) -> None:
        """Updates the records after an entry has been applied to the state."""
        match entry:
            case log.Admitted():
                if self.peers.pop(entry.replaces, None) is not None:
                    self.to_announce.add(entry.replaces)
                record = replace(self._get_record(entry.peer), last_seen_at=now)
                has_multiple_invites = bool(self.state.members[entry.peer].earlier_rights)
                if not has_multiple_invites:
                    record = replace(record, expected_until=now + timing.EXPIRY_S)
                self._put(record)
            case log.Placed():
                self._put(self._get_record(entry.peer))
            case log.Stopping() | log.MembersInvited() | log.Promoted() | log.Allowed():
                self.version += 1
            case log.Rollback():
                for record in list(self.peers.values()):
                    counters = self._on_current_branch(record.counters)
                    self._put(replace(record, counters=counters), should_announce=False)
            case log.Revocation():
                self.mark_absent(PeerId(entry.subject), f"revoked: {entry.reason}")

    def on_hello(self, hello: Hello, now: float) -> None:
        """Marks a member as present."""
        record = replace(
            self._get_record(hello.peer),
            is_live=True,
            process=hello.process,
            addresses=hello.addresses,
            # A placeholder until the first heartbeat reports the peer's actual log position.
            position=int(hello.has_weights),
            has_open_port=hello.has_open_port,
            is_done=False,
            has_stream=True,
            has_left=False,
            chose_experts=hello.experts is not None or hello.num_experts is not None,
            max_held_experts=hello.max_held_experts,
            expected_until=-math.inf,
            last_seen_at=now,
            stuck_weights=(),
            delivered=(),
            may_enrol=True,
        )
        self._put(record)

    def has_stream(self, peer: PeerId) -> bool:
        """Returns whether the peer has sent `Hello` and its stream is still open."""
        return peer in self.peers and self.peers[peer].has_stream

    def is_expected(self, peer: PeerId, now: float) -> bool:
        """Returns whether the peer was admitted recently and has not sent `Hello` yet."""
        return peer in self.peers and now < self.peers[peer].expected_until

    def slot_holders(self, now: float, *, with_expected: bool) -> set[PeerId]:
        """Returns the peers that occupy one of the `admission.max_peers` slots.

        These are the connected peers and the participants that a synchronous run waits for. With
        `with_expected`, newly admitted peers are included too. The host does not use a slot.
        """
        state = self.state
        occupants = set()
        for peer, record in self.peers.items():
            is_expected = with_expected and now < record.expected_until
            if record.is_live or record.has_stream or is_expected:
                occupants.add(peer)
        for name, participant in state.participants.items():
            member = state.find_member(name)
            if member is not None and not participant.is_excused:
                occupants.add(member.peer)
        return {peer for peer in occupants if peer not in state.revoked and peer != state.host}

    def has_quota(self, peer: PeerId, now: float) -> bool:
        """Returns whether the peer gets its own resource quota at the service.

        This is the case if the peer is connected, or is expected to connect because it was just
        admitted or the host has restarted.
        """
        record = self.peers.get(peer)
        if record is None:
            return False
        is_from_last_term = record.last_seen_at == -math.inf
        is_connected = record.is_live or record.has_stream
        return is_connected or is_from_last_term or self.is_expected(peer, now)

    def renew_lease(self, peer: PeerId, now: float) -> None:
        """Renews a peer's lease on receiving a message, and marks the peer as present again."""
        record = self.peers[peer]
        has_reconnected = not record.is_live
        may_enrol = record.may_enrol or has_reconnected
        record = replace(record, is_live=True, last_seen_at=now, may_enrol=may_enrol)
        self._put(record, should_announce=has_reconnected)

    def on_heartbeat(self, peer: PeerId, heartbeat: Heartbeat) -> None:
        """Records what a peer reports about itself."""
        # These counters are broadcast to all peers, so cap their size at one entry per expert.
        expert_tokens = heartbeat.counters.expert_tokens[: self.state.rules.experts.num_experts]
        counters = self._on_current_branch(heartbeat.counters)
        before = self.peers[peer]
        after = replace(
            before,
            counters=replace(counters, expert_tokens=expert_tokens),
            position=heartbeat.position,
            is_done=heartbeat.is_done,
            failed_peers=frozenset(filter(self.state.is_trusted, heartbeat.failed_peers)),
            stuck_weights=heartbeat.stuck_weights if peer == self.state.host else (),
            progress_bytes=heartbeat.progress_bytes,
            delivered=heartbeat.delivered if peer == self.state.host else (),
            trained=heartbeat.trained,
            owes_evaluation=heartbeat.owes_evaluation,
            may_enrol=before.may_enrol and not (heartbeat.data_size and self.state.open_round),
        )
        self._put(after, should_announce=_affects_plan(before, after))
        if pacing.has_speed_changed(before.counters, after.counters):
            self.version += 1

    def on_goodbye(self, peer: PeerId, goodbye: Goodbye) -> None:
        """Marks a peer as absent. Any of its messages that are still in flight will be ignored."""
        self.mark_absent(peer, goodbye.reason)
        record = replace(self.peers[peer], has_stream=False, has_left=not goodbye.is_crash)
        self._put(record, should_announce=False)

    def on_stream_end(self, peer: PeerId, process: str, now: float) -> None:
        """Shortens the lease of a peer whose stream has ended.

        The stream of a killed process ends immediately. The peer then has `timing.RECONNECT_S` to
        reconnect, so that the other peers do not have to wait for its full lease to expire.
        """
        if not self.has_stream(peer) or self.peers[peer].process != process:
            return
        record = self.peers[peer]
        lease_s = self.state.rules.timeouts.lease_s
        last_seen_at = min(record.last_seen_at, now - lease_s + timing.RECONNECT_S)
        self._put(
            replace(record, has_stream=False, last_seen_at=last_seen_at), should_announce=False
        )

    def expire(self, now: float) -> None:
        """Marks peers with expired leases as absent, and prunes the oldest absent records."""
        lease_s = self.state.rules.timeouts.lease_s
        for record in self.present():
            if now - record.last_seen_at >= lease_s:
                self.mark_absent(record.peer, f"no response for {lease_s:g} s")

        absent = [record for record in self.peers.values() if not record.is_live]
        absent.sort(key=lambda record: record.last_seen_at)
        for record in absent[:-MAX_ABSENT]:
            is_kept = record.has_stream or self.is_expected(record.peer, now)
            if not is_kept and record.peer != self.state.host:
                del self.peers[record.peer]
                self.to_announce.add(record.peer)

    def mark_absent(self, peer: PeerId, reason: str) -> None:
        """Marks a present peer as absent. `reason` is displayed to users as the peer's state."""
        record = self.peers.get(peer)
        if record is not None and record.is_live:
            counters = replace(record.counters, state=reason)
            self._put(replace(record, is_live=False, counters=counters))

    def _on_current_branch(self, counters: Counters) -> Counters:
        """Removes reported losses that were measured before the latest rollback."""
        return counters if counters.branch == self.state.branch else counters.without_losses()

    def _get_record(self, peer: PeerId) -> PeerRecord:
        """Returns a member's record, with its experts and `is_trusted` taken from the run log.

        The log is authoritative for these fields, even if the host recovered it from a peer.
        """
        member = self.state.members[peer]
        record = self.peers.get(peer) or PeerRecord(peer, member.name, member.role, is_live=False)
        return replace(record, experts=member.experts, is_trusted=member.rights.is_trusted)

    def _put(self, record: PeerRecord, *, should_announce: bool = True) -> None:
        self.peers[record.peer] = record
        if should_announce:
            self.to_announce.add(record.peer)
            self.version += 1


def _affects_plan(before: PeerRecord, after: PeerRecord) -> bool:
    return (
        before.has_weights != after.has_weights
        or before.failed_peers != after.failed_peers
        # With client sampling, a finished peer must be replaced in the sample immediately. The
        # sample otherwise changes only when a round ends, which may never happen in a run that
        # trains only experts.
        or before.is_done != after.is_done
        or before.is_idle != after.is_idle
    )
