"""Uses a model: finds it, routes a question, generates, evaluates, and writes files for servers."""
