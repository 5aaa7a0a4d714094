"""Splits a model into fragments, compresses deltas and computes the DiLoCo outer step.

A fragment is a group of parameters that is synchronised as one flat vector. The outer step
aggregates the peers' deltas into an update. This package performs no I/O and does not depend on the
clock.
"""
