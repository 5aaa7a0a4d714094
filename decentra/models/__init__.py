"""Models of transformers whose experts are trained or frozen one by one, and their adapters."""
