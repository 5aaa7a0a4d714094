"""All uploads together keep to the pacer's rate, apart from one burst. Time is virtual."""

from __future__ import annotations

import asyncio

from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.gossip.pacer import BURST_S, Pacer
from tests.sim.clock import run

BYTES_PER_S = 10_000.0
TOLERANCE = 1e-6

chunk_sizes = st.lists(st.integers(1, 5000), min_size=1, max_size=8)


@settings(deadline=None, max_examples=50)
@given(st.lists(chunk_sizes, min_size=1, max_size=4))
def test_all_uploads_together_keep_to_the_rate(uploads: list[list[int]]) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        pacer = Pacer(BYTES_PER_S)
        started_at_s = loop.time()
        sent_bytes = 0

        async def upload(sizes: list[int]) -> None:
            nonlocal sent_bytes
            for num_bytes in sizes:
                await pacer.take(num_bytes)
                sent_bytes += num_bytes
                allowed_bytes = BYTES_PER_S * (loop.time() - started_at_s + BURST_S)
                assert sent_bytes <= allowed_bytes + TOLERANCE * sent_bytes

        await asyncio.gather(*(upload(sizes) for sizes in uploads))
        elapsed_s = loop.time() - started_at_s
        assert elapsed_s <= sent_bytes / BYTES_PER_S + TOLERANCE, "slower than the rate"

    run(scenario())


def test_an_idle_uplink_saves_up_exactly_one_burst() -> None:
    async def time_upload_after_pause() -> float:
        loop = asyncio.get_running_loop()
        pacer = Pacer(BYTES_PER_S)
        await asyncio.sleep(100)
        started_at_s = loop.time()
        for _ in range(10):
            await pacer.take(1000)
        return loop.time() - started_at_s

    expected_s = 10_000 / BYTES_PER_S - BURST_S
    assert abs(run(time_upload_after_pause()) - expected_s) < TOLERANCE
