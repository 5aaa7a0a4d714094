"""Model lookup, adapter routing, text generation, evaluation and export to inference servers."""
