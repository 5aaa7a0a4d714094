"""Processes, threads, signals and the event loop."""
