"""Reads a run's status and weights from its host, its peers or a local directory.

`reader` defines the interface, and `sources` selects an implementation.
"""
