"""The channel between a trainer and its sidecar: typed messages and shared memory."""
