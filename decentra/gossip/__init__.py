"""Peer-to-peer networking: requests between peers, on top of hivemind's libp2p daemon and DHT.

    exchange               client and server for requests between peers
    download               downloads of content-addressed files, with failover between sources
    messages, framing      wire format of requests and responses
    network                connection pool of libp2p streams
    service_pipe           tunnel to the gRPC coordinator of a host without an open port
    records                peer discovery through DHT records
    p2p/                   the underlying libp2p daemon and DHT node

No other package imports hivemind. `p2p.hivemind_internals` lists every use of hivemind's private
API, including the lazy import in this module.

## NAT traversal

The host requests a port from its router through UPnP (`host/forwarding.py`). One port is enough,
because deltas and blobs can use the service's gRPC port. Without an open port, `decentra bootstrap`
acts as a relay. Its libp2p daemon (p2pd) forwards the traffic, and machines behind NAT keep a
reservation there (`gossip/p2p/reservations.py`). The service's TLS connection is tunnelled through
a libp2p stream (`gossip/service_pipe.py`), so it remains end-to-end encrypted.

Peers first try a direct connection. If that fails, they connect through the relay and ask the other
side to dial back (`gossip/p2p/dialer.py`). An HTTP proxy is another kind of tunnel
(`averaging/proxy_pipes.py`), which is tried shortly after the direct connection.
"""

import importlib.util
import sys
from typing import Any


def _register_hivemind_lazily() -> None:
    """Registers `hivemind`, deferring its `__init__` until a name like `hivemind.DHT` is used."""
    spec = None if "hivemind" in sys.modules else importlib.util.find_spec("hivemind")
    if spec is None or spec.loader is None:
        return
    loader = spec.loader
    package = importlib.util.module_from_spec(spec)

    def complete(name: str) -> Any:
        # Introspection tools probe every module for underscore names, which must not load it.
        if name.startswith("_") and name not in ("__version__", "__all__"):
            raise AttributeError(name)
        if importlib.util.find_spec(f"hivemind.{name}") is not None:
            return importlib.import_module(f"hivemind.{name}")
        del vars(package)["__getattr__"]
        loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = complete
    sys.modules["hivemind"] = package


_register_hivemind_lazily()
