"""Creates new runs.

`recipe` (for the built-in training script) and `custom` (for custom training loops) choose the
default settings and the initial weights. `initial_checkpoint` writes the run folder.
"""
