"""What a process keeps on disk: the log, weights, updates and output folders."""
