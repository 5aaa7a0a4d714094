"""Single-machine model operations: merging, adapter libraries, upcycling and layer slicing."""
