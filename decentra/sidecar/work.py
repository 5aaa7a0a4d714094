"""Persists a peer's step, token and byte counters in its state directory across restarts.

The counters are used for display only. A killed peer loses the last few seconds of counts, and a
corrupt file is ignored.
"""

import asyncio
from contextlib import AsyncExitStack, suppress

from decentra.errors import RejectedPayload
from decentra.peer.agent import Agent
from decentra.protocol import serialization
from decentra.protocol.evaluation import Work
from decentra.runs.peer_state import WORK_FILE
from decentra.runtime.event_loop import run_optional_task

SAVE_INTERVAL_S = 10.0


def persist_counters(stack: AsyncExitStack, agent: Agent) -> None:
    """Restores the agent's saved counters, and saves them periodically until `stack` closes."""
    with suppress(RejectedPayload, OSError):
        content = agent.deps.disk.read(WORK_FILE) or b""
        saved = serialization.unpack(content, serialization.classes_by_tag(Work))
        # If the training process has survived the restart, its totals include the saved steps.
        agent.heartbeats.earlier_work = saved - agent.heartbeats.process_work()
    stack.callback(lambda: _save(agent, agent.heartbeats.counters().work))
    run_optional_task(stack, _save_counters(agent), agent.deps.events)


async def _save_counters(agent: Agent) -> None:
    saved = agent.heartbeats.earlier_work
    while True:
        await asyncio.sleep(SAVE_INTERVAL_S)
        work = agent.heartbeats.counters().work
        if work != saved:
            await agent.deps.compute(_save, agent, work)
            saved = work


def _save(agent: Agent, work: Work) -> None:
    if agent.is_trial:
        return
    with suppress(OSError):  # a full disk is reported when it blocks a weight update
        agent.deps.disk.replace(WORK_FILE, serialization.pack(work))
