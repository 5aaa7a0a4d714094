"""Compression codecs and the packet format for deltas and updates. This package does no I/O."""
