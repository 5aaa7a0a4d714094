"""Support for transformers models, including per-expert MoE training and LoRA adapters."""
