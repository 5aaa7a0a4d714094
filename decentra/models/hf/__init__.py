"""Loads and saves Hugging Face models, adapters and tokenizers, using `hub` for file access."""
