"""The organiser's commands, which create, host and manage a run."""
