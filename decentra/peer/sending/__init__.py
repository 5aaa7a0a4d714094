"""Encodes a peer's weight changes as deltas and sends them. Start reading at `delta_sender`."""
