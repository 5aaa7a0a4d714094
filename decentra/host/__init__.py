"""The host process of a run: averaging service, bootstrap node, storage peer and status page."""
