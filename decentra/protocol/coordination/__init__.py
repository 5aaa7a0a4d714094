"""The decisions of the averaging service. Begin with `coordinator`."""
