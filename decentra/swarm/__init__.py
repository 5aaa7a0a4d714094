"""The public API, which lives in the trainer's process. It has no thread and no network code."""
