"""The DiLoCo outer step, which aggregates the deltas of a round into one update."""
