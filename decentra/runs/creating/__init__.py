"""Creates runs: `recipe` or `custom` chooses rules and weights, and `initial_checkpoint` writes."""
