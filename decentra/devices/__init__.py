"""Hardware detection, resource estimates for a run, and device placement planning."""
