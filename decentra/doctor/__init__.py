"""Read-only diagnostics for a machine and its connection to a run, with suggested fixes."""
