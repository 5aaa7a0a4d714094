"""Wraps hivemind's libp2p daemon and DHT, adding relays and limits. `node` is the entry point."""
