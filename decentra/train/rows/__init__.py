"""The way from a peer's rows to the sequences of tokens that a model trains on, and to prompts."""
