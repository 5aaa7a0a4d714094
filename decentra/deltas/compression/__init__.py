"""Codecs, and the packets in which deltas and updates travel. No I/O, no clock."""
