"""The figures that a trainer gets from `Swarm.metrics`."""

from __future__ import annotations

from statistics import median

from decentra.peer.agent import Agent
from decentra.protocol import log
from decentra.protocol.messages import Role


def collect_metrics(agent: Agent) -> dict[str, float]:
    """Returns the run as this peer sees it.

    `loss` is missing until a trainer has reported one. `progress` is the part of `stop.rounds` or
    `stop.tokens` that is done, and is missing while that is 0. So are `resumed_at_round`, the round
    of the newest `decentra resume`, and `rollbacks`.
    """
    view = agent.view
    trainers = [peer for peer in view.peers.values() if peer.is_live and peer.role is Role.TRAINER]
    fragment_states = agent.replica.log.fragment_states.values()
    metrics: dict[str, float] = {
        # Trainers that are still fetching the weights do not count.
        "peers": sum(peer.position > 0 or peer.peer == view.me for peer in trainers),
        "rounds": log.num_rounds(fragment_states),
        "run_tokens": log.num_tokens(fragment_states),
        "sent_bytes": agent.exchange.sent_bytes,
        "received_bytes": agent.exchange.received_bytes,
    }
    resumed = view.swarm.resumed
    progress = agent.manifest.stop.progress(
        metrics["rounds"] - resumed.num_rounds,
        metrics["run_tokens"] - resumed.num_tokens,
    )
    if progress > 0:
        metrics["progress"] = progress
    if resumed.num_rounds > 0:
        metrics["resumed_at_round"] = resumed.num_rounds
    num_rollbacks = max((state.num_resets for state in fragment_states), default=0)
    if num_rollbacks > 0:
        metrics["rollbacks"] = num_rollbacks
    losses = [peer.counters.loss for peer in trainers if peer.counters.loss is not None]
    if losses:
        metrics["loss"] = median(losses)
    return metrics
