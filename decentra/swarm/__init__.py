"""The public training API. It runs in the trainer process and has no threads or network code."""
