"""Fragments, codecs and the outer step. No network, no clock."""
