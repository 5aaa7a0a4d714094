"""Every use of hivemind's private parts, with its reason. Check them when hivemind is upgraded.

The functions of this module cover the p2pd process and the DHT node. The other uses are:

- `gossip/__init__.py` registers the `hivemind` package, and puts off its `__init__`. That
  would load an averager, an optimizer and scipy, which are unused and slow every process's start.
- `guard.install_guard` wraps `MSGPackSerializer._decode_ext_types` and
  `DHTLocalStorage.store_subkey`, which have no limits on hostile input. It also replaces the
  multiaddress codec for DNS names, which rejects names with underscores.
- `dht.DHTProtocol` edits the routing table and the storage's `expiration_heap`, which otherwise
  grow without a bound. It overrides `_validate_dictionary`, where one bad record hides all others.
- `dht.DHTNode` relies on `store_many` searching with `find_nearest_nodes`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import hivemind.dht.node as hivemind_node
import hivemind.p2p.p2p_daemon as hivemind_daemon
from hivemind.p2p import P2P

TERMINATE_S = 3.0


async def start_p2pd(
    socket_folder: Path, flags: Mapping[str, object], launcher: Sequence[str], **options: Any
) -> P2P:
    """Starts p2pd like `P2P.create(**options)`, with its Unix sockets in `socket_folder`.

    hivemind has no option for that folder, for further `flags` of p2pd, or for a `launcher`
    that executes it. It also leaves the process of a failed start to the garbage collector, so this
    function keeps the half-built object and ends its process.
    """
    _start_p2pd_in_own_session()
    instances: list[P2P] = []

    class TrackedP2P(P2P):  # type: ignore[misc]
        _UNIX_SOCKET_PREFIX = f"/unix{socket_folder}/"

        def __init__(self) -> None:
            super().__init__()
            instances.append(self)

        @staticmethod
        def _make_process_args(*args: Any, **own_flags: Any) -> list[str]:
            command: list[str] = P2P._make_process_args(*args, **own_flags, **flags)
            return [*launcher, *command]

    try:
        return await TrackedP2P.create(**options)
    except BaseException:
        for p2p in instances:
            await stop_p2pd(p2p)
        raise


def _start_p2pd_in_own_session() -> None:
    """Keeps Ctrl-C in a terminal from ending p2pd before this peer has left the run cleanly.

    hivemind takes no options for the subprocess, so its module gets a copy of `asyncio` that adds
    one. p2pd still ends with its parent.
    """
    subprocess = SimpleNamespace(**vars(asyncio.subprocess))
    subprocess.create_subprocess_exec = partial(
        asyncio.create_subprocess_exec, start_new_session=True
    )
    patched_asyncio = SimpleNamespace(**vars(asyncio))
    patched_asyncio.subprocess = subprocess
    hivemind_daemon.asyncio = patched_asyncio


def process_of(p2p: P2P) -> asyncio.subprocess.Process:
    """Returns the p2pd process, which hivemind offers no way to watch."""
    process: asyncio.subprocess.Process = p2p._child
    return process


async def stop_p2pd(p2p: P2P) -> None:
    """Ends p2pd, by force if necessary. Unlike `P2P.shutdown`, it also works if p2pd is frozen."""
    process = p2p._child
    listen_task = p2p._listen_task
    p2p._terminate()
    if process is None:
        return
    try:
        async with asyncio.timeout(TERMINATE_S):
            await process.wait()
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    finally:
        # If the garbage collector closed the output pipe, it would complain about a closed loop.
        process._transport.close()
        if listen_task is not None:
            await asyncio.wait({listen_task}, timeout=TERMINATE_S)


def forget_cancelled_calls(p2p: P2P) -> None:
    """Frees the DHT calls that their callers cancelled, which hivemind would keep for ever."""
    tasks = p2p._client.control._handler_tasks
    finished_ids = [call_id for call_id, task in tasks.items() if task.done()]
    for call_id in finished_ids:
        del tasks[call_id]


async def create_dht_node(node_class: Any, protocol_class: type, **options: Any) -> Any:
    """Returns `node_class.create(**options)` with another protocol, which is no option there."""
    hivemind_node.DHTProtocol = protocol_class
    return await node_class.create(**options)


def abandon_dht_node(dht: Any) -> None:
    """Stops a DHT node without talking to p2pd.

    `DHTNode.shutdown` needs a live p2pd, and only removes handlers that end with p2pd anyway.
    """
    dht.is_alive = False
    if dht.cache_refresh_task is not None:
        dht.cache_refresh_task.cancel()
