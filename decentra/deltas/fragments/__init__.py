"""Partitions a model's parameters into fragments, each of which is sent as one flat vector."""
