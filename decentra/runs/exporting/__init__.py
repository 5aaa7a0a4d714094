"""Writes a run's model as a Hugging Face folder. Begin with `export`."""
