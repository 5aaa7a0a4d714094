"""hivemind's libp2p daemon and DHT, with relays and limits. Begin with `node`."""
