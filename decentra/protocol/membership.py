"""The peers of a run: admission, presence, and the experts that each trains. No I/O, no clock, no
randomness.

``coordinator.Coordinator`` adds the merges. What the log keeps changes in ``_apply`` only, so a
service that reads its log again has the same state. Peers that left are forgotten here: a row on
disk has what they need when they come back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace

from decentra.config import Manifest
from decentra.errors import AlreadyHere, ConfigError, NotAdmitted, Refused, Revoked, RunOver
from decentra.ids import Digest, FragmentId, PeerId, digest_of, short
from decentra.protocol import log, names, placement
from decentra.protocol.messages import (
    NO_DIGEST,
    NO_PEER,
    Heartbeat,
    Hello,
    MissingWeights,
    PeerView,
    Rejected,
    Role,
    Share,
    SwarmView,
    UpdateRejected,
)

# in a full run an absent peer's place is given away after this; it may come back all the same
PLACE_KEPT_S = 600.0
DETACHED_S = 3.0  # a peer whose stream ended is not waited for after this
NUM_ABSENT = 64  # peers that left lately and are still shown
CHECKPOINT_EVERY = 1000  # entries


@dataclass(frozen=True, slots=True)
class Row:
    """A peer as the disk remembers it. ``taken``: its newest deltas in the log."""

    peer: PeerId
    role: Role
    name: str
    token: str = ""
    experts: tuple[int, ...] = ()
    taken: tuple[log.MergedDelta, ...] = ()
    contributed: int = 0  # the newest merge with a delta of this peer

    @property
    def keys(self) -> tuple[str, str]:
        """The disk has the row under both: the peer's id, and its name."""
        return self.peer, _name_key(self.name)


def _name_key(name: str) -> str:
    return f"name:{names.skeleton(name)}"


@dataclass(frozen=True, slots=True)
class Write:
    """Put an entry into the log before any peer hears of it, and these rows into the table beside
    it.
    """

    entry: log.Entry
    rows: tuple[Row, ...] = ()


@dataclass(frozen=True, slots=True)
class Send:
    """A message for one peer."""

    peer: PeerId
    message: Rejected | UpdateRejected


Effect = Write | Send


@dataclass(frozen=True, slots=True)
class PeerRecord(PeerView):
    """One admitted peer: what others see of it, and what the service alone knows. A message has
    only the fields of ``PeerView``.
    """

    token: str = ""
    contributed: int = 0
    insists: bool = False  # on its experts or their number: it is given no others
    heard_at: float = 0.0
    # its newest process since the service started; unlike ``process`` it outlasts the stream
    greeted: str = ""
    lacks: tuple[MissingWeights, ...] = ()
    is_slow: bool = False


