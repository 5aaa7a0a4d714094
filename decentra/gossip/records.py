"""Short texts in the DHT, by which peers find an averaging service that has moved. Each publisher
has one for a run, and only it can replace that.

They are hints and prove nothing: a service has to show the run's certificate, wherever its address
came from.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from decentra.errors import Unreachable
from decentra.gossip.guard import MAX_TTL_S
from decentra.gossip.node import GossipNode
from decentra.ids import RunId

DHT_TIMEOUT_S = 10.0
KEY = "svc/"  # and the run's id


async def publish(node: GossipNode, run: RunId, text: bytes, ttl_s: float) -> None:
    """Store a run's text for ``ttl_s`` seconds, at most ``MAX_TTL_S``, in place of the one before.
    Raises Unreachable.
    """
    async with _answered():
        owner = await asyncio.to_thread(lambda: node.validator.local_public_key)
        # a peer that only dials out cannot be asked, so a copy on itself alone would be lost to the
        # others
        await node.dht.store(
            KEY + run,
            text,
            time.time() + min(ttl_s, MAX_TTL_S),
            subkey=owner,
            exclude_self=node.is_client,
        )


async def lookup(node: GossipNode, run: RunId) -> list[bytes]:
    """A run's texts, of any publisher. Raises Unreachable when the DHT gives no answer."""
    async with _answered():
        found = await node.dht.get(KEY + run, latest=True)
    items = found.value.values() if found is not None and isinstance(found.value, dict) else ()
    return sorted(item.value for item in items if isinstance(item.value, bytes))


@asynccontextmanager
async def _answered() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(DHT_TIMEOUT_S):
            yield
    except Exception as error:  # hivemind's calls raise whatever the other side's handler raised
        raise Unreachable(f"the DHT gave no answer ({error!r:.200})") from None
