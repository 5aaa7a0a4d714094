"""Checks a machine and its connection to a run, and suggests fixes. It changes nothing."""
