"""Implements `decentra eval`, which compares a model with its base model. See `compare`."""
