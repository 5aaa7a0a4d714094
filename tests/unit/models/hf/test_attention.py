"""Masks of padded rows."""

import torch
import transformers
from transformers import masking_utils

from decentra.models.hf.attention import skip_padding_mask
from decentra.models.hf.meta_model import build_meta_model

SHAPE = {
    "vocab_size": 16,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}


def test_right_padding_needs_neither_a_mask_nor_a_device_sync() -> None:
    """Reading a value raises an error on the meta device."""
    model = build_meta_model(transformers.LlamaConfig(**SHAPE))
    batch = {"input_ids": torch.ones(1, 3).long(), "attention_mask": torch.tensor([[1, 1, 0]])}
    inputs = {key: values.to("meta") for key, values in batch.items()}
    with skip_padding_mask(model, batch):
        assert model(**inputs, use_cache=False).logits.shape == (1, 3, 16)
    assert masking_utils.find_packed_sequence_indices(torch.tensor([[0, 1, 0]])) is not None
