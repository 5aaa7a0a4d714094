"""Chooses the adapter of a library that answers a chat. Begin with `router`."""
