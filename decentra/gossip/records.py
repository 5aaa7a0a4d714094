"""DHT records through which peers find an averaging service that has moved.

Each publisher has one record per run, and no other node can replace it. A record is only a hint:
the service still has to show the run's certificate.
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
KEY_PREFIX = "svc/"  # the run id follows


async def publish(node: GossipNode, run: RunId, value: bytes, ttl_s: float) -> None:
    """Stores this node's record for a run, in place of its previous one.

    Args:
        node: The publisher.
        run: The run that the record is about.
        value: The content of the record.
        ttl_s: How long the record lasts. It is capped at `MAX_TTL_S`.

    Raises:
        Unreachable: The DHT did not answer.
    """
    async with _dht_call():
        # The first access generates an RSA key, which would block the event loop.
        publisher_key = await asyncio.to_thread(lambda: node.validator.local_public_key)
        expires_at_s = time.time() + min(ttl_s, MAX_TTL_S)
        await node.dht.store(
            KEY_PREFIX + run,
            value,
            expires_at_s,
            subkey=publisher_key,
            # Others cannot query a node that only dials out, so a copy there would be useless.
            exclude_self=node.is_client,
        )


async def lookup(node: GossipNode, run: RunId) -> list[bytes]:
    """Returns the records of all publishers for a run, sorted.

    Raises:
        Unreachable: The DHT did not answer.
    """
    async with _dht_call():
        stored = await node.dht.get(KEY_PREFIX + run, latest=True)
    if stored is None or not isinstance(stored.value, dict):
        return []
    values = [record.value for record in stored.value.values()]
    return sorted(value for value in values if isinstance(value, bytes))


@asynccontextmanager
async def _dht_call() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(DHT_TIMEOUT_S):
            yield
    except Exception as error:  # hivemind raises whatever the remote handler raised
        raise Unreachable(f"the DHT gave no answer ({error!r:.200})") from None
