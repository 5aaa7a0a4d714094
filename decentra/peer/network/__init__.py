"""A peer's connections to the host and to other peers. Start reading at `session` and `links`."""
