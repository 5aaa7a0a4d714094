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
