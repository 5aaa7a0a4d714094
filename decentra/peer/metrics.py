"""Collects the run metrics that a training script reads from `Swarm.metrics`.

This module runs in the sidecar.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from statistics import median

from decentra.peer.agent import Agent
from decentra.protocol import timing
from decentra.protocol.messages import Role


async def report_metrics(agent: Agent, send: Callable[[dict[str, float]], None]) -> None:
    """Sends the metrics after each round and once per second, while connected to the host."""
    replica = agent.replica
    while True:
        num_rounds = replica.weights.num_rounds()
        with suppress(TimeoutError):
            async with asyncio.timeout(timing.RETRY_S):
                while replica.weights.num_rounds() == num_rounds:
                    await replica.progressed.next().wait()
        if agent.session.is_open:
            send(collect_metrics(agent))


def collect_metrics(agent: Agent) -> dict[str, float]:
    """Returns the run's metrics from this peer's point of view.

    `rounds` is the round of this peer's weights. The trainer uses it to detect new weights to
    evaluate. `loss` is absent until a trainer has reported a loss.
    """
    view = agent.view
    trainers = [peer for peer in view.peers.values() if peer.is_live and peer.role is Role.TRAINER]
    metrics: dict[str, float] = {
        # Trainers that are still fetching the weights do not count.
        "peers": sum(peer.position > 0 or peer.peer == view.local_peer for peer in trainers),
        "rounds": agent.replica.weights.num_rounds(),
        "run_tokens": view.state.num_tokens,
        "sent_bytes": agent.links.traffic.sent_bytes,
        "received_bytes": agent.links.traffic.received_bytes,
    }
    members = [peer for peer in trainers if not view.state.is_guest(peer.peer)]
    losses = [peer.counters.loss for peer in members if peer.counters.loss is not None]
    if losses:
        metrics["loss"] = median(losses)
    return metrics
