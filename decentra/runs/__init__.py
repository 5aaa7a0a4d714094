"""Creates, reads and exports runs; see the subpackages `creating`, `reading` and `exporting`.

Peers also use the top-level modules to join a run, manage their state directory and load the model.
"""
