"""Hugging Face models, adapters and tokenizers: downloads them, checks their files, loads them."""
