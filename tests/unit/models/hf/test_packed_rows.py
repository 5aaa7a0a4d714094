"""Packing is refused for exactly those models whose packed rows would see each other."""

import pytest
import torch
import transformers
from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

from decentra.errors import ConfigError
from decentra.models.hf.packed_rows import check_can_pack

SHAPE = {"vocab_size": 32, "hidden_size": 32, "num_hidden_layers": 3, "pad_token_id": 0}
HEADS = {"num_attention_heads": 4, "num_key_value_heads": 4, "intermediate_size": 32}
FAMILIES = {
    "bloom": {"n_head": 4},
    "llama": HEADS,
    "gpt2": {"n_head": 4},
    "mpt": {"n_heads": 4},
    "rwkv": {},
    "mamba": {},
    "opt": {"num_attention_heads": 4, "ffn_dim": 32, "word_embed_proj_dim": 32},
    "falcon": {"num_attention_heads": 4},
    "xglm": {"attention_heads": 4, "ffn_dim": 32},
    "mixtral": HEADS,
    "lfm2": HEADS | {"layer_types": ["full_attention", "full_attention", "conv"]},
    "qwen3_5_text": HEADS | {"layer_types": ["full_attention"] * 2 + ["linear_attention"]},
}


@torch.no_grad()
def isolates_rows(config):
    """Changes the first of two packed rows in a complete model."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    for weight in model.parameters():
        weight += 0.1 * torch.randn_like(weight)
    collate = DataCollatorForLanguageModeling(pad_token_id=0, padding_free=True)
    logits = []
    for first in (1, 2):
        batch = collate([{"input_ids": [first] * 4 + [5, 6, 7], "seq_lengths": [4, 3]}])
        try:
            logits.append(model(**batch, use_cache=False).logits[0, 4:])
        except ValueError:
            return False
    return torch.allclose(*logits, atol=1e-5)


@pytest.mark.slow_variants
@pytest.mark.parametrize("family", FAMILIES)
def test_the_check_agrees_with_the_complete_model(family):
    config = transformers.AutoConfig.for_model(family, **SHAPE, **FAMILIES[family])
    if isolates_rows(config):
        assert family not in ("bloom", "mpt", "rwkv")
        check_can_pack(config, "cpu", torch.float32)
    else:
        assert family != "llama"
        with pytest.raises(ConfigError, match="packing=false"):
            check_can_pack(config, "cpu", torch.float32)
