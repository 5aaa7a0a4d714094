"""Hugging Face folders, pretrained models and adapters, as transformers and PEFT know them."""
