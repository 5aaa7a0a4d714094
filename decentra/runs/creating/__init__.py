"""Creates new runs.

`recipe` and `custom` choose the default settings and the initial weights. `initial_checkpoint`
writes the run folder.
"""
