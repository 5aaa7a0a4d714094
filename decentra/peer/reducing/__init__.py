"""Merges deltas into updates, which the host validates. Start reading at `reducer`."""
