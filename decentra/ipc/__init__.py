"""Typed messages and shared memory between a trainer and its sidecar (networking) process."""
