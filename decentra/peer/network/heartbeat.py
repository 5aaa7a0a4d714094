"""Sends periodic heartbeats to the coordinator on the host.

A heartbeat shows that this peer is online. It carries the peer's training progress and statistics,
and lists the peers that it has recently failed to reach.
"""

import asyncio
from contextlib import suppress

from decentra.ipc.trainer_proxy import TrainerProxy, TrainerTotals
from decentra.peer.disk_monitor import DiskMonitor
from decentra.peer.network.links import Traffic
from decentra.peer.network.routes import RouteMonitor
from decentra.peer.network.session import ServiceSession
from decentra.peer.progress import ProgressReporter
from decentra.peer.reducing.delta_queues import DeltaQueues
from decentra.peer.sending.finite_guard import PAUSED_STATE
from decentra.peer.sending.sender import Sender
from decentra.peer.weights.replica import Replica
from decentra.protocol.bounds import clamp_count, clamp_rate, loss_or_none
from decentra.protocol.evaluation import Work
from decentra.protocol.messages import Counters, Heartbeat, Hello, PeerView


class HeartbeatSender:
    """Builds and sends this peer's heartbeats.

    `trainer` and `sender` are None if this peer does not train. `routes` is None in the simulator.

    Attributes:
        earlier_work: The step, token and byte counts from before this peer's last restart.
    """

    def __init__(
        self,
        *,
        session: ServiceSession,
        replica: Replica,
        traffic: Traffic,
        trainer: TrainerProxy | None,
        sender: Sender | None,
        delta_queues: DeltaQueues,
        disk_monitor: DiskMonitor,
        progress: ProgressReporter,
        routes: RouteMonitor | None = None,
    ) -> None:
        self.earlier_work = Work()
        self._session = session
        self._replica = replica
        self._traffic = traffic
        self._trainer = trainer
        self._sender = sender
        self._delta_queues = delta_queues
        self._disk_monitor = disk_monitor
        self._progress = progress
        self._routes = routes

    def send(self) -> None:
        """Sends a heartbeat now."""
        self._session.is_heartbeat_due.clear()
        view = self._session.view
        failed_peers = view.avoided_peers() | (
            {view.local_peer} if self._disk_monitor.is_full else set()
        )
        heartbeat = Heartbeat(
            position=self._replica.position,
            counters=self.counters(),
            is_done=self._sender is not None and self._sender.has_sent_all,
            failed_peers=tuple(sorted(filter(view.state.is_trusted, failed_peers))),
            stuck_weights=self._replica.stuck_weights() if view.is_host else (),
            progress_bytes=self._replica.fetcher.progress_bytes if view.is_host else 0,
            data_size=None if self._sender is None else self._sender.data_size,
            delivered=self._delta_queues.delivered(),
            trained=self._delta_queues.trained(),
            owes_evaluation=self._sender is not None and self._sender.owes_evaluation,
        )
        self._session.send(heartbeat)

    async def send_periodically(self, interval_s: float) -> None:
        """Sends heartbeats until the task is cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._session.is_heartbeat_due.wait()
            self.send()

    async def send_evaluations(self) -> None:
        """Sends a heartbeat immediately after each evaluation.

        A fast trainer may evaluate several times between two regular heartbeats.
        """
        assert self._trainer is not None
        while True:
            await self._trainer.has_changes.wait()
            self._trainer.has_changes.clear()
            self.send()

    def describe(self, hello: Hello) -> PeerView:
        """Returns this peer's state, which `status` displays while the host is offline."""
        peer_view = self._session.view.peer(hello.peer)
        return PeerView(
            peer=hello.peer,
            name=peer_view.name or hello.name,
            role=hello.role,
            is_live=True,
            addresses=hello.addresses,
            experts=peer_view.experts,
            counters=self.counters(),
            position=self._replica.position,
        )

    def process_work(self) -> Work:
        """Returns the step, token and byte counts of this process and its trainer."""
        totals = TrainerTotals() if self._trainer is None else self._trainer.totals
        traffic = self._traffic
        num_tokens = totals.num_tokens
        if self._sender is not None:
            num_tokens -= self._sender.trainer_sync.num_discarded_tokens
        return Work(totals.num_steps, num_tokens, traffic.sent_bytes, traffic.received_bytes)

    def counters(self) -> Counters:
        """Returns this peer's cumulative counters, clamped to the protocol's bounds."""
        totals = TrainerTotals() if self._trainer is None else self._trainer.totals
        expert_tokens = sorted(totals.expert_tokens.items())
        held_out_loss, initial_held_out_loss = totals.held_out_losses
        view = self._session.view
        work = self.earlier_work + self.process_work()
        counters = Counters(
            num_steps=work.num_steps,
            num_tokens=work.num_tokens,
            sent_bytes=work.sent_bytes,
            received_bytes=work.received_bytes,
            loss=loss_or_none(totals.loss),
            tokens_per_s=0.0 if self._sender is None else clamp_rate(self._sender.tokens_per_s),
            state=self._describe_state(),
            expert_tokens=tuple((expert, clamp_count(tokens)) for expert, tokens in expert_tokens),
            max_upload_bytes_per_s=self._traffic.max_bytes_per_s,
            held_out_loss=loss_or_none(held_out_loss),
            initial_held_out_loss=loss_or_none(initial_held_out_loss),
            held_out_round=clamp_count(totals.held_out_round),
            held_out_weights=totals.held_out_weights,
            stats=totals.stats,
            route=None if self._routes is None else self._routes.route(view),
            num_reduced_fragments=len(view.fragments_to_reduce()),
            round_steps=0 if self._sender is None else clamp_count(self._sender.round_steps),
            branch=view.state.branch,
            is_non_finite=self._is_non_finite,
            is_disk_full=self._disk_monitor.is_full,
            rescued_round=self._replica.rescue.newest_round,
        )
        is_rewinding = self._sender is not None and self._sender.trainer_sync.is_rewinding
        return counters.without_losses() if is_rewinding else counters

    @property
    def _is_non_finite(self) -> bool:
        return self._sender is not None and self._sender.guard.is_paused

    def _describe_state(self) -> str:
        if self._disk_monitor.is_full:
            return "disk full; work is on hold"
        if self._is_non_finite:
            return PAUSED_STATE
        if self._progress.description:
            return self._progress.description
        if not self._replica.position:
            return "fetching weights"
        state = "storing" if self._sender is None else self._sender.activity
        if not self._session.is_open:
            state += "; the host is offline, rounds are on hold"
        return state
