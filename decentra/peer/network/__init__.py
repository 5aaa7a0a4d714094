"""A peer's connections to the host and to other peers. Begin with `session` and `links`."""
