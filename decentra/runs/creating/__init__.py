"""Creates runs: `recipe` or `custom` sets defaults and weights, and `initial_checkpoint` writes."""
