"""Converts a peer's data rows into token sequences for training, and builds matching prompts."""
