"""Files on disk: the log, weights, updates and output folders."""
