"""The figures that a trainer gets from `Swarm.metrics`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from statistics import median

from decentra.peer.agent import Agent
from decentra.protocol import timing
from decentra.protocol.messages import Role


async def report_metrics(agent: Agent, send: Callable[[dict[str, float]], None]) -> None:
    """Sends the metrics after each round, and every second in between, while the host answers."""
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
    """Returns the run as this peer sees it.

    `rounds` is the round of its weights, which tells the trainer when there are new ones to
    evaluate. `loss` is missing until a trainer has reported one.
    """
    view = agent.view
    trainers = [peer for peer in view.peers.values() if peer.is_live and peer.role is Role.TRAINER]
    metrics: dict[str, float] = {
        # Trainers that are still fetching the weights do not count.
        "peers": sum(peer.position > 0 or peer.peer == view.me for peer in trainers),
        "rounds": agent.replica.weights.num_rounds(),
        "run_tokens": view.state.num_tokens,
        "sent_bytes": agent.links.traffic.sent_bytes,
        "received_bytes": agent.links.traffic.received_bytes,
    }
    losses = [peer.counters.loss for peer in trainers if peer.counters.loss is not None]
    if losses:
        metrics["loss"] = median(losses)
    return metrics
