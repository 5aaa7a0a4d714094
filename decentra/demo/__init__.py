"""Runs a host and peers on one machine, for `decentra demo` and `decentra doctor --train`."""
