"""Limits the rate at which a peer uploads."""

from __future__ import annotations

import asyncio

BURST_S = 0.25  # an idle uplink may send at once what it carries in this time


class Pacer:
    """A rate limit that all streams of a peer share, first come, first served."""

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self._free_at_s = 0.0

    async def take(self, num_bytes: int) -> None:
        """Waits until `num_bytes` may be sent."""
        now_s = asyncio.get_running_loop().time()
        starts_at_s = max(self._free_at_s, now_s - BURST_S)
        self._free_at_s = starts_at_s + num_bytes / self.bytes_per_s
        await asyncio.sleep(max(0.0, self._free_at_s - now_s))
