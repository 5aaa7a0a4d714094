"""The state and history of a run, for the terminal, the page and Prometheus. It only reads."""
