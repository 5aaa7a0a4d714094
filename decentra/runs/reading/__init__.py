"""Reads a run from its host, its peers or a folder. Begin with `reader` and `sources`."""
