"""The commands that create, serve and steer a run."""
