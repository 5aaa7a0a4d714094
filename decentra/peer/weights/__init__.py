"""Keeps a peer's weights in sync with the run's log. Start reading at `replica`."""
