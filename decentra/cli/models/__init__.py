"""The commands that get, evaluate, ask and combine models."""
