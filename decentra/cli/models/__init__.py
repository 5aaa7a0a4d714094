"""CLI commands for downloading, evaluating, prompting and combining models."""
