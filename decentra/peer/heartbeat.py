"""Tells the averaging service that this peer is alive, how far it is, and whether it is slow."""

from __future__ import annotations

import asyncio

from decentra.gossip.exchange import Exchange
from decentra.ipc.trainer_proxy import TrainerProxy, TrainerTotals
from decentra.peer.delta_sender import DeltaSender
from decentra.peer.disk_watch import DiskWatch
from decentra.peer.replica import Replica
from decentra.peer.routes import RouteWatch
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import loop_time
from decentra.protocol.bounds import clamp_count, clamp_rate, loss_or_none
from decentra.protocol.messages import Counters, Heartbeat

PROBE_EVERY_S = 0.5
NUM_PROBES = 8  # over which the delays are averaged, roughly
# A machine becomes slow when this process waits to run for this share of the time ...
SLOW_SHARE = 0.2
RECOVERED_SHARE = SLOW_SHARE / 4  # ... and is slow until the share falls to this


class HeartbeatSender:
    """Builds and sends this peer's heartbeats.

    `trainer` and `sender` are None at storage peers, and `routes` on a simulated network.
    """

    def __init__(
        self,
        *,
        session: ServiceSession,
        replica: Replica,
        exchange: Exchange,
        trainer: TrainerProxy | None,
        sender: DeltaSender | None,
        disk_watch: DiskWatch,
        routes: RouteWatch | None = None,
    ) -> None:
        self._session = session
        self._replica = replica
        self._exchange = exchange
        self._trainer = trainer
        self._sender = sender
        self._disk_watch = disk_watch
        self._routes = routes
        self._is_slow = False

    def send(self) -> None:
        """Sends a heartbeat now."""
        heartbeat = Heartbeat(
            position=self._replica.position,
            counters=self.counters(),
            is_done=self._sender is not None and self._sender.has_sent_all,
            missing_weights=self._replica.missing_weights(),
            is_slow=self._is_slow or self._needs_tunnel,
            is_leaving=self._is_leaving,
        )
        self._session.send(heartbeat)

    async def send_regularly(self, interval_s: float) -> None:
        """Sends heartbeats until the task is cancelled."""
        while True:
            await asyncio.sleep(interval_s)
            self.send()

    async def send_evaluations(self) -> None:
        """Sends each evaluation at once. A fast trainer makes several between two heartbeats."""
        assert self._trainer is not None
        while True:
            await self._trainer.has_evaluated.wait()
            self._trainer.has_evaluated.clear()
            self.send()

    async def watch_machine(self) -> None:
        """Measures how late this process wakes up, and reports when it turns slow or recovers."""
        waiting_share = 0.0
        while True:
            began = loop_time()
            await asyncio.sleep(PROBE_EVERY_S)
            late_s = loop_time() - began - PROBE_EVERY_S
            waiting_share += (late_s / (late_s + PROBE_EVERY_S) - waiting_share) / NUM_PROBES
            threshold = RECOVERED_SHARE if self._is_slow else SLOW_SHARE
            is_slow = waiting_share > threshold
            if is_slow != self._is_slow:
                self._is_slow = is_slow
                self.send()

    def counters(self) -> Counters:
        """Returns this peer's work so far, within the bounds of the protocol."""
        totals = TrainerTotals() if self._trainer is None else self._trainer.totals
        expert_tokens = sorted(totals.expert_tokens.items())
        held_out_loss, initial_held_out_loss = totals.held_out_losses
        pacer = self._exchange.up
        view = self._session.view
        return Counters(
            num_steps=clamp_count(totals.num_steps),
            num_tokens=clamp_count(totals.num_tokens),
            sent_bytes=self._exchange.sent_bytes,
            received_bytes=self._exchange.received_bytes,
            loss=loss_or_none(totals.loss),
            tokens_per_s=clamp_rate(totals.tokens_per_s),
            state=self._describe_state(),
            expert_tokens=tuple((expert, clamp_count(tokens)) for expert, tokens in expert_tokens),
            max_upload_bytes_per_s=0.0 if pacer is None else pacer.bytes_per_s,
            held_out_loss=loss_or_none(held_out_loss),
            initial_held_out_loss=loss_or_none(initial_held_out_loss),
            held_out_round=clamp_count(totals.held_out_round),
            stats=totals.stats,
            route=None if self._routes is None else self._routes.route(view),
            num_reduced_fragments=len(view.fragments_to_reduce()),
        )

    @property
    def _needs_tunnel(self) -> bool:
        return self._routes is not None and self._routes.needs_tunnel(self._session.view)

    @property
    def _is_leaving(self) -> bool:
        trainer = self._trainer
        return trainer is not None and trainer.is_finished and not trainer.waits_for_others

    def _describe_state(self) -> str:
        if self._disk_watch.is_full:
            return "disk full; its work waits"
        if not self._replica.position:
            return "fetching weights"
        if self._sender is None:
            state = "stores the model"
        elif self._sender.has_sent_all:
            state = "done"
        elif self._sender.schedule.is_ahead:
            state = "ahead, waits"
        else:
            state = "training"
        if not self._session.is_open:
            state += "; the host is away, rounds wait"
        return state
