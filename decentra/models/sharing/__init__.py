"""Moves weights between a trainer's model and its sidecar. Begin with `shared`."""
