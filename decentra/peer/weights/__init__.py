"""Makes a peer's weights follow the log. Begin with `replica`."""
