"""The sidecar of a peer: it follows the log, sends deltas, and reduces and checks updates."""
