"""The figures that a trainer gets from `Swarm.metrics`."""

from __future__ import annotations

from statistics import median

from decentra.peer.agent import Agent
from decentra.protocol import log
from decentra.protocol.messages import Role


def collect_metrics(agent: Agent) -> dict[str, float]:
    """Returns the run as this peer sees it.

    `loss` is missing until a trainer has reported one.
    """
    view = agent.view
    trainers = [peer for peer in view.peers.values() if peer.is_live and peer.role is Role.TRAINER]
    fragment_states = view.state.fragment_states.values()
    metrics: dict[str, float] = {
        # Trainers that are still fetching the weights do not count.
        "peers": sum(peer.position > 0 or peer.peer == view.me for peer in trainers),
        "rounds": log.num_rounds(fragment_states),
        "run_tokens": log.num_tokens(fragment_states),
        "sent_bytes": agent.links.traffic.sent_bytes,
        "received_bytes": agent.links.traffic.received_bytes,
    }
    losses = [peer.counters.loss for peer in trainers if peer.counters.loss is not None]
    if losses:
        metrics["loss"] = median(losses)
    return metrics
