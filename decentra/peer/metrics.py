"""The figures that a trainer gets from `Swarm.metrics()`."""

from __future__ import annotations

from statistics import median

from decentra.peer.agent import Agent
from decentra.protocol import log
from decentra.protocol.messages import Role


def figures_of(agent: Agent) -> dict[str, float]:
    """How a peer sees the run. Without ``loss`` while no peer has one."""
    live, own = (
        [m for m in agent.connection.peers.values() if m.is_live and m.role is Role.TRAINER],
        agent.counters(),
    )
    losses = [m.counters.loss for m in live if m.counters.loss is not None]
    # the others have yet to fetch the weights
    num_ready = sum(m.position > 0 or m.peer == agent.hello.peer for m in live)
    fragment_states = list(agent.replica.fragment_states.values())
    return {
        "peers": num_ready,
        "rounds": log.num_rounds(fragment_states),
        "run_tokens": log.num_tokens(fragment_states),
        "sent_bytes": own.sent_bytes,
        "received_bytes": own.received_bytes,
        **({"loss": median(losses)} if losses else {}),
    }
