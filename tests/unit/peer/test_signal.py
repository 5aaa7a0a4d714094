"""Tasks of a peer wake up for a change, or at a time."""

from __future__ import annotations

import asyncio

import uvloop

from decentra.peer.session import Signal


def test_the_earliest_time_counts_whatever_the_order() -> None:
    async def story() -> None:
        signal, clock = Signal(), asyncio.get_running_loop()
        for first_s, then_s in ((0.0, 60.0), (60.0, 0.0), (-1.0, 0.01), (0.01, -1.0)):
            changed = signal.next()
            signal.set_at(clock.time() + first_s)
            signal.set_at(clock.time() + then_s)
            async with asyncio.timeout(10):
                await changed.wait()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(story())
