"""Compression codecs and the packet format for deltas and updates.

A packet is the serialised, compressed delta or update of one fragment (a group of parameters that
is synchronised as a unit). This package performs no I/O.
"""
