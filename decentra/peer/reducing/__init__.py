"""Aggregates the peers' deltas into updates, which the host validates. Start at `reducer`."""
