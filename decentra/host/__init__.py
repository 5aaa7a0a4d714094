"""The host of a run: averaging service, bootstrap node, storage peer and page in one process."""
