"""Loads and writes Hugging Face models, adapters and tokenizers. Their files come through `hub`."""
