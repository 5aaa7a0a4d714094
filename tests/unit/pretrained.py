"""Tiny models of other people's architectures, with random weights and a tokenizer that has a chat
template of its own.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer

from tests.unit.tokenizer import trained

MARKS = ["<|start_header|>", "<|end_header|>", "<|eot|>"]
TEMPLATE = (
    "{% for m in messages %}<|start_header|>{{ m['role'] }}<|end_header|>{{ m['content'] }}<|eot|>{% endfor %}"
    "{% if add_generation_prompt %}<|start_header|>assistant<|end_header|>{% endif %}"
)
SHAPE = {
    "vocab_size": 384,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
}


def pretrained(folder: Path, kind: str = "llama", **settings: Any) -> Path:
    """``kind``: a ``model_type`` of transformers."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SHAPE | settings)
    transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32).save_pretrained(
        folder
    )
    reads = Tokenizer.from_str(trained())
    reads.add_special_tokens(MARKS)
    words = transformers.PreTrainedTokenizerFast(
        tokenizer_object=reads, eos_token="<|endoftext|>", chat_template=TEMPLATE
    )
    words.save_pretrained(folder)
    return folder
