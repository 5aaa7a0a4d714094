"""One peer of a run: it builds the parts, runs their tasks and dispatches the service's messages.

No message is an order. The service sends its state after each change and each reconnect, and every
task acts on the difference between that state and its own. So whatever was lost or interrupted is
simply done next.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from decentra.averaging.head_signatures import LogVerifier
from decentra.config import Manifest
from decentra.errors import DecentraError
from decentra.fragments.layout import Layout
from decentra.gossip.exchange import Exchange
from decentra.gossip.log_client import LogClient
from decentra.gossip.messages import MAX_CACHED_UPDATES
from decentra.gossip.pacer import Pacer
from decentra.ids import PeerId
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.aggregator import Aggregator
from decentra.peer.catch_up import CatchUp
from decentra.peer.delta_pusher import DeltaPusher
from decentra.peer.delta_schedule import DeltaSchedule
from decentra.peer.delta_sender import DeltaSender
from decentra.peer.departure import Departure
from decentra.peer.disk_watch import DiskWatch
from decentra.peer.fetcher import PayloadSources
from decentra.peer.heartbeat import HeartbeatSender
from decentra.peer.log_gossip import LogGossip
from decentra.peer.neighbours import Neighbours
from decentra.peer.ports import Ports
from decentra.peer.reducer import Reducer
from decentra.peer.replica import Replica
from decentra.peer.reports import ReportSender
from decentra.peer.request_handler import RequestHandler
from decentra.peer.routes import RouteWatch
from decentra.peer.session import ServiceSession
from decentra.peer.shard_reporter import report_shards
from decentra.peer.share_notices import ShareNotices
from decentra.peer.subscriptions import UpdateSubscriptions
from decentra.peer.tasks import Signal, loop_time, run_steps
from decentra.peer.trainer_sync import TrainerSync
from decentra.peer.update_cache import UpdateCache
from decentra.peer.weight_table import WeightTable
from decentra.peer.witness import Witness
from decentra.protocol import catching_up, log
from decentra.protocol.heads import SignedHead
from decentra.protocol.messages import (
    Goodbye,
    Hello,
    PeerView,
    Plan,
    Rejected,
    SwarmView,
    UpdateRejected,
)
from decentra.protocol.shards import ShardGrant

Chore = Coroutine[Any, Any, None]


class Agent:
    """One peer. `run` takes part in the run, and `leave` ends that.

    Args:
        manifest: The run's rules.
        layout: The model's fragments.
        hello: Describes this peer. Its position in the log is added for each stream.
        ports: The network, the disk and the worker.
        trainer: The training loop. None for a storage peer.
        verifier: Checks the signatures of the service.
        credentials: Returns the credentials that this peer shows to others.
        check_credentials: Returns the id of the invite in another peer's credentials, or raises.
        pacer: Limits the rate of uploads.
        revoked: The ids of revoked peers and invites. The agent adds those that it learns of.
        was_admitted: An earlier process of this peer took part in the run.
        routes: Knows by which way this peer's traffic goes.

    Attributes:
        session: The stream to the service.
        view: What the service last said.
        exchange: Requests to and from other peers.
        replica: The weights, which follow the log.
        trainer_sync: The replica's side of the trainer. None for a storage peer.
        sender: Sends this peer's deltas. None for a storage peer.
        gossip: Compares the log with those of other peers.
        leave_reason: Why this peer leaves. Empty while it stays.
    """

    def __init__(
        self,
        manifest: Manifest,
        layout: Layout,
        hello: Hello,
        ports: Ports,
        trainer: TrainerProxy | None = None,
        *,
        verifier: LogVerifier,
        credentials: Callable[[], bytes] = bytes,
        check_credentials: Callable[[PeerId, bytes], str] = lambda _peer, _credentials: "",
        pacer: Pacer | None = None,
        revoked: set[str] | None = None,
        was_admitted: bool = False,
        routes: RouteWatch | None = None,
    ) -> None:
        self.manifest = manifest
        self.hello = hello
        self.ports = ports
        self.leave_reason = ""
        self._is_leaving = asyncio.Event()
        self._is_in_plan = asyncio.Event()
        self._revoked = set() if revoked is None else revoked
        self._verifier = verifier
        self._disk_watch = DiskWatch(ports)
        self._share_notices = ShareNotices(manifest, hello)

        self.session = ServiceSession(
            hello.peer,
            ports.service,
            ports.events,
            make_hello=self._make_hello,
            dispatch=self._dispatch,
            read_entries=lambda number: self.replica.entries_after(number),
            was_admitted=was_admitted,
        )
        self.view = self.session.view
        weights = WeightTable(layout, ports, is_storage_peer=trainer is None)
        self.cache = UpdateCache(max_per_fragment=1 if layout.is_large else MAX_CACHED_UPDATES)
        self.reducer = Reducer(manifest)
        self.exchange = self._build_exchange(weights, credentials, check_credentials, pacer)
        self.subscriptions = UpdateSubscriptions(
            self.view, weights, self.cache, self.exchange, ports.events
        )

        self.trainer_sync: TrainerSync | None = None
        if trainer is not None:
            self.trainer_sync = TrainerSync(trainer, manifest, weights, ports)
        sources = PayloadSources(
            self.cache, weights, self.subscriptions, self.exchange, self.view, ports
        )
        self.replica: Replica = Replica(self.session, sources, self.trainer_sync)
        self.sender = self._build_sender()
        self._reports = ReportSender(self.session, self.replica, ports)
        self.heartbeats: HeartbeatSender = HeartbeatSender(
            session=self.session,
            replica=self.replica,
            exchange=self.exchange,
            trainer=trainer,
            sender=self.sender,
            disk_watch=self._disk_watch,
            routes=routes,
        )
        self.gossip: LogGossip = self._build_gossip()

    def _build_gossip(self) -> LogGossip:
        catch_up = CatchUp(
            follower=self.replica.log,
            standpoint=self._standpoint,
            dispatch=self._dispatch,
            client=LogClient(self.exchange),
            verifier=self._verifier,
        )
        return LogGossip(
            session=self.session,
            neighbours=Neighbours(self.view, self._revoked, random.Random(self.hello.process)),
            catch_up=catch_up,
            read_entries=self.replica.read_entries,
            describe_self=self._describe_self,
            ports=self.ports,
        )

    def _build_exchange(
        self,
        weights: WeightTable,
        credentials: Callable[[], bytes],
        check_credentials: Callable[[PeerId, bytes], str],
        pacer: Pacer | None,
    ) -> Exchange:
        handler = RequestHandler(
            manifest=self.manifest,
            view=self.view,
            weights=weights,
            cache=self.cache,
            reducer=self.reducer,
            ports=self.ports,
            answer_about_log=lambda caller, request: self.gossip.answer(caller, request),
        )
        return Exchange(
            me=self.hello.peer,
            network=self.ports.network,
            credentials=credentials,
            check=check_credentials,
            addresses=lambda peer: self.gossip.neighbours.addresses_of(peer),
            host=lambda: self.view.swarm.host,
            up=pacer,
            local=handler,
        )

    def _build_sender(self) -> DeltaSender | None:
        if self.trainer_sync is None:
            return None
        return DeltaSender(
            process=self.hello.process,
            session=self.session,
            replica=self.replica,
            trainer_sync=self.trainer_sync,
            schedule=DeltaSchedule(
                self.manifest, self.session, self.replica.log, self.trainer_sync, self.ports.events
            ),
            pusher=DeltaPusher(
                self.manifest, self.session, self.trainer_sync, self.exchange, self.ports.events
            ),
            ports=self.ports,
            send_heartbeat=lambda: self.heartbeats.send(),
        )

    @property
    def name(self) -> str:
        """The name that the run gave this peer. Until that is known, the one it asked for."""
        return self.view.peer(self.hello.peer).name or self.hello.name

    @property
    def knows_revocations(self) -> bool:
        """Whether this peer has heard the service, or has tried to and knows a log of its own."""
        has_own_log = self.replica.log.signed_head is not None
        return bool(self.view.peers) or (self.session.has_failed and has_own_log)

    def _standpoint(self) -> catching_up.Standpoint:
        trackers = () if self.trainer_sync is None else self.trainer_sync.trackers.values()
        return catching_up.Standpoint(
            head=self.replica.log.signed_head,
            is_connected=self.session.expects_entries,
            has_delta_in_flight=any(tracker.delta is not None for tracker in trackers),
        )

    def _describe_self(self) -> PeerView:
        return PeerView(
            peer=self.hello.peer,
            name=self.name,
            role=self.hello.role,
            is_live=True,
            addresses=self.hello.addresses,
            experts=self.view.peer(self.hello.peer).experts,
            counters=self.heartbeats.counters(),
            position=self.replica.position,
        )

    # ------------------------------------------------------------ from start to stop

    async def run(self) -> str:
        """Takes part until the run is over or `leave` is called, and returns the reason.

        Raises:
            Revoked: The organiser revoked this peer.
            RunOver: The run ended before this peer came.
            DecentraError: Something else keeps out a peer that the run has never let in.
        """
        if self.leave_reason:
            return self.leave_reason
        await self.replica.load()
        self._enforce_revocations()
        await self.gossip.load()
        return await self._take_part()

    async def rejoin(self) -> str:
        """Like `run`, for a storage peer that left at the end of a run which is now resumed."""
        assert self.sender is None, "a trainer's loop has ended with the run"
        self.leave_reason = ""
        self._is_leaving.clear()
        self.view.swarm = replace(self.view.swarm, is_stopping=False, is_over=False)
        for peer in self.view.peers:
            self.reducer.forget_peer(peer)  # a delta that came too late may still wait for a round
        return await self._take_part()

    async def _take_part(self) -> str:
        try:
            async with asyncio.TaskGroup() as group:
                chores = self._chores_for_others() + self._own_chores()
                tasks = [group.create_task(chore) for chore in chores]
                await self._is_leaving.wait()
                await self.replica.verify_all()
                await self.session.flush()
                for task in tasks:
                    task.cancel()
        except* DecentraError as failures:
            raise failures.exceptions[0] from None
        finally:
            self.subscriptions.drop_all()
            if self.sender is not None:
                self.sender.pusher.cancel()
            await self.replica.close()
        return self.leave_reason

    def leave(self, reason: str, *, is_crash: bool = False) -> None:
        """Says goodbye to the service and makes `run` return.

        Args:
            reason: Is shown to the user and the other peers.
            is_crash: The trainer died and may be restarted, see `Goodbye`.
        """
        if self.leave_reason:
            return
        self.leave_reason = reason
        self.heartbeats.send()
        if self.trainer_sync is not None and self.trainer_sync.trainer.shard_report is not None:
            self.session.send(self.trainer_sync.trainer.shard_report)
        self.session.send(Goodbye(reason, is_crash))
        self._is_leaving.set()

    def _chores_for_others(self) -> list[Chore]:
        """Returns the tasks of reducer and witness, which sleep unless the plan names this peer."""
        aggregator = Aggregator(
            manifest=self.manifest,
            session=self.session,
            replica=self.replica,
            cache=self.cache,
            reducer=self.reducer,
            reports=self._reports,
            compute=self.ports.compute,
        )
        witness = Witness(
            manifest=self.manifest,
            session=self.session,
            replica=self.replica,
            cache=self.cache,
            reports=self._reports,
            ports=self.ports,
        )
        events = self.ports.events
        reduce = self._disk_watch.watching(aggregator.step)
        check = self._disk_watch.watching(witness.step)
        return [
            run_steps("reduce", reduce, aggregator.wakeup, events, self._is_in_plan),
            run_steps("check", check, witness.wakeup, events, self._is_in_plan),
        ]

    def _own_chores(self) -> list[Chore]:
        events = self.ports.events
        wakeup = Signal(
            self.session.changed, self.replica.fetcher.changed, self.subscriptions.dropped
        )
        chores = [
            run_steps("follow", self._disk_watch.watching(self._follow_log), wakeup, events),
            self.session.run(),
            self.gossip.run(),
            self.heartbeats.send_regularly(self.manifest.rounds.heartbeat_s),
            self.heartbeats.watch_machine(),
            self._disk_watch.run(),
        ]
        if self.sender is not None and self.trainer_sync is not None:
            offer = self._disk_watch.watching(self.sender.step)
            chores.append(run_steps("offer", offer, self.sender.wakeup, events))
            chores.append(self._leave_when_done(self.trainer_sync.trainer, self.sender))
        if self.trainer_sync is not None and self.manifest.dataset is not None:
            trainer = self.trainer_sync.trainer
            chores.append(report_shards(self.manifest.dataset, trainer, self.session))
        return chores

    async def _follow_log(self) -> bool:
        """Makes one step of the replica, and passes on what follows from it."""
        is_listed = bool(self.view.peer(self.hello.peer).name)
        is_ready = is_listed or (self.session.has_failed and not self.session.is_open)
        if self.sender is not None and not (is_ready and self.replica.log.fragment_states):
            return False  # a trainer must know its experts first, and they come next
        had_weights = self.replica.has_weights
        if self.sender is not None:
            self.sender.schedule.pace_trainer()  # it needs its place before its first step
        has_progressed = await self.replica.step()
        self.subscriptions.refresh()
        if self.sender is not None:
            self.sender.schedule.pace_trainer()

        swarm = self.view.swarm
        # Others wait for this peer's position if the run is ending, or if this is the host.
        is_awaited = swarm.is_stopping or swarm.host == self.hello.peer
        if self.replica.has_weights != had_weights or (has_progressed and is_awaited):
            self.heartbeats.send()
        if not has_progressed and swarm.is_over and self.replica.is_up_to_date:
            self.leave(swarm.reason)
        return has_progressed

    async def _leave_when_done(self, trainer: TrainerProxy, sender: DeltaSender) -> None:
        departure = Departure(
            session=self.session,
            replica=self.replica,
            trainer=trainer,
            sender=sender,
            heartbeats=self.heartbeats,
            events=self.ports.events,
            lease_s=self.manifest.rounds.lease_s,
        )
        self.leave(await departure.wait())

    # ------------------------------------------------------------ messages of the service

    def _make_hello(self) -> Hello:
        chain = self.replica.log.chain
        return replace(
            self.hello,
            position=chain.number,
            entry_hash=catching_up.hash_for_hello(chain, has_skipped=self.replica.log.has_skipped),
            has_weights=self.replica.has_weights,
            missing_weights=self.replica.missing_weights(),
            # A restored host may have lost the entry with this peer's fixed share.
            experts=self._share_notices.experts or self.hello.experts,
        )

    def _dispatch(self, message: Any) -> None:
        match message:
            case log.Head():
                self.gossip.note_jump()
                self.replica.receive_head(message)
            case SignedHead():
                self._verifier.check_head(message)
                self.replica.receive_signed_head(message)
                self._enforce_revocations()
            case log.SignedEntries():
                self._on_entries(message)
            case SwarmView():
                self._on_swarm_view(message)
            case Plan():
                self._on_plan(message)
            case UpdateRejected():
                self._on_update_rejected(message)
            case ShardGrant() if self.trainer_sync is not None:
                self.trainer_sync.trainer.send_grant(message)
            case Rejected():
                self.ports.events.emit("rejected", reason=message.reason, detail=message.detail)

    def _enforce_revocations(self) -> None:
        is_host = self.ports.log_copy is None  # its set is the service's own
        if not is_host:
            self._revoked.update(self.replica.log.revoked)

    def _on_entries(self, message: log.SignedEntries) -> None:
        for followed in self.replica.receive_entries(message.entries):
            self._reports.follow(followed)
            self.reducer.follow(followed, loop_time())
            if isinstance(followed.entry, log.Rollback):
                self.ports.events.emit("rolled-back", reason=followed.entry.reason)

    def _on_swarm_view(self, message: SwarmView) -> None:
        is_new_stream = not message.is_incremental
        if is_new_stream:
            self.replica.log.revoked = frozenset(message.revoked)
            self.reducer.forget_merged()
            self.heartbeats.send()
            self._announce_other_name(message)
        has_stopped_training = self.sender is not None and self.view.swarm.is_stopping
        if has_stopped_training and message.resumed != self.view.swarm.resumed:
            self.leave("the run has ended and was resumed; join again to train on")
        self._revoked.update(message.revoked)
        for peer in (*message.revoked, *message.gone):
            self.reducer.forget_peer(PeerId(peer))
        for notice in self._share_notices.update(message.shares):
            self.ports.events.emit("share", reason=notice)

    def _announce_other_name(self, message: SwarmView) -> None:
        for peer in message.peers:
            if peer.peer == self.hello.peer and peer.name != self.hello.name:
                reason = (
                    f"the run knows this peer as {peer.name}: "
                    "a name is given once, and to one peer only"
                )
                self.ports.events.emit("renamed", reason=reason)

    def _on_plan(self, plan: Plan) -> None:
        reducers = {assignment.reducer for assignment in plan.assignments}
        witnesses = {assignment.witness for assignment in plan.assignments}
        if self.hello.peer in reducers | witnesses:
            self._is_in_plan.set()
        else:
            self._is_in_plan.clear()
        self._reports.resend()

    def _on_update_rejected(self, message: UpdateRejected) -> None:
        fragment = message.fragment
        self.reducer.inbox(fragment).drop_stale(message.stale)
        self._reports.forget(fragment)
        self.replica.request_verification(fragment)
        self.ports.events.emit("update-rejected", fragment=fragment, reason=message.reason)
