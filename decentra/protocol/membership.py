"""Which of a run's peers are present. No I/O, no clock, no randomness.

A peer is present from its hello until it says goodbye or its lease runs out. Every message renews
the lease. Presence is not in the log: after a restart of the service, all peers say hello again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from decentra.ids import PeerId
from decentra.protocol.messages import NO_PEER, Goodbye, Heartbeat, Hello, Role
from decentra.protocol.roster import PeerRecord, Roster
from decentra.protocol.run_state import RunState

RECONNECT_S = 3.0  # what is left of a peer's lease when its stream ends


@dataclass
class Membership:
    """Tracks the presence of peers, in the records of the roster.

    Attributes:
        state: The state of the run.
        host: The storage peer beside the service, if there is one.
        version: Grows when a peer comes, leaves, or changes in a way that matters to the plan.
    """

    state: RunState
    host: PeerId = NO_PEER
    version: int = 0

    @property
    def roster(self) -> Roster:
        return self.state.roster

    def present(self) -> list[PeerRecord]:
        """Returns the peers that are present."""
        return [record for record in self.roster.peers.values() if record.is_live]

    def present_trainers(self) -> list[PeerRecord]:
        """Returns the trainers that are present."""
        return [record for record in self.present() if record.role is Role.TRAINER]

    def active_trainers(self) -> list[PeerRecord]:
        """Returns the present trainers that have weights and still train."""
        trainers = self.present_trainers()
        return [trainer for trainer in trainers if trainer.has_weights and not trainer.is_done]

    def on_hello(self, hello: Hello, now: float) -> None:
        """Makes an admitted peer present."""
        record = replace(
            self.roster.peers[hello.peer],
            is_live=True,
            process=hello.process,
            addresses=hello.addresses,
            # Its first heartbeat says how far it has applied the log.
            position=int(hello.has_weights),
            may_reduce=hello.may_reduce,
            is_done=False,
            chose_experts=hello.experts is not None or hello.num_experts is not None,
            last_seen_at=now,
            newest_process=hello.process,
            missing_weights=hello.missing_weights,
            is_slow=False,
            is_leaving=False,
        )
        self.roster.put(record)
        self.version += 1

    def has_stream(self, peer: PeerId) -> bool:
        """Returns whether the peer has said hello, and its stream has not ended since."""
        record = self.roster.peers.get(peer)
        return record is not None and bool(record.process)

    def renew_lease(self, peer: PeerId, now: float) -> None:
        """Notes a message of a peer that has a stream. A silent peer is present again."""
        record = self.roster.peers[peer]
        is_back = not record.is_live
        self.roster.put(replace(record, is_live=True, last_seen_at=now), announce=is_back)
        if is_back:
            self.version += 1

    def on_heartbeat(self, peer: PeerId, heartbeat: Heartbeat) -> None:
        """Records what a peer reports about itself."""
        # Counters go to all peers, so they must not be longer than necessary.
        expert_tokens = heartbeat.counters.expert_tokens[: self.state.manifest.model.num_experts]
        before = self.roster.peers[peer]
        after = replace(
            before,
            counters=replace(heartbeat.counters, expert_tokens=expert_tokens),
            position=heartbeat.position,
            is_done=heartbeat.is_done,
            missing_weights=heartbeat.missing_weights,
            is_slow=heartbeat.is_slow,
            is_leaving=heartbeat.is_leaving,
        )
        affects_plan = _affects_plan(before, after)
        self.roster.put(after, announce=affects_plan)
        if affects_plan:
            self.version += 1

        # Peers that are done stay until they see that the host has the newest weights.
        has_finished = after.is_done and not before.is_done
        has_host_advanced = peer == self.host and after.position != before.position
        if has_finished or (has_host_advanced and any(other.is_done for other in self.present())):
            self.announce_host()

    def on_goodbye(self, peer: PeerId, goodbye: Goodbye) -> None:
        """Makes a peer absent. Its messages that are still under way will be ignored."""
        self.mark_absent(peer, goodbye.reason)
        if peer in self.roster.peers:
            self.roster.put(replace(self.roster.peers[peer], process=""))

    def on_stream_end(self, peer: PeerId, process: str, now: float) -> None:
        """Shortens the lease of a peer whose stream has ended.

        The stream of a killed process ends at once. The peer gets a moment to come back, so that
        the others do not wait for its whole lease.
        """
        record = self.roster.peers.get(peer)
        if record is None or record.process != process:
            return
        lease_s = self.state.manifest.rounds.lease_s
        last_seen_at = min(record.last_seen_at, now - lease_s + RECONNECT_S)
        self.roster.put(replace(record, process="", last_seen_at=last_seen_at), announce=False)

    def expire_leases(self, now: float) -> None:
        """Makes the peers absent that have been silent for `rounds.lease_s`."""
        lease_s = self.state.manifest.rounds.lease_s
        for record in self.present():
            if now - record.last_seen_at >= lease_s:
                self.mark_absent(record.peer, f"silent for {lease_s:g} s")

    def mark_absent(self, peer: PeerId, reason: str) -> None:
        """Makes a present peer absent. People see `reason` as its state."""
        record = self.roster.peers.get(peer)
        if record is None or not record.is_live:
            return
        counters = replace(record.counters, state=reason)
        self.roster.put(replace(record, is_live=False, counters=counters))
        self.version += 1

    def announce_host(self) -> None:
        """Has the host's record sent to all peers, which shows how far it has applied the log."""
        if self.host in self.roster.peers:
            self.roster.to_announce.add(self.host)


def _affects_plan(before: PeerRecord, after: PeerRecord) -> bool:
    return (
        before.has_weights != after.has_weights
        or before.missing_weights != after.missing_weights
        or before.is_slow != after.is_slow
        # A peer that is done gives up its turn. Without a dense module, there may be no further
        # round that would end it.
        or before.is_done != after.is_done
    )
