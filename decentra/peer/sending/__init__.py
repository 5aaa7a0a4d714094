"""Turns a peer's training into deltas, and delivers them. Begin with `delta_sender`."""