@dataclass
class Membership:
    """The half of ``Coordinator`` that knows peers. ``number``: of the newest entry in the log.
    ``recall``: gives the row of a peer that was forgotten, by one of ``Row.keys``.
    """

    manifest: Manifest
    recall: Callable[[str], Row | None] = lambda _: None
    number: int = 0
    fragment_states: dict[FragmentId, log.FragmentState] = field(default_factory=dict)
    peers: dict[PeerId, PeerRecord] = field(default_factory=dict)
    # the newest deltas of these peers in the log
    taken: dict[PeerId, dict[FragmentId, log.MergedDelta]] = field(default_factory=dict)
    uses: Counter[str] = field(default_factory=Counter)  # peers that came with each invite
    revoked: set[str] = field(default_factory=set)
    # fixed shares, oldest first; they outlast their owners' presence, rows and admission
    shares: dict[PeerId, Share] = field(default_factory=dict)
    # experts that no present peer trains
    orphaned_at: dict[int, float] = field(default_factory=dict)
    num_commits: int = 0
    stopping: str | None = None  # why the run ends
    is_over: bool = False
    next_run: Digest = NO_DIGEST  # see ``log.Ended``
    next_order: bytes = b""  # the signed order; it counts once the log has its digest
    host: PeerId = NO_PEER  # the storage peer beside the service
    is_plan_old: bool = True  # peers came, left or changed what they have
    _changed: set[PeerId] = field(default_factory=set)  # others have to hear of
    _is_changed: bool = False  # what all peers have to hear of
    _are_shares_changed: bool = False
    _rows: dict[PeerId, Row] = field(default_factory=dict)  # perhaps newer than those on disk
    _touched: set[PeerId] = field(default_factory=set)  # peers whose rows on disk are old
    # the entry after which the next one is written
    _checkpoint_at: int = field(default_factory=lambda: CHECKPOINT_EVERY)
    _effects: list[Effect] = field(default_factory=list)  # caused by the event that is handled now

    @property
    def num_rounds(self) -> int:
        """See ``log.num_rounds``."""
        return log.num_rounds(self.fragment_states.values())

    @property
    def num_tokens(self) -> int:
        """See ``log.num_tokens``."""
        return log.num_tokens(self.fragment_states.values())

    def here(self) -> list[PeerRecord]:
        return [m for m in self.peers.values() if m.is_live]

    def admitted_trainers(self) -> list[PeerRecord]:
        """Returns the trainers that are present or left lately, without the revoked ones."""
        return [
            peer
            for peer in self.peers.values()
            if peer.role is Role.TRAINER and peer.peer not in self.revoked
        ]

    # ------------------------------------------------------------ what follows from an event

    def _write(self, entry: log.Entry) -> None:
        self._apply(entry)
        self._effects.append(Write(entry))
        if self.number >= self._checkpoint_at and not self.is_over:
            rows = tuple(
                self._row(self.peers[peer]) if peer in self.peers else self._rows[peer]
                for peer in sorted(self._touched)
            )
            self._rows, self._touched = {row.peer: row for row in rows}, set()
            self._apply(made := self._checkpoint())
            self._effects.append(Write(made, rows))

    def head(self, peer: PeerId, digest: Digest) -> log.Head:
        """For a peer that cannot read every entry. Its copy of the log restores a host from the
        next checkpoint on, so that comes soon.
        """
        # in a checkpoint: it costs each entry one of them
        num_items = (
            len(self.fragment_states) + len(self.uses) + len(self.revoked) + len(self.shares)
        )
        self._checkpoint_at = min(self._checkpoint_at, self.number + num_items)
        return log.Head(
            self.number,
            digest,
            tuple(self.fragment_states.values()),
            tuple(self.taken.get(peer, {}).values()),
        )

    def _checkpoint(self) -> log.Checkpoint:
        fragment_states = tuple(one for _, one in sorted(self.fragment_states.items()))
        uses, revoked = tuple(sorted(self.uses.items())), tuple(sorted(self.revoked))
        return log.Checkpoint(
            self.manifest.run_id(),
            fragment_states,
            self.num_commits,
            uses,
            revoked,
            self.stopping,
            tuple(self.shares.values()),
        )

    def _row(self, one: PeerRecord) -> Row:
        taken = tuple(self.taken.get(one.peer, {}).values())
        return Row(one.peer, one.role, one.name, one.token, one.experts, taken, one.contributed)

    def _reject(self, peer: PeerId, reason: str, detail: str) -> None:
        self._effects.append(Send(peer, Rejected(reason, detail)))

    def _take_effects(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects

    def _put(self, peer: PeerRecord, *, is_news: bool = True) -> PeerRecord:
        """``is_news``: others have to hear of it."""
        self.peers[peer.peer] = peer
        if is_news:
            self._changed.add(peer.peer)
        return peer

    def _apply(self, entry: log.Entry) -> None:
        """Apply the next entry, when it is written and when it is read again."""
        self.number += 1
        match entry:
            case log.Admitted(peer, role, name, token):
                self._put(PeerRecord(peer, name, role, is_live=False, token=token))
                self._touched.add(peer)
                self.uses[token] += 1
            case log.Placed(peer, experts):
                self._apply_placement(peer, experts)
            case log.Revocation(subject):
                self.revoked.add(subject)
                self._is_changed = self.is_plan_old = True
            case log.Commit(senders):
                self.num_commits += 1
                for sender in senders:
                    if (known := self.known(sender.peer)) is not None:
                        self._put(replace(known, contributed=self.num_commits), is_news=False)
                        self._touched.add(sender.peer)
                for peer, one in log.taken(entry):
                    self.taken.setdefault(peer, {})[one.fragment] = one
            case log.Stopping(reason):
                self.stopping, self._is_changed = self.stopping or reason, True
            case log.Ended(reason, next_run):
                self.stopping, self.is_over, self.next_run, self._is_changed = (
                    self.stopping or reason,
                    True,
                    next_run,
                    True,
                )
                # peers keep their weights if it lacks the last ones
                self._changed |= {self.host} & self.peers.keys()
            case log.Checkpoint():
                self.fragment_states = {one.fragment: one for one in entry.fragment_states}
                self.num_commits, self.uses = entry.num_commits, Counter(dict(entry.uses))
                self.revoked.update(entry.revoked)
                self.shares = {share.peer: share for share in entry.shares}
                self.stopping, self._checkpoint_at = entry.stopping, self.number + CHECKPOINT_EVERY

    def _apply_placement(self, peer: PeerId, experts: tuple[int, ...]) -> None:
        member = self.known(peer)  # None: a restored host lacks its row
        if member is not None:
            self._put(replace(member, experts=experts))
            self._touched.add(peer)
            self.is_plan_old = True
        if self.manifest.placement.has_fixed_shares:
            name = short(peer) if member is None else member.name
            share = self.shares.get(peer, Share(peer, name, ()))
            self.shares[peer] = replace(share, experts=experts)
            self._are_shares_changed = True

    # ------------------------------------------------------------ those that left

    def known(self, peer: PeerId) -> PeerRecord | None:
        """A peer, from its row where it was forgotten."""
        if peer in self.peers:
            return self.peers[peer]
        if (row := self._rows.get(peer) or self.recall(peer)) is None:
            return None
        self.taken[peer] = {one.fragment: one for one in row.taken}
        member = PeerRecord(
            peer,
            row.name,
            row.role,
            is_live=False,
            experts=row.experts,
            token=row.token,
            contributed=row.contributed,
        )
        return self._put(member, is_news=False)

    def _forget(self) -> None:
        """Keep the newest of those that left."""
        absent = [m for m in self.peers.values() if not m.is_live]
        for one in sorted(absent, key=lambda m: m.heard_at)[: max(0, len(absent) - NUM_ABSENT)]:
            if one.peer in self._touched:
                self._rows[one.peer] = self._row(one)
            del self.peers[one.peer]
            self.taken.pop(one.peer, None)
            self._changed.add(one.peer)

    # ------------------------------------------------------------ names

    def names_in_memory(self) -> dict[PeerId, str]:
        """Returns the names of all peers whose rows the disk may lack, and of some more."""
        peers: list[Share | Row | PeerRecord] = [
            *self.shares.values(),
            *self._rows.values(),
            *self.peers.values(),
        ]
        return {peer.peer: peer.name for peer in peers}

    def names_like(self, name: str) -> dict[PeerId, str]:
        """Returns the peers, present or not, whose names look like this one."""
        skeleton = names.skeleton(name)
        alike = {
            peer: other
            for peer, other in self.names_in_memory().items()
            if names.skeleton(other) == skeleton
        }
        row = self.recall(_name_key(name))
        return alike if row is None else {row.peer: row.name} | alike

    def _free_name(self, wanted: str, peer: PeerId) -> str:
        """Returns the name that a newcomer keeps for good. Raises Refused."""
        if peer in self.shares:  # a restored host lacks its row
            return self.shares[peer].name
        is_guest = self.host not in (NO_PEER, peer)
        for name in names.candidates(wanted, peer):
            is_reserved = is_guest and names.skeleton(name) == names.HOST_NAME
            if not is_reserved and not self.names_like(name):
                return name
        raise Refused(f"other peers have the name {wanted!r}; choose another one with --name")

    # ------------------------------------------------------------ coming in

    def admit(
        self,
        peer: PeerId,
        role: Role,
        process: str,
        name: str,
        token: str | None,
        most_uses: int,
        now: float,
    ) -> list[Effect]:
        """Let a peer in, or raise Refused with the reason. Admitting a peer again changes
        nothing, not even its name. A newcomer whose name is taken gets one with a number.
        """
        known, is_observer = self.known(peer), role is Role.OBSERVER
        if peer in self.revoked:
            raise Revoked(f"the organiser revoked {short(peer)}")
        if self.is_over and not is_observer and peer != self.host:
            raise RunOver(f"the run is over ({self.stopping}); 'decentra pull' gets its result")
        # a peer needs no valid invite any more: it stays in until it is revoked, or the invite
        # that it came with
        if (token if known is None else known.token) in self.revoked:
            raise Revoked("the organiser revoked this invite; ask for a new one")
        if self.manifest.admission.mode == "invited":
            self._check_token(known, is_observer, token, most_uses)
        if known is not None:
            self._check_alone(known, process, now)
        if is_observer:
            return []
        if known is not None:
            _check_role(known, role)
            return []
        num_places = sum(
            m.peer not in self.revoked and (m.is_live or now - m.heard_at < PLACE_KEPT_S)
            for m in self.peers.values()
        )
        if num_places >= self.manifest.admission.max_peers and peer != self.host:
            raise Refused(f"the run is full: {self.manifest.admission.max_peers} peers")
        self._write(log.Admitted(peer, role, self._free_name(name, peer), token or ""))
        self._put(replace(self.peers[peer], heard_at=now))
        return self._take_effects()

    def _check_token(
        self, known: PeerRecord | None, is_observer: bool, token: str | None, most_uses: int
    ) -> None:
        if token is None and known is None:
            raise Refused("this run admits invited peers only; ask its organiser for an invite")
        if known is None and not is_observer and self.uses[token or ""] >= most_uses:
            raise Refused(
                f"this invite is used up ({most_uses} of {most_uses} peers); ask for a new one"
            )

    def check_hello(self, hello: Hello, now: float) -> None:
        """Raise Refused for a Hello that cannot be taken."""
        if hello.peer in self.revoked:
            raise Revoked(f"the organiser revoked {short(hello.peer)}")
        if (peer := self.known(hello.peer)) is None:
            raise NotAdmitted(f"{short(hello.peer)} is not a peer of this run; join with an invite")
        if peer.token in self.revoked:
            raise Revoked("the organiser revoked the invite that this peer came with")
        _check_role(peer, hello.role)
        self._check_alone(peer, hello.process, now)
        if hello.experts is not None:
            try:
                placement.check_experts(
                    hello.experts,
                    self.manifest.expert_groups(),
                    self.manifest.placement.frozen_experts,
                )
            except ConfigError as error:
                raise Refused(str(error)) from None
        if hello.role is Role.TRAINER:
            self._check_share(hello)

    def _check_share(self, hello: Hello) -> None:
        """Raises Refused for a trainer that would train nothing, or be one owner too many."""
        num_wanted = hello.num_experts if hello.experts is None else len(hello.experts)
        if num_wanted is not None and num_wanted <= 0:
            if log.has_dense_module(self.fragment_states):
                return
            raise Refused(
                "this run trains experts only, so a peer with 0 experts would train nothing;"
                " ask for at least one, or join as a storage peer"
            )
        max_owners = self.manifest.admission.max_peers
        if hello.peer not in self.shares and len(self.shares) >= max_owners:
            raise Refused(
                f"the run is full: {max_owners} peers own experts (admission.max_peers),"
                " and a share stays with its owner after it has left"
            )

    def _check_alone(self, known: PeerRecord, process: str, now: float) -> None:
        """Raise AlreadyHere while another process with the same identity is heard of."""
        patience_s = self.manifest.rounds.heartbeat_s * 2
        if (
            known.is_live
            and known.process not in ("", process)
            and now - known.heard_at < patience_s
        ):
            raise AlreadyHere(
                f"identity {short(known.peer)} is in use by a running process ({known.name}); every machine needs a state directory of its own"
                f" (a copied key file shows like this). If the old process was killed, this clears by itself in {patience_s:g} s"
            )

    # ------------------------------------------------------------ presence

    def _greet(self, hello: Hello, now: float) -> None:
        peer, member = hello.peer, self.known(hello.peer)
        assert member is not None, "see ``check_hello``"
        if member.token in self.revoked:  # while its hello was queued
            raise Revoked("the organiser revoked the invite that this peer came with")
        if (
            hello.role is Role.TRAINER
            and (experts := self._experts_for(hello, member, now)) != member.experts
        ):
            self._write(log.Placed(peer, experts))
        position = int(hello.has_weights)  # its first beat says how far it has applied the log
        self._put(
            replace(
                self.peers[peer],
                process=hello.process,
                addresses=hello.addresses,
                position=position,
                may_reduce=hello.may_reduce,
                insists=hello.experts is not None or hello.num_experts is not None,
                lacks=hello.lacks,
                is_slow=False,
                heard_at=now,
                greeted=hello.process,
                is_live=True,
                is_done=False,
            )
        )
        self.is_plan_old = True

    def _hear_beat(self, peer: PeerId, beat: Heartbeat) -> None:
        before, told = self.peers[peer], beat.counters  # which go to all peers
        expert_tokens = told.expert_tokens[: self.manifest.model.num_experts]
        counters = replace(told, expert_tokens=expert_tokens)
        after = replace(
            before,
            counters=counters,
            position=beat.position,
            is_done=beat.is_done,
            lacks=beat.lacks,
            is_slow=beat.is_slow,
        )
        is_other = (before.position > 0, before.lacks, before.is_slow) != (
            after.position > 0,
            after.lacks,
            after.is_slow,
        )
        # peers that are done give up their turn: without a dense module no round may follow to end it
        self.is_plan_old |= is_other or before.is_done != after.is_done
        self._put(after, is_news=is_other or before.is_done != after.is_done)
        is_awaited = (
            peer == self.host
            and before.position != after.position
            and any(m.is_done for m in self.here())
        )
        if self.host in self.peers and (is_awaited or after.is_done > before.is_done):
            # peers that are done stay until it has the newest weights
            self._changed.add(self.host)

    def _mark_alive(self, peer: PeerId, now: float) -> bool:
        """False for a message that was under way when the peer said goodbye."""
        member = self.peers.get(peer)
        if member is None or not member.process:
            return False
        self._put(replace(member, heard_at=now, is_live=True), is_news=not member.is_live)
        self.is_plan_old |= not member.is_live
        return True

    def detach(self, peer: PeerId, process: str, now: float) -> list[Effect]:
        """A peer's stream ended. A killed process closes it at once: it has a moment to come
        back, not its whole lease.
        """
        member = self.peers.get(peer)
        if member is not None and member.process == process:
            heard_at = min(member.heard_at, now - self.manifest.rounds.lease_s + DETACHED_S)
            self._put(replace(member, process="", heard_at=heard_at), is_news=False)
        return []

    def _lose(self, peer: PeerId, reason: str) -> None:
        member = self.peers.get(peer)
        if member is not None and member.is_live:
            self._put(
                replace(member, is_live=False, counters=replace(member.counters, state=reason))
            )
            self.is_plan_old = True

    # ------------------------------------------------------------ experts

    def _experts_for(self, hello: Hello, peer: PeerRecord, now: float) -> tuple[int, ...]:
        if self.manifest.placement.has_fixed_shares:
            return self._share_for(hello)
        frozen, groups = self.manifest.placement.frozen_experts, self.manifest.expert_groups()
        num_experts = self.manifest.model.num_experts - len(set(frozen))
        if hello.experts is not None:
            return placement.check_experts(hello.experts, groups, frozen)
        count = min(
            num_experts,
            self.manifest.experts_per_peer if hello.num_experts is None else hello.num_experts,
        )
        has_more = hello.num_experts is None and len(peer.experts) > count
        if has_more or placement.is_placed(len(peer.experts), count, groups):
            # optimizer state lives with the peer, and what it adopted stays with it while it is
            # needed there
            return peer.experts
        # one without weights was placed, and builds its model now
        since = now - self.manifest.placement.adopt_s
        present = [
            m
            for m in self.peers.values()
            if m.is_live or (m.greeted and not m.position and m.heard_at > since)
        ]
        return placement.place(
            hello.peer, count, groups, {m.peer: m.experts for m in present}, frozen
        )

    def _share_for(self, hello: Hello) -> tuple[int, ...]:
        """Returns what a trainer owns, with what it asks for beyond that. Raises Refused."""
        self._check_share(hello)  # other hellos may have been queued since ``check_hello``
        frozen = self.manifest.placement.frozen_experts
        groups = self.manifest.expert_groups()
        owned = self.shares[hello.peer].experts if hello.peer in self.shares else ()
        if hello.experts is not None:
            return placement.check_experts((*owned, *hello.experts), groups, frozen)
        if hello.num_experts is not None:
            count = hello.num_experts
        elif owned:
            return owned
        else:
            count = self.manifest.default_share_size(len(self.shares))
        shares = [share.experts for share in self.shares.values()]
        return placement.grow_share(owned, count, groups, shares, frozen)

    def _adopt_orphans(self, now: float, left: Sequence[int] = ()) -> None:
        """An expert whose trainers are gone for ``adopt_s`` gets another one. Experts that a peer
        ``left`` for good do not wait.

        Peers that adopted some give them back once others train these.
        """
        if self.stopping is not None or self.manifest.placement.has_fixed_shares:
            return
        present = {m.peer: m for m in self.here() if m.role is Role.TRAINER and not m.is_done}
        trained = {e for m in present.values() for e in m.experts}
        rules, groups = self.manifest.placement, self.manifest.expert_groups()
        orphans = [
            e
            for e in range(self.manifest.model.num_experts)
            if e not in trained and e not in rules.frozen_experts
        ]
        self.orphaned_at = {e: self.orphaned_at.get(e, now) for e in orphans}
        late = [
            e for e, since in self.orphaned_at.items() if e in left or now >= since + rules.adopt_s
        ]
        due = [group for group in groups if group[0] in late]
        willing = {p: m.experts for p, m in present.items() if not m.insists}
        # a newcomer may leave before it has weights
        settled = {p: m.experts for p, m in present.items() if m.position}
        changed = placement.adopted(due, willing) or placement.given_back(
            groups, self.manifest.experts_per_peer, willing, settled
        )
        for peer, experts in changed.items():
            self._write(log.Placed(peer, experts))

    # ------------------------------------------------------------ what others see

    def swarm(self) -> SwarmView:
        """All of it."""
        return replace(
            self._state(self.revoked),
            peers=tuple(m for _, m in sorted(self.peers.items()) if m.greeted or m.name),
            shares=tuple(self.shares.values()),
        )

    def changes(self) -> SwarmView | None:
        """News for the other peers since the last call."""
        if not (self._changed or self._is_changed or self._are_shares_changed):
            return None
        changed, state = (
            sorted(self._changed),
            self._state(self.revoked if self._is_changed else ()),
        )
        shares = tuple(self.shares.values()) if self._are_shares_changed else ()
        self._changed, self._is_changed = set(), False
        self._are_shares_changed = False
        peers = tuple(self.peers[peer] for peer in changed if peer in self.peers)
        return replace(
            state,
            is_change=True,
            peers=peers,
            gone=tuple(peer for peer in changed if peer not in self.peers),
            shares=shares,
        )

    def _state(self, subjects: Iterable[str]) -> SwarmView:
        revoked = tuple(sorted(subjects))
        has_next_run = self.is_over and digest_of(self.next_order) == self.next_run
        return SwarmView(
            is_stopping=self.stopping is not None,
            is_over=self.is_over,
            reason=self.stopping or "",
            revoked=revoked,
            next_run=self.next_order if has_next_run else b"",
            host=self.host,
        )


def _check_role(known: PeerRecord, role: Role) -> None:
    if known.role is not role:
        raise Refused(
            f"{short(known.peer)} is {known.role.noun} of this run and asks to be {role.noun}; use another --name or --dir"
        )
