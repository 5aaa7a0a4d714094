"""Makes models from others, on one machine: merges, libraries of adapters, upcycling, slices."""
