"""Merges deltas into updates, which the host checks. Begin with `reducer`."""
