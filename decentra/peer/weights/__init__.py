"""Applies the run's updates to a peer's copy of the weights. Start reading at `replica`."""
