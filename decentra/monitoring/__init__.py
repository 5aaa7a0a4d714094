"""Read-only views of a run's state and history, for the terminal, the web page and Prometheus."""
