"""Transfers weights between a trainer's model and its sidecar, the peer's networking process.

See `shared` for an overview.
"""
