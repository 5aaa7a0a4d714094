"""Cuts a model's parameters into fragments, each of which travels as one flat vector."""
