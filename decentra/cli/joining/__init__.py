"""The commands that look at a run and take part in it."""
