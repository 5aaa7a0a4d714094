"""Peer-to-peer networking: requests between peers, on top of hivemind's libp2p daemon and DHT.

    exchange               both sides of the requests between peers
    download               blobs, from the first source that gives them
    messages, framing      their wire format
    network                a pool of libp2p streams
    service_pipe           the averaging service of a host without an open port
    records                the addresses of the peers in the DHT
    p2p/                   the daemon and the DHT node below all these

No other package imports hivemind. `p2p.hivemind_internals` lists every use of its private parts,
including the one below.
"""

import importlib.util
import sys
from typing import Any


def _register_hivemind_lazily() -> None:
    """Its `__init__` runs only when a user's own code asks for a name such as `hivemind.DHT`."""
    spec = None if "hivemind" in sys.modules else importlib.util.find_spec("hivemind")
    if spec is None or spec.loader is None:
        return
    loader = spec.loader
    package = importlib.util.module_from_spec(spec)

    def complete(name: str) -> Any:
        # Tools probe all modules for other names with an underscore.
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
