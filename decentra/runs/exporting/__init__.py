"""Exports a run's model as a Hugging Face folder. The entry point is `export.pull`."""
