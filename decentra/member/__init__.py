"""The process of a member beside its training loop: it stores weights, exchanges deltas and
updates, and applies the log.
"""
