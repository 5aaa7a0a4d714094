"""The averaging service as one machine: ``handle(event, now)``, then ``commit(now) -> [effect]``.
No I/O, no clock, no randomness, no keys.

It admits peers, names a reducer and a witness for each fragment, and decides which updates count.
It keeps no rounds: a fragment moves whenever its reducer has an update that starts from the
fragment's newest weights, has deltas that still count, keeps the limit on its length, and leads the
named witness to the same weights. Any other update changes nothing, and its reducer merges again.
Mistakes of peers are effects (``Send``), never exceptions.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from statistics import median_high

from decentra.config import Manifest
from decentra.errors import IntegrityError
from decentra.fragments.magnitude import Magnitude
from decentra.ids import (
    Digest,
    FragmentId,
    PeerId,
    experts_of,
    is_digest,
    is_trained,
    module_of_fragment,
    short,
)
from decentra.protocol import limits, log, placement
from decentra.protocol.disputes import Disputes
from decentra.protocol.membership import PLACE_KEPT_S, Effect, Membership, PeerRecord, Row, Send
from decentra.protocol.messages import (
    NO_PEER,
    Assignment,
    Dispute,
    Goodbye,
    Heartbeat,
    Hello,
    IncludedDelta,
    PeerMessage,
    Plan,
    ReducerComplaint,
    Role,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)

# a peer that was slow or could not be reached merges for others again after this
DOUBTED_S = 600.0
# a reducer is slow if it takes this long, and this much longer than others, this often
SLOW_S, SLOW_FACTOR, NUM_DELAYS = 0.5, 3, 3
PAST_S = 60.0  # a clock that is wrong for a moment does not end a run
STUCK_S = 120.0  # a complaint counts for this long
ALL_AT_ONCE = 16  # this many trainers may offer at a time, however few fragments there are
MAX_DELTAS = 1 << 14  # at a time
TOGETHER_BYTES = 1 << 18  # updates that one peer merges before the next one gets any
SERIALS_PER_ENTRY = 1 << 20  # far more deltas than a trainer encodes between two entries
NUM_JUDGED = 32  # a peer's newest deltas, of which ``clipped_shares`` speaks
MIN_SENDERS = 3  # that can outvote one of them
NUM_KNOWN = 64  # earlier weights of a fragment that a run can fall back to
MAX_TOKENS, MAX_BYTES = 1 << 40, 1 << 40  # sums of them stay far inside 63 bits

Order = log.Stopping | log.Revocation | log.Rollback | log.Ended


@dataclass
class Coordinator(Membership):
    """The state of a run at its averaging service. Made by ``start`` or ``restore``."""

    plan: Plan = field(default_factory=Plan)
    # updates to be checked, and since when
    reports: dict[FragmentId, tuple[float, UpdateReport]] = field(default_factory=dict)
    checks: dict[FragmentId, dict[PeerId, WitnessReport]] = field(default_factory=dict)
    merged_at: float = 0.0
    known_weights: dict[FragmentId, deque[Digest]] = field(default_factory=dict)  # newest last
    # reducers and witnesses that failed, and until when others are preferred
    doubted: dict[PeerId, float] = field(default_factory=dict)
    # Those of them that failed as reducers. They come last: a reducer can get each witness doubted.
    failed_reducers: set[PeerId] = field(default_factory=set)
    # each reducer's last merges: seconds per TOGETHER_BYTES
    delays: dict[PeerId, deque[float]] = field(default_factory=dict)
    # by reducer: complaints of peers, and until when they count
    stuck: dict[PeerId, dict[PeerId, float]] = field(default_factory=dict)
    # reducers whose update a witness, which is replaced now, refused or did not check in time
    refuted: dict[FragmentId, PeerId] = field(default_factory=dict)
    disputes: Disputes = field(default_factory=Disputes)
    # for each of a trainer's newest deltas, whether it was clipped
    were_clipped: dict[PeerId, deque[bool]] = field(default_factory=dict)
    secret: str = ""  # orders equal candidates, so that no peer can choose a key that comes first
    # the newest turn of each peer, where there are many
    asked: dict[PeerId, int] = field(default_factory=dict)
    turn: int = 0
    ending_since: float | None = None
    past_since: float | None = None  # the clock says that the run's last day is over
    # no present peer has the newest weights
    lost_since: dict[FragmentId, float] = field(default_factory=dict)

    @staticmethod
    def start(manifest: Manifest, now: float) -> tuple[Coordinator, list[Effect]]:
        """A new run, and the entry that begins its log."""
        made = Coordinator(manifest, merged_at=now)
        made._write(log.Started(manifest.run_id(), tuple(sorted(manifest.genesis.items()))))
        return made, made._take_effects()

    @staticmethod
    def restore(
        manifest: Manifest,
        entries: Iterable[tuple[int, log.Entry]],
        now: float,
        recall: Callable[[str], Row | None] = lambda _: None,
    ) -> Coordinator:
        """After a restart, from the newest checkpoint on. Raises IntegrityError."""
        made = Coordinator(manifest, recall, merged_at=now)
        for number, entry in entries:
            made.follow(number, entry)
        # they are to greet
        made.peers = {p: replace(m, heard_at=now - PLACE_KEPT_S) for p, m in made.peers.items()}
        made.changes()
        return made

    def follow(self, number: int, entry: log.Entry) -> None:
        """An entry that an earlier process wrote. Raises IntegrityError."""
        if isinstance(entry, log.Started | log.Checkpoint) and entry.run != (
            run := self.manifest.run_id()
        ):
            raise IntegrityError(
                f"the log is of run {entry.run[:12]}, this manifest is run {run[:12]}; use the run's own directory"
            )
        if isinstance(entry, log.Commit) and (
            unknown := [
                move.fragment for move in entry.moves if move.fragment not in self.fragment_states
            ]
        ):
            raise IntegrityError(
                f"the log names a fragment that is not in this run: {unknown[0][:60]}"
            )
        # a later checkpoint may replace the weights that they start from
        self.number, self.reports = number - 1, {}
        self._apply(entry)

    def _apply(self, entry: log.Entry) -> None:
        super()._apply(entry)
        moved = log.after(self.fragment_states, self.number, entry)
        self.fragment_states |= moved
        # the sizes of updates are known once all have moved
        if any(one.num_updates == 1 for one in moved.values()):
            self.is_plan_old |= all(
                self.fragment_states[task.fragment].num_updates for task in self.plan.tasks
            )
        for fragment, one in (
            self.fragment_states if isinstance(entry, log.Checkpoint) else moved
        ).items():
            self.known_weights.setdefault(fragment, deque(maxlen=NUM_KNOWN)).append(one.weights)
            for pending in (
                (self.reports, self.checks, self.refuted, self.lost_since)
                if fragment in moved
                else ()
            ):
                pending.pop(fragment, None)

    # ------------------------------------------------------------ events

    def handle(self, peer: PeerId, message: PeerMessage, now: float) -> list[Effect]:
        """A peer's message. What follows for merges and plans comes with ``commit``."""
        if peer in self.revoked:
            self._reject(peer, "revoked", "the organiser took this peer's admission back")
            return self._take_effects()
        match message:
            case Hello():
                self._greet(message, now)
                self._adopt_orphans(now)
            case Goodbye(reason, is_crash):
                self._lose(peer, reason)
                if peer in self.peers:
                    self._put(replace(self.peers[peer], process=""))
                    self._adopt_orphans(now, () if is_crash else self.peers[peer].experts)
            case _ if not self._mark_alive(peer, now):
                pass
            case Heartbeat():
                self._hear_beat(peer, message)
            case UpdateReport():
                self._hear_report(peer, message, now)
            case WitnessReport() if message.fragment in self.fragment_states:
                self.checks.setdefault(message.fragment, {})[peer] = message
            case Dispute(fragment, entry):
                self._doubt_reducer(self.disputes.hear(peer, fragment, entry), now)
            case ReducerComplaint(reducer) if reducer in self.peers:
                self._hear_stuck(peer, reducer, now)
        return self._take_effects()

    def command(self, order: Order, now: float) -> list[Effect]:
        """An order of the organiser, or of the service itself."""
        match order:
            case log.Stopping(reason):
                self._stop(reason)
            case log.Revocation(subject, reason) if subject not in self.revoked:
                for one in (
                    subject,
                    *(
                        m.peer
                        for m in self.peers.values()
                        if m.token == subject and m.peer not in self.revoked
                    ),
                ):
                    self._write(log.Revocation(one, reason))
                    self._lose(PeerId(one), f"revoked: {reason}")
            case log.Rollback():
                self._return(order)
            case log.Ended() if not self.is_over:
                self._write(log.Ended(self.stopping or order.reason, order.next_run))
        return self._take_effects()

    def tick(self, wall_s: float, now: float) -> list[Effect]:
        """Time passed. ``wall_s``: Unix time, for the manifest's stop date only."""
        self._check_stop(wall_s, now)
        for member in list(self.peers.values()):
            if member.is_live and now - member.heard_at >= self.manifest.rounds.lease_s:
                self._lose(member.peer, f"silent for {self.manifest.rounds.lease_s:g} s")
        self._forget()
        for peer in self.were_clipped.keys() - self.peers.keys():
            del self.were_clipped[peer]
        self._adopt_orphans(now)
        self._consider_return(now)
        for fragment, (since, report) in list(self.reports.items()):
            task = self._task(fragment)
            if now >= since + self.manifest.rounds.merge_s and task is not None and task.witness:
                self._blame(task, now)
                self.reports[fragment] = now, report
        for peer in [peer for peer, until in self.doubted.items() if now >= until]:
            del self.doubted[peer]
            self.failed_reducers.discard(peer)
            self.is_plan_old = True
        return self._take_effects()

    def commit(self, now: float) -> list[Effect]:
        """Write the updates that are confirmed, together, and name others for the work of those
        that are gone.
        """
        if self.is_plan_old:
            self._replan()
        moved = [
            report
            for fragment, (_, report) in sorted(self.reports.items())
            if self._is_confirmed(fragment, report, now)
        ]
        if moved and not self.is_over:
            num_before = self.num_rounds
            self._note_delays(moved, now)
            entry = self._entry_of(moved)
            number = self.number + 1
            self._write(entry)
            self._watch_peers(number, entry, now)
            self.merged_at = now
            if self.plan.turns and self.num_rounds > num_before:
                self.plan = replace(self.plan, turns=self._whose_turn(is_next=True))
        self._consider_end(now)
        return self._take_effects()

    def _entry_of(self, reports: Sequence[UpdateReport]) -> log.Commit:
        """Returns the entry with these updates; see ``log.num_tokens`` for what it credits."""
        has_dense_module = log.has_dense_module(self.fragment_states)
        reports = [self._with_bounded_tokens(report) for report in reports]
        if not has_dense_module:
            reports = [_with_trained_tokens(report) for report in reports]
        reducers = {task.fragment: task.reducer for task in self.plan.tasks}
        entry = merged(reports)
        moves = tuple(
            replace(
                move,
                num_credited_tokens=0 if has_dense_module else self._credit_of(report),
                reducer=reducers[report.fragment],
                limit=self._limit_after(report),
            )
            for move, report in zip(entry.moves, reports, strict=True)
        )
        return replace(entry, moves=moves)

    def _with_bounded_tokens(self, report: UpdateReport) -> UpdateReport:
        """Returns the report without claims of tokens far beyond the fragment's past."""
        num_parts = len(report.tokens)
        max_tokens = num_parts * limits.max_tokens(
            self.manifest, self.fragment_states[report.fragment]
        )
        included = tuple(
            replace(delta, num_tokens=min(delta.num_tokens, max_tokens))
            for delta in report.included
        )
        num_counted = sum(delta.num_tokens for delta in included)
        num_claimed = max(1, num_counted, sum(report.tokens))
        tokens = tuple(num * num_counted // num_claimed for num in report.tokens)
        if sum(report.tokens) <= num_counted:
            tokens = report.tokens
        return replace(report, included=included, tokens=tokens)

    def _limit_after(self, report: UpdateReport) -> Magnitude | None:
        is_expert = bool(experts_of(module_of_fragment(report.fragment)))
        others = []
        if is_expert and len(report.included) < MIN_SENDERS:
            others = self._limits_of_other_experts([delta.peer for delta in report.included])
        fragment_state = self.fragment_states[report.fragment]
        return limits.next_limit(self.manifest, fragment_state, report.magnitude, others)

    def _limits_of_other_experts(self, peers: Iterable[PeerId]) -> list[Magnitude]:
        """Returns those of the experts that are being trained, and not by one of these peers."""
        members = [self.peers[peer] for peer in peers if peer in self.peers]
        own_experts = {expert for member in members for expert in member.experts}
        others = []
        for task in self.plan.tasks:
            experts = experts_of(module_of_fragment(task.fragment))
            limit = self.fragment_states[task.fragment].limit
            if experts and limit is not None and experts[0] not in own_experts:
                others.append(limit)
        return others

    def _watch_peers(self, number: int, entry: log.Commit, now: float) -> None:
        """Notes whose deltas were clipped, and replaces a reducer that merges only its own."""
        for sender in entry.senders:
            recent = self.were_clipped.setdefault(sender.peer, deque(maxlen=NUM_JUDGED))
            recent.append(sender.is_clipped)
        trainers = [
            peer
            for peer in self.here()
            if peer.role is Role.TRAINER and peer.position and not peer.is_done
        ]
        for move, senders in log.moves(entry):
            module = module_of_fragment(move.fragment)
            training = [peer.peer for peer in trainers if is_trained(module, peer.experts)]
            peers = [sender.peer for sender in senders]
            reported = self.disputes.note(move.fragment, number, move.reducer, peers, training)
            self._doubt_reducer(reported, now)

    def clipped_shares(self) -> tuple[tuple[PeerId, float], ...]:
        """Returns the peers with clipped deltas among their newest, and the share of those."""
        return tuple(
            (peer, round(sum(recent) / len(recent), 2))
            for peer, recent in sorted(self.were_clipped.items())
            if any(recent)
        )

    def _credit_of(self, report: UpdateReport) -> int:
        """Returns the new tokens of the senders whose lowest expert begins with this fragment."""
        module = module_of_fragment(report.fragment)
        if report.fragment != f"{module}/0":
            return 0
        num_tokens = 0
        for delta in report.included:
            sender = self.known(delta.peer)
            if sender is None or not sender.experts or delta.is_reminder:
                continue
            if sender.experts[0] in experts_of(module):
                num_tokens += delta.num_tokens
        return num_tokens

    # ------------------------------------------------------------ which updates count

    def _hear_report(self, peer: PeerId, report: UpdateReport, now: float) -> None:
        fragment_state = self.fragment_states.get(report.fragment)
        if fragment_state is None:
            self._reject(peer, "malformed", "this run has no such fragment")
        elif report.reason:
            self._doubt(peer, now)
        elif (
            report.start != fragment_state.weights
            or (task := self._task(report.fragment)) is None
            or task.reducer != peer
        ):
            # another update moved the fragment, or another peer merges it now, as this one reads
            # in the log and the plan
            pass
        elif wrong := self._what_is_wrong(report):
            self._effects.append(Send(peer, UpdateRejected(report.fragment, wrong)))
        elif stale := tuple(
            one for one in report.included if not self._counts(one, fragment_state)
        ):
            self._effects.append(
                Send(
                    peer,
                    UpdateRejected(
                        report.fragment, "some of its deltas do not count any more", stale
                    ),
                )
            )
        else:
            # a reducer that repeats its report must not put off the witness's deadline
            since, _ = self.reports.get(report.fragment, (now, report))
            self.reports[report.fragment] = since, report

    def _what_is_wrong(self, report: UpdateReport) -> str:
        """With an update's account, which goes into the log; empty if nothing is."""
        peers, num_parts = (
            {one.peer for one in report.included},
            len(experts_of(module_of_fragment(report.fragment))) or 1,
        )
        if (
            not peers
            or len(peers) != len(report.included)
            or not all(0 <= one.num_tokens <= MAX_TOKENS for one in report.included)
        ):
            return "expected each sender once, with its tokens"
        if len(report.tokens) != num_parts or not all(
            0 <= num <= MAX_TOKENS * len(peers) for num in report.tokens
        ):
            return f"expected the tokens of {num_parts} parts, got {len(report.tokens)}"
        if not 0 <= report.step_share <= 1:
            return f"expected a share of the step from 0 to 1, got {report.step_share}"
        limit = limits.limit_of(self.manifest, self.fragment_states[report.fragment])
        if report.magnitude.over(limit) > 1:
            return f"it is {report.magnitude.over(limit):.3g} times as long as its limit"
        return (
            ""
            if 0 < report.num_bytes <= MAX_BYTES
            else f"an update cannot have {report.num_bytes} bytes"
        )

    def _counts(self, one: IncludedDelta, fragment_state: log.FragmentState) -> bool:
        """Whether a delta may be merged. Its trainer's newest process must have offered it to this
        process of the service.
        """
        if (
            (sender := self.peers.get(one.peer)) is None
            or sender.role is not Role.TRAINER
            or one.peer in self.revoked
        ):
            return False
        if self.manifest.placement.has_fixed_shares:
            # ``pull --without`` relies on a peer's data being in no other experts than its own
            owned = self.shares[one.peer].experts if one.peer in self.shares else ()
            if not is_trained(module_of_fragment(fragment_state.fragment), owned):
                return False
        # a reducer could name the largest serial for a trainer, which then has no next one
        if one.stamp.serial > self.number * SERIALS_PER_ENTRY:
            return False
        is_current = (one.stamp.process, one.stamp.service) == (sender.greeted, self.plan.service)
        return (
            is_current
            and log.fate(
                one.stamp, fragment_state, self.taken.get(one.peer, {}).get(fragment_state.fragment)
            )
            is log.Fate.OPEN
        )

    def _is_confirmed(self, fragment: FragmentId, report: UpdateReport, now: float) -> bool:
        """Whether the named witness has the update on its disk and agrees with the report."""
        task = self._task(fragment)
        if task is None:
            return False
        if not task.witness:
            # Only the organiser's own process is believed alone. Others wait until it can check.
            return task.reducer == self.host or not self.host or self.host in self.revoked
        check = self.checks.get(fragment, {}).get(task.witness)
        if check is None or (check.start, check.update) != (report.start, report.update):
            return False
        is_same = (check.weights, check.num_bytes) == (report.weights, report.num_bytes)
        if check.weights and is_same and check.magnitude.is_close_to(report.magnitude):
            return True
        reason = "two peers got different weights" if check.weights else "its witness refused it"
        self._effects += [
            Send(peer, UpdateRejected(fragment, reason)) for peer in (task.reducer, task.witness)
        ]
        del self.reports[fragment], self.checks[fragment]
        self._blame(task, now)
        return False

    def _blame(self, task: Assignment, now: float) -> None:
        """An update was not confirmed. At first another witness is tried, then another reducer."""
        if self._is_host_the_reducer:
            self._doubt(task.witness, now)
            return
        is_second = self.refuted.get(task.fragment) == task.reducer
        self.refuted[task.fragment] = task.reducer
        self._doubt(task.reducer if is_second else task.witness, now)
        if is_second:
            self.failed_reducers.add(task.reducer)

    # ------------------------------------------------------------ the work for others

    @property
    def _is_host_the_reducer(self) -> bool:
        return self.manifest.rounds.reducers == "host" and bool(self.host)

    def _task(self, fragment: FragmentId) -> Assignment | None:
        return next((task for task in self.plan.tasks if task.fragment == fragment), None)

    def _doubt(self, peer: PeerId, now: float) -> None:
        """Prefer others to this reducer or witness for a while, also if it connects again."""
        self.doubted[peer], self.is_plan_old = now + DOUBTED_S, True

    def _doubt_reducer(self, reducer: PeerId | None, now: float) -> None:
        """Trainers say that it does not merge their deltas. Its pending updates do not count."""
        if reducer is not None and reducer != self.host:
            self._doubt(reducer, now)
            self.failed_reducers.add(reducer)

    def _note_delays(self, moved: Sequence[UpdateReport], now: float) -> None:
        """Replaces a reducer that takes far longer than others to merge its largest fragment and
        have it checked.

        If no other was measured, one is tried. The delay may be the witness's, so that is replaced
        as well unless it is a storage peer.
        """
        largest = {
            task.reducer: task
            for task in sorted(
                self.plan.tasks, key=lambda task: self.fragment_states[task.fragment].num_bytes
            )
        }
        for task, report in (
            (task, one)
            for task in largest.values()
            for one in moved
            if one.fragment == task.fragment
        ):
            delay_s = max(0.0, report.took_s) + now - self.reports[report.fragment][0]
            own = self.delays.setdefault(task.reducer, deque(maxlen=NUM_DELAYS))
            own.append(delay_s / max(1.0, report.num_bytes / TOGETHER_BYTES))
            if delay_s > SLOW_S and len(own) == NUM_DELAYS and task.reducer not in self.doubted:
                self.delays = {
                    peer: some for peer, some in self.delays.items() if peer in self.peers
                }
                others = [min(some) for some in self.delays.values() if some is not own]
                if min(own) > (SLOW_FACTOR * median_high(others) if others else SLOW_S):
                    if self._is_host_the_reducer:
                        own.clear()  # it stays, and is measured again with the next witness
                    else:
                        self._doubt(task.reducer, now)
                    if task.witness and self.peers[task.witness].role is Role.TRAINER:
                        self._doubt(task.witness, now)

    def _hear_stuck(self, peer: PeerId, reducer: PeerId, now: float) -> None:
        """One peer with a bad way to a reducer sends through the host. A reducer that most cannot
        reach is replaced.
        """
        reports = {p: until for p, until in self.stuck.get(reducer, {}).items() if until > now} | {
            peer: now + STUCK_S
        }
        self.stuck[reducer] = reports
        others = [m.peer for m in self.here() if m.role is Role.TRAINER and m.peer != reducer]
        if reducer != self.host and 2 * len(reports.keys() & set(others)) > len(others):
            del self.stuck[reducer]
            self._doubt_reducer(reducer, now)

    def _replan(self) -> None:
        """Peers that have something to do hear of it if it changed."""
        self.is_plan_old = False
        here = [m for m in self.here() if m.position]
        trainers = [m for m in here if m.role is Role.TRAINER]
        lacking = {m.peer: {lack.fragment for lack in m.lacks} for m in here if m.may_reduce}
        able = {
            f: [peer for peer, lacked in lacking.items() if f not in lacked]
            for f in self.fragment_states
        }
        experts = {e for m in trainers for e in m.experts}
        sizes = {
            f: one.num_bytes
            for f, one in self.fragment_states.items()
            if trainers and is_trained(module_of_fragment(f), experts)
        }
        storage_peers = {m.peer for m in here if m.role is Role.STORAGE}
        doubted = {m.peer: 0.0 for m in here if m.is_slow} | self.doubted
        if self._is_host_the_reducer:
            tasks = assign_to_host(sizes, able, self.host, storage_peers, doubted, self.secret)
        else:
            tasks = tuple(
                assign(
                    sizes,
                    able,
                    storage_peers,
                    doubted,
                    self.plan.tasks,
                    self._owners(trainers),
                    self.secret,
                    self.failed_reducers,
                )
            )
        turns = self._whose_turn(is_next=False)
        if (tasks, turns) != (self.plan.tasks, self.plan.turns):
            for fragment, _ in {(task.fragment, task.reducer) for task in self.plan.tasks} - {
                (t.fragment, t.reducer) for t in tasks
            }:
                # the former reducer may be the only peer with this update
                self.reports.pop(fragment, None)
            self.plan = replace(self.plan, tasks=tasks, turns=turns)

    def _owners(self, trainers: Sequence[PeerRecord]) -> dict[FragmentId, set[PeerId]]:
        """Returns which of the trainers own each fragment of experts, where shares are fixed."""
        if not self.manifest.placement.has_fixed_shares:
            return {}
        owners = {}
        for fragment in self.fragment_states:
            experts = experts_of(module_of_fragment(fragment))
            if experts:
                owners[fragment] = {m.peer for m in trainers if experts[0] in m.experts}
        return owners

    def _whose_turn(self, *, is_next: bool) -> tuple[PeerId, ...]:
        """None where all can offer. Half of the others are those that have waited longest, the rest
        is drawn, so that peers that came together mix.
        """
        trainers = [
            m.peer for m in self.here() if m.position and m.role is Role.TRAINER and not m.is_done
        ]
        # with twice as many as there are fragments, no peer merges more than about two deltas of
        # the whole model
        most = max(
            ALL_AT_ONCE, min(2 * len(self.fragment_states), MAX_DELTAS // len(self.fragment_states))
        )
        if len(trainers) <= most:
            return ()
        left = set(self.plan.turns) & set(trainers)
        if not is_next and 2 * len(left) > most:
            return tuple(sorted(left))
        self.turn += 1
        by_lot = sorted(trainers, key=lambda p: placement.rendezvous(str(self.turn), p))
        waiting = sorted(by_lot, key=lambda p: self.asked.get(p, 0))
        # the others may not have made their steps yet
        rested = set(waiting[most // 2 : (len(waiting) + most + 1) // 2])
        chosen = [*waiting[: most // 2], *(p for p in by_lot if p in rested)][:most]
        self.asked = {p: turn for p, turn in self.asked.items() if p in self.peers} | dict.fromkeys(
            chosen, self.turn
        )
        return tuple(sorted(chosen))

    # ------------------------------------------------------------ going back

    def _return(self, order: log.Rollback) -> None:
        """Peers that have other weights get these."""
        weights = tuple(
            (f, digest)
            for f, digest in order.weights
            if f in self.fragment_states and self.fragment_states[f].weights != digest
        )
        if not self.is_over and weights:
            self._write(replace(order, weights=weights))

    def _consider_return(self, now: float) -> None:
        """Weights that no present peer has are given up after ``rollback_s`` for the newest that
        one has.

        Not while only storage peers are here: the wait costs nothing then, and a peer that sleeps may
        have the weights.
        """
        here = self.here()
        is_needed = not self.is_over and (
            self.stopping is not None or any(m.role is Role.TRAINER for m in here)
        )
        lacking = [{lack.fragment for lack in m.lacks} for m in here if m.position]
        lost = [f for f in self.fragment_states if lacking and all(f in one for one in lacking)]
        self.lost_since = {f: self.lost_since.get(f, now) if is_needed else now for f in lost}
        due = [
            f
            for f, since in self.lost_since.items()
            if now >= since + self.manifest.rounds.rollback_s
        ]
        if back := [(f, found) for f in due if (found := self._newest_held(f))]:
            reason = f"no present peer has the newest weights of {', '.join(f for f, _ in back[:3])}; back to the newest that one has"
            self._return(log.Rollback(tuple(back), reason, keeps_progress=True))

    def _newest_held(self, fragment: FragmentId) -> Digest | None:
        """The newest weights of the log that a peer has. A restored log may name none; then the
        host's or else the newest, unless they are far behind.
        """
        held = {
            m.peer: lack
            for m in self.here()
            if m.position
            for lack in m.lacks
            if lack.fragment == fragment
        }
        lacks = [
            held[peer]
            for peer in sorted(held, key=lambda peer: (peer != self.host, -held[peer].entry))
        ]
        oldest = self.fragment_states[fragment].entry - NUM_KNOWN
        logged = (
            one
            for one in reversed(self.known_weights[fragment])
            if any(lack.weights == one for lack in lacks)
        )
        return next(
            chain(
                logged,
                (lack.weights for lack in lacks if lack.entry > oldest and is_digest(lack.weights)),
            ),
            None,
        )

    # ------------------------------------------------------------ the end

    def _check_stop(self, wall_s: float, now: float) -> None:
        stop, num_tokens = self.manifest.stop, self.num_tokens
        is_past = stop.date is not None and wall_s >= stop.date
        self.past_since = (now if self.past_since is None else self.past_since) if is_past else None
        if stop.rounds is not None and self.num_rounds >= stop.rounds:
            self._stop(f"it was made for {stop.rounds} merges")
        elif stop.tokens is not None and num_tokens >= stop.tokens:
            self._stop(f"{num_tokens} tokens are trained")
        elif self.past_since is not None and now >= self.past_since + PAST_S:
            self._stop("the run's last day is over")

    def _stop(self, reason: str) -> None:
        if self.stopping is None:
            self._write(log.Stopping(reason))

    def _consider_end(self, now: float) -> None:
        """Over when each present trainer has given all, or nothing came for a while, and the host
        has the last weights.

        Peers delete their weights then. If they leave before, the run stays open for them until
        it goes back.
        """
        if self.stopping is None or self.is_over:
            return
        self.ending_since = now if self.ending_since is None else self.ending_since
        waited_s, here = now - max(self.merged_at, self.ending_since), self.here()
        patience_s = max(self.manifest.rounds.merge_s, self.manifest.rounds.lease_s)
        if any(m.role is Role.TRAINER and not m.is_done for m in here) and waited_s < patience_s:
            return
        host = None if self.host in self.revoked else self.known(self.host)
        if host is None or (
            host.is_live
            and host.position >= max(one.entry for one in self.fragment_states.values())
        ):
            self._write(log.Ended(self.stopping))

    # ------------------------------------------------------------ what others see

    def waits_for(self, now: float) -> str:
        """Says for people why the run is not further."""
        here = self.here()
        trainers = [m for m in here if m.role is Role.TRAINER]
        if self.is_over:
            return "the run is over"
        if not here:
            return "no peer is here"
        if self.lost_since:
            return "no present peer has the newest weights; waits for one that does, or for 'decentra rollback'"
        if self.stopping is not None:
            return f"the run is ending; waits for {_names(m.peer for m in trainers if not m.is_done) or 'the host to get the last weights'}"
        if not any(m.position for m in trainers):
            return (
                f"waits for {_names(m.peer for m in trainers)} to get the weights"
                if trainers
                else "no peer trains"
            )
        if all(m.is_done for m in trainers):
            return "all peers have done their steps"
        late = {task.witness for task in self.plan.tasks if task.fragment in self.reports} - {
            NO_PEER
        }
        if late and now > min(since for since, _ in self.reports.values()) + 1:
            return f"waits for {_names(late)} to check an update"
        is_merged = any(one.num_updates for one in self.fragment_states.values())
        return (
            f"peers train; the newest merge was {max(0.0, now - self.merged_at):.0f} s ago"
            if is_merged
            else "peers train"
        )


def _names(peers: Iterable[PeerId]) -> str:
    return ", ".join(sorted(map(short, peers))[:8])


def assign(
    sizes: Mapping[FragmentId, int],
    able: Mapping[FragmentId, Collection[PeerId]],
    storage_peers: Collection[PeerId] = (),
    doubted: Mapping[PeerId, float] = {},
    before: Iterable[Assignment] = (),
    owners: Mapping[FragmentId, Collection[PeerId]] = {},
    secret: str = "",
    failed_reducers: Collection[PeerId] = (),
) -> list[Assignment]:
    """A reducer and a witness for each fragment: work is spread evenly by bytes, and stays where it
    was ``before`` while that is even.

    Small updates go to one peer, since each message costs more than their bytes. Storage peers check,
    since they store every update anyway. The ``doubted`` come last; as witnesses in the order of
    their times, so that one that has just failed is replaced. Among them the ``failed_reducers``
    are the last choice for a reducer.

    One of a fragment's ``owners`` reduces it if one is able and not doubted, so that a peer's upload
    follows its share. ``secret`` orders peers that are otherwise equal.
    """
    # those of sparse updates vary, which must not move the work
    sizes = {f: 1 << num_bytes.bit_length() for f, num_bytes in sizes.items()}
    loads, tasks, reducers = (
        Counter[PeerId](),
        list[Assignment](),
        {task.fragment: task.reducer for task in before},
    )
    workers = set(chain(*able.values())) - set(doubted)
    fair = max(TOGETHER_BYTES, 2 * sum(sizes.values()) // max(1, len(workers)))
    for fragment, size in sorted(sizes.items(), key=lambda one: (-one[1], one[0])):
        was = reducers.get(fragment, NO_PEER)
        order = sorted(
            able[fragment],
            key=lambda p: (
                p in doubted,
                p in failed_reducers,
                loads[p] // TOGETHER_BYTES,
                p != was,
                placement.rendezvous(secret, p),
            ),
        )
        if not order:
            continue
        fit_owners = [p for p in order if p in owners.get(fragment, ()) and p not in doubted]
        candidates = fit_owners or order
        has_room = [
            p for p in candidates if p not in doubted and 0 < loads[p] <= TOGETHER_BYTES - size
        ]
        stays = was in candidates and was not in doubted and loads[was] + size <= fair
        reducer = has_room[0] if has_room else was if stays else candidates[0]
        others = [p for p in order if p != reducer]
        tasks.append(Assignment(fragment, reducer, _best_witness(others, storage_peers, doubted)))
        loads[reducer] += size
    return sorted(tasks, key=lambda task: task.fragment)


def assign_to_host(
    fragments: Iterable[FragmentId],
    able: Mapping[FragmentId, Collection[PeerId]],
    host: PeerId,
    storage_peers: Collection[PeerId],
    doubted: Mapping[PeerId, float],
    secret: str,
) -> tuple[Assignment, ...]:
    """As ``assign``, with the host as the only reducer. A fragment waits while the host lacks it."""
    tasks = []
    for fragment in sorted(fragments):
        if host in able[fragment]:
            others = sorted(set(able[fragment]) - {host}, key=partial(placement.rendezvous, secret))
            tasks.append(Assignment(fragment, host, _best_witness(others, storage_peers, doubted)))
    return tuple(tasks)


def _best_witness(
    peers: Sequence[PeerId], storage_peers: Collection[PeerId], doubted: Mapping[PeerId, float]
) -> PeerId:
    return min(
        peers,
        key=lambda peer: (peer in doubted, doubted.get(peer, 0.0), peer not in storage_peers),
        default=NO_PEER,
    )


def _with_trained_tokens(report: UpdateReport) -> UpdateReport:
    """Returns the report with the tokens that each sender trained.

    In a run without a dense module every expert of a delta carries all tokens of its trainer, and a
    reducer reports their sum.
    """
    num_experts = len(experts_of(module_of_fragment(report.fragment))) or 1
    included = tuple(
        replace(delta, num_tokens=delta.num_tokens // num_experts) for delta in report.included
    )
    return replace(report, included=included)


def merged(reports: Sequence[UpdateReport]) -> log.Commit:
    """The entry with these updates."""
    by_stamp: dict[tuple[PeerId, str, int], list[IncludedDelta]] = {}
    for report in reports:
        for delta in report.included:
            key = delta.peer, delta.stamp.process, delta.stamp.serial
            by_stamp.setdefault(key, []).append(delta)
    senders = [
        log.Sender(
            *key,
            num_tokens=max(delta.num_tokens for delta in deltas),
            is_clipped=any(delta.is_clipped for delta in deltas),
        )
        for key, deltas in sorted(by_stamp.items())
    ]
    index = {(one.peer, one.process, one.serial): number for number, one in enumerate(senders)}
    moves = []
    for report in reports:
        those = tuple(
            index[one.peer, one.stamp.process, one.stamp.serial] for one in report.included
        )
        moves.append(
            log.Update(
                report.fragment,
                report.update,
                report.num_bytes,
                report.weights,
                those,
                report.tokens,
                step_share=report.step_share,
            )
        )
    return log.Commit(tuple(senders), tuple(moves))
