"""Peer-to-peer networking: requests between peers, on top of hivemind's libp2p daemon and DHT.

    exchange               both sides of the requests between peers
    download               blobs, from the first source that gives them
    messages, framing      their wire format
    network, node, daemon  libp2p streams, and the p2pd process that carries them
    relay, reservations    the bootstrap node as a relay, and a peer's reservations there
    dialer                 direct connections where possible, and else relayed ones
    service_pipe           the averaging service of a host without an open port
    records, dht, guard    the addresses of the peers in the DHT, and its limits

No other package imports hivemind. `hivemind_internals` lists every use of its private parts,
including the one below.
"""

import importlib.util
import sys


def _register_hivemind_without_running_it() -> None:
    if "hivemind" in sys.modules:
        return
    spec = importlib.util.find_spec("hivemind")
    if spec is not None:
        sys.modules["hivemind"] = importlib.util.module_from_spec(spec)


_register_hivemind_without_running_it()
