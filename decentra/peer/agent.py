"""The main object of a peer's sidecar, which builds its components and runs their tasks.

The agent also dispatches the service's messages. These messages describe state and are not
commands. The service sends its state after each change and each reconnect, and every task
reconciles its local state with it. Lost messages and interrupted work therefore need no special
recovery.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from decentra.config.rules import Rules
from decentra.deltas.fragments.layout import Layout
from decentra.errors import DecentraError, IntegrityError, TrainingError, Unreachable
from decentra.gossip.exchange import CheckCaller, Exchange, StreamServer
from decentra.gossip.interfaces import PeerStream
from decentra.ids import PeerId, Principal
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.dependencies import Dependencies
from decentra.peer.disk_monitor import DiskMonitor
from decentra.peer.guest_notices import GuestNotices
from decentra.peer.modes import ASYNC_CLASSES, SYNC_CLASSES, PeerClasses
from decentra.peer.network.audit import Auditor
from decentra.peer.network.heartbeat import HeartbeatSender
from decentra.peer.network.links import Links, Traffic
from decentra.peer.network.log_gossip import LogGossip
from decentra.peer.network.neighbours import Neighbours
from decentra.peer.network.routes import RouteMonitor
from decentra.peer.network.session import ServiceSession
from decentra.peer.progress import FragmentProgress, ProgressReporter
from decentra.peer.reducing.reducer import Reducer
from decentra.peer.reducing.update_checker import UpdateChecker
from decentra.peer.request_handler import RequestHandler
from decentra.peer.sending.sender import Sender
from decentra.peer.sending.shard_reporter import report_shards
from decentra.peer.share_notices import ShareNotices
from decentra.peer.tasks import loop_time, report_failure, run_steps
from decentra.peer.view import RunView
from decentra.peer.weights.trainer_sync import TrainerSync
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import log, results, timing
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import Continuation, SignedLog
from decentra.protocol.clipping_notices import OWN_DELTAS_CLIPPED, clipping_notices
from decentra.protocol.exposure import describe_exposure
from decentra.protocol.log_encoding import SignedEntries, parse_link, without_signature
from decentra.protocol.messages import ClockView, Goodbye, Hello, Rejected, Role, SwarmView
from decentra.protocol.shards import ShardGrant
from decentra.runtime.transport.rate_limiter import LoopTime

SWEEP_EVERY_S = timing.EXPIRY_S / 2
NUM_NOTABLE_CLIPS = 5  # the user is told once this many deltas in a row were clipped

BackgroundTask = Coroutine[Any, Any, None]


class _PeerLeft(Exception):
    """Raised to cancel the background tasks when the peer leaves."""


class Agent:
    """A peer of a run. `run` participates until the run ends or `leave` is called.

    Args:
        rules: The rules of the run.
        layout: The model's fragments.
        hello: The handshake message that describes this peer. The current log position is added on
            each connect.
        deps: This peer's I/O interfaces: the network, the disk and the worker thread.
        trainer: The proxy for the training process. None for a storage peer.
        trust: Verifies the log's signatures. The agent adds newly revoked peers to this object.
        credentials: Returns the credentials that this peer presents to other peers.
        max_upload_bytes_per_s: The limit on the total upload bandwidth; 0 for no limit.
        is_host: Whether this is the host's storage peer, which runs alongside the service.
        was_admitted: Whether an earlier process of this peer took part in the run.
        routes: Tracks whether this peer's traffic is direct, relayed or sent through the host.

    Attributes:
        view: The local copy of the log, and the latest state received from the service.
        session: The stream to the service.
        links: Uploads to and downloads from the host and other peers.
        replica: The local copy of the run's weights.
        trainer_sync: Passes weight changes from the replica to the trainer. None for a storage
            peer.
        sender: Sends this peer's deltas. None for a storage peer.
        handler: Handles incoming requests.
        leave_reason: The reason for leaving the run. Empty until `leave` is called.
    """

    def __init__(
        self,
        rules: Rules,
        layout: Layout,
        hello: Hello,
        deps: Dependencies,
        trainer: TrainerProxy | None = None,
        *,
        trust: TrustChain,
        credentials: Callable[[], bytes] = bytes,
        max_upload_bytes_per_s: float = 0.0,
        is_host: bool = False,
        was_admitted: bool = False,
        routes: RouteMonitor | None = None,
    ) -> None:
        classes = SYNC_CLASSES if rules.is_sync else ASYNC_CLASSES
        self._rules = rules
        self.hello = hello
        self.deps = deps
        self.leave_reason = ""
        self._is_leaving = asyncio.Event()
        self._trust = trust
        self._reported_wait: tuple[int, tuple[str, ...], bool] | None = None
        self._reported_clipping: set[str] = set()
        self._reported_exposure = ""
        self._num_clipped_in_a_row = 0
        self._ended_subjects: set[str] = set()
        self._disk_monitor = DiskMonitor(deps)
        self._share_notices = ShareNotices(rules.experts, hello)
        self._guest_notices = GuestNotices(hello.peer)

        self.view = RunView(hello.peer, SignedLog(rules, trust), is_host)
        auditor = Auditor(self.view, trust.run_id, deps.audit_log, deps.events)
        self.session = ServiceSession(
            self.view, deps.service, deps.events, auditor, was_admitted=was_admitted
        )
        self.neighbours = Neighbours(self.view, trust.revoked, random.Random(hello.process))
        exchange = Exchange(deps.network, credentials, self.neighbours.get_addresses)
        traffic = Traffic(max_upload_bytes_per_s)
        self.links = Links(self.view, deps.service, exchange, traffic, auditor)
        self._gossip = LogGossip(self.view, hello.addresses, self.neighbours, exchange, deps)

        weights = WeightTable(layout, deps, is_storage_peer=trainer is None)
        self.trainer_sync: TrainerSync | None = None
        if trainer is not None:
            self.trainer_sync = TrainerSync(trainer, rules.codecs, weights, deps)
        self.replica = classes.replica(self.session, weights, self.links, deps, self.trainer_sync)

        self.delta_queues = classes.delta_queues(self.session, deps)
        self._checker = UpdateChecker(self.session, self.replica, deps)
        self._reducer = Reducer(
            view=self.view,
            replica=self.replica,
            delta_queues=self.delta_queues,
            checker=self._checker,
            links=self.links,
            deps=deps,
        )
        self.sender = self._build_sender(classes)
        self._progress = ProgressReporter(self._current_work, deps.events)
        self.heartbeats = HeartbeatSender(
            session=self.session,
            replica=self.replica,
            traffic=self.links.traffic,
            trainer=trainer,
            sender=self.sender,
            delta_queues=self.delta_queues,
            disk_monitor=self._disk_monitor,
            progress=self._progress,
            routes=routes,
        )
        self.handler = RequestHandler(
            view=self.view,
            replica=self.replica,
            delta_queues=self.delta_queues,
            checker=self._checker,
            neighbours=self.neighbours,
            traffic=self.links.traffic,
            auditor=auditor,
            describe_self=partial(self.heartbeats.describe, hello),
        )
        max_peers = rules.admission.max_peers
        self._stream_server = StreamServer(self.handler, LoopTime(deps.cpu_s), max_peers)

    def _build_sender(self, classes: PeerClasses) -> Sender | None:
        if self.trainer_sync is None:
            return None
        events = self.deps.events
        return classes.sender(
            process=self.hello.process,
            session=self.session,
            replica=self.replica,
            trainer_sync=self.trainer_sync,
            pusher=classes.pusher(
                self.session, self.trainer_sync, self.links, self.delta_queues, events
            ),
            guard=classes.guard(self.session, self.trainer_sync, events),
            deps=self.deps,
        )

    @property
    def is_trial(self) -> bool:
        """Whether this is a local test before the first round. Its steps are never merged."""
        return self.sender is not None and self.sender.activity == "trial"

    @property
    def name(self) -> str:
        """The name that the run assigned to this peer, or the requested name until then."""
        return self.view.peer(self.hello.peer).name or self.hello.name

    async def serve(self, check: CheckCaller, caller: PeerId, stream: PeerStream) -> None:
        """Answers the requests on a stream that another peer has opened. See `StreamServer`."""

        def check_caller_when_ready(peer: PeerId, credentials: bytes) -> Principal:
            principal = check(peer, credentials)
            has_tried = self.session.has_failed or self.view.is_host
            if not self.view.peers and not (has_tried and self.view.state.number):
                raise Unreachable("this peer has just started and has no revocation list yet")
            return principal

        await self._stream_server.serve(check_caller_when_ready, caller, stream)

    # ------------------------------------------------------------ Lifecycle

    async def run(self) -> str:
        """Participates until the run is over or `leave` is called, and returns the reason.

        Raises:
            Revoked: The organiser revoked this peer.
            RunOver: The run ended before this peer joined.
            TrainingError: This peer's steps produce non-finite values, while other peers' do not.
            DecentraError: The peer has never been admitted, and cannot join for another reason.
        """
        progress_task = asyncio.create_task(self._progress.run())
        try:
            await self.replica.load(is_cancelled=self._is_leaving.is_set)
        finally:
            progress_task.cancel()
        if self.leave_reason:
            return self.leave_reason
        self._trust.revoked |= self.view.state.revoked
        return await self._participate()

    async def rejoin(self) -> str:
        """Rejoins a finished run that has been resumed. Like `run`, but only for storage peers."""
        assert self.sender is None, "a trainer must have exited when the run ended"
        self.leave_reason = ""
        self._is_leaving.clear()
        self.view.swarm = replace(self.view.swarm, is_stopping=False, is_over=False)
        for peer in self.view.peers:
            self.delta_queues.forget_peer(peer)  # drop deltas that arrived after the last round
        return await self._participate()

    async def _participate(self) -> str:
        try:
            async with asyncio.TaskGroup() as group:
                for task in self._background_tasks(group):
                    group.create_task(task)
                await self._is_leaving.wait()
                await self.replica.verify_all()
                await self.session.flush()
                raise _PeerLeft
        except* _PeerLeft:
            pass
        except* DecentraError as failures:
            raise failures.exceptions[0] from None
        finally:
            await self.replica.close()
            await self._reducer.close()
        if self.sender is not None and self.sender.guard.error:
            raise TrainingError(self.sender.guard.error)
        return self.leave_reason

    def leave(self, reason: str, *, is_crash: bool = False) -> None:
        """Notifies the service that this peer is leaving, and makes `run` return.

        Args:
            reason: The reason that is shown to the user and to the other peers.
            is_crash: Whether the trainer crashed and may be restarted.
        """
        if self.leave_reason:
            return
        self.leave_reason = reason
        self.heartbeats.send()
        if self.trainer_sync is not None and self.trainer_sync.trainer.shard_report is not None:
            self.session.send(self.trainer_sync.trainer.shard_report)
        self.session.send(Goodbye(reason, is_crash))
        self._is_leaving.set()

    def _background_tasks(self, group: asyncio.TaskGroup) -> list[BackgroundTask]:
        """Returns the peer's background coroutines. They start their transfers in `group`."""
        events = self.deps.events
        follow = self._disk_monitor.watching(partial(self._advance_replica, group))
        reduce = self._disk_monitor.watching(self._reducer.step)
        fetcher = self.replica.fetcher
        tasks = [
            run_steps("fetch", partial(fetcher.prefetch, group), fetcher.changed, events),
            run_steps("follow", follow, self.replica.changed, events),
            run_steps("reduce", reduce, self._reducer.wakeup, events),
            self.session.run(self._make_hello, self._dispatch),
            self._gossip.run(self._on_neighbour_entries),
            self.heartbeats.send_periodically(self._rules.timeouts.heartbeat_s),
            self._disk_monitor.run(),
            self._progress.run(),
            self._sweep_periodically(),
        ]
        if self.sender is not None and self.trainer_sync is not None:
            trainer = self.trainer_sync.trainer
            offer = self._disk_monitor.watching(partial(self.sender.step, group))
            tasks.append(run_steps("offer", offer, self.sender.wakeup, events))
            tasks.append(self._leave_when_done(self.sender))
            if self._rules.aggregation.judges_guests:
                tasks.append(self._report_standing_periodically())
            if self._rules.stages.first.dataset is not None:
                tasks.append(report_shards(trainer, self.session))
        return tasks

    async def _advance_replica(self, fetches: asyncio.TaskGroup) -> bool:
        """Runs one replica step, then updates the trainer and the service accordingly.

        Returns whether any change to the weights was ready to apply.
        """
        is_listed = bool(self.view.peer(self.hello.peer).name)
        is_ready = is_listed or (self.session.has_failed and not self.session.is_open)
        if self.sender is not None and not (is_ready and self.view.state.number):
            return False  # wait for the expert assignment, which the service sends next
        had_weights = self.replica.has_weights
        if self.sender is not None:
            self.sender.schedule_trainer()  # the step limit must be set before the first step
        has_progressed = await self.replica.step(fetches)
        if self.sender is not None:
            self.sender.schedule_trainer()
            self.sender.wakeup.set()  # the trainer may have received weights or new experts
            if self.sender.guard.error:
                self.leave("this peer's steps are not finite")

        swarm = self.view.swarm
        is_end_near = swarm.is_stopping or self.view.state.progress == 1
        # The run cannot end until the host has applied all updates, so report its progress now.
        is_awaited = is_end_near and self.view.is_host
        if self.replica.has_weights != had_weights or (has_progressed and is_awaited):
            self.heartbeats.send()
        if not has_progressed and swarm.is_over and self.replica.is_up_to_date:
            self.leave(swarm.reason)
        return has_progressed

    async def _sweep_periodically(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            try:
                await self.replica.rescue.forget_deleted()
                await self._reducer.sweep()
            except OSError as error:
                report_failure(self.deps.events, "deleting old weights", error)

    def _current_work(self) -> FragmentProgress | None:
        state = self.view.state
        merged = {report.fragment for report in self._checker.open_reports()}
        if merged and state.open_round is not None:
            return FragmentProgress(
                f"merging round {state.open_round}", len(merged), len(state.fragment_states)
            )
        return self.replica.current_work()

    async def _leave_when_done(self, sender: Sender) -> None:
        self.leave(await sender.wait_for_departure())

    # ------------------------------------------------------------ Messages from the service

    def _make_hello(self) -> Hello:
        return replace(
            self.hello,
            position=self.view.signed_log.position,
            revoked=tuple(sorted(self.view.state.revoked)),
            has_weights=self.replica.has_weights,
            # Resend this peer's assigned experts, in case a restarted host has lost the assignment.
            experts=self._share_notices.experts or self.hello.experts,
        )

    def _dispatch(self, message: Any) -> None:
        match message:
            case SignedEntries():
                self._on_service_entries(message.entries)
            case SwarmView():
                self._on_swarm_view(message)
            case ShardGrant() if self.trainer_sync is not None:
                self.trainer_sync.trainer.send_grant(message)
            case Rejected():
                self.deps.events.emit("rejected", reason=message.reason, detail=message.detail)

    def _on_service_entries(self, entries: Sequence[bytes]) -> None:
        self._apply_entries(self.view.signed_log.verify(entries))
        number, _ = parse_link(without_signature(entries[-1]))
        if number > self.view.state.number:
            raise IntegrityError(f"the service's log diverges from this peer's at entry {number}")

    def _on_neighbour_entries(self, continuation: Continuation) -> None:
        view = self.view
        is_same_term = continuation.entries[-1].position.term == view.state.term
        can_ask_host = is_same_term and not self.session.is_host_silent and not view.is_host
        if continuation.is_jump and can_ask_host:
            return  # a gap forces a full download, so ask the host for the missing entries
        terms = (view.state.term, view.later_term)
        if not view.lacks_revocations(continuation):
            self._apply_entries(continuation)
            self.session.changed.set()
        if (view.state.term, view.later_term) != terms:
            self.session.reconnect()

    def _apply_entries(self, continuation: Continuation) -> None:
        """Applies new log entries, whether they came from the service or from another peer."""
        state = self.view.state
        stage = state.stage
        self.replica.append_entries(continuation)
        if state.stage != stage:
            reason = f"stage {state.stage.spec.number}: {state.stage.describe()}"
            self.deps.events.emit("new-stage", reason=reason)
        self._end_revoked(state.revoked)
        entries = [verified.entry for verified in continuation.entries]
        self.delta_queues.on_log_change(loop_time())

        for entry in entries:
            if isinstance(entry, log.Rollback):
                self.deps.events.emit("rolled-back", reason=entry.reason)
            if isinstance(entry, log.Commit):
                self._report_clipped_deltas(entry)
        if any(isinstance(entry, log.Placed) for entry in entries):
            self._report_shares()
        self._report_standing()
        self._report_exposure()
        if any(
            isinstance(entry, log.Participant | log.Allowed | log.Snapshot) for entry in entries
        ):
            self._report_clipping()

    def _end_revoked(self, revoked: set[str]) -> None:
        """Closes the streams of newly revoked peers, and drops their pending deltas."""
        subjects = revoked - self._ended_subjects
        self._ended_subjects |= subjects
        self._trust.revoked |= subjects
        if subjects:
            self._stream_server.end_revoked(subjects)
        for subject in subjects:
            self.delta_queues.forget_peer(PeerId(subject))

    def _report_clipping(self) -> None:
        notices = clipping_notices(self.view.state)
        for name, notice in notices.items():
            if name not in self._reported_clipping and name == self.name:
                self.deps.events.emit("bounded", reason=notice)
        self._reported_clipping = set(notices)

    def _report_exposure(self) -> None:
        warning = "" if self.sender is None else describe_exposure(self.view.state)
        if warning and warning != self._reported_exposure:
            self.deps.events.emit("exposed", reason=warning)
        self._reported_exposure = warning

    def _report_clipped_deltas(self, commit: log.Commit) -> None:
        for delta in commit.senders:
            if (delta.peer, delta.process) != (self.hello.peer, self.hello.process):
                continue
            self._num_clipped_in_a_row = self._num_clipped_in_a_row + 1 if delta.is_clipped else 0
            if self._num_clipped_in_a_row == NUM_NOTABLE_CLIPS:
                self.deps.events.emit("bounded", reason=OWN_DELTAS_CLIPPED)

    def _report_shares(self) -> None:
        for notice in self._share_notices.update(self.view.state.shares()):
            self.deps.events.emit("share", reason=notice)

    async def _report_standing_periodically(self) -> None:
        while True:  # Without a member, no message arrives that would prompt a report.
            await asyncio.sleep(timing.RETRY_S)
            self._report_standing()

    def _report_standing(self) -> None:
        view = self.view
        if not (view.state.judges_guests and view.is_current and self.hello.role is Role.TRAINER):
            return
        trainers = [peer for peer in view.peers.values() if peer.role is Role.TRAINER]
        has_member = any(peer.is_live and not view.state.is_guest(peer.peer) for peer in trainers)
        if notice := self._guest_notices.update(view.state, loop_time(), has_member=has_member):
            self.deps.events.emit("guest", reason=notice)

    def _on_swarm_view(self, message: SwarmView) -> None:
        is_new_stream = not message.is_incremental
        if is_new_stream:
            self.session.is_heartbeat_due.set()
            self._checker.resend()
            self._report_name_change(message)
            self._report_shares()
        has_stopped_training = self.sender is not None and self.sender.has_ended_loop
        if has_stopped_training and message.resumed != self.view.swarm.resumed:
            self.leave("the run has ended and was resumed; join again to continue training")
        self._report_wait(message.clock)
        for peer in message.gone:
            self.delta_queues.forget_peer(peer)

    def _report_wait(self, progress: ClockView) -> None:
        """Reports which peers the run is waiting for, once per round and whenever they change."""
        has_delivered = self.name in progress.delivered
        wait = (self.view.state.num_rounds, progress.awaited, has_delivered)
        is_waiting = self.sender is not None and self.name not in progress.awaited
        if is_waiting and progress.is_notable and wait != self._reported_wait:
            self._reported_wait = wait
            reason = progress.waits_for
            state = self.view.state
            votes = bool(results.get_losses(state.scores.get(self.name, {})))
            if has_delivered and state.open_round == state.last_round and votes:
                reason += (
                    ". Stay connected if possible: your last validation loss helps select the "
                    "result"
                )
            elif has_delivered:
                reason += ". The host has stored your deltas for this round"
            self.deps.events.emit("waiting", reason=reason)

    def _report_name_change(self, message: SwarmView) -> None:
        for peer in message.peers:
            if peer.peer == self.hello.peer and peer.name != self.hello.name:
                reason = (
                    f"this peer is registered as {peer.name}; names are unique and cannot be "
                    "changed"
                )
                self.deps.events.emit("renamed", reason=reason)
