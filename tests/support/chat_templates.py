"""A small tokenizer, and chat templates like those of several families of models."""

from pathlib import Path

import trl
from tokenizers import Tokenizer
from tokenizers.processors import TemplateProcessing
from transformers import PreTrainedTokenizerFast

from decentra.models.hf.tokenizer import PLAIN_TEMPLATE
from decentra.train.rows.encoding import RowEncoder
from tests.support.tokenizer import train_tokenizer

EOS = "<|endoftext|>"
STOP_TOKENS = [EOS, "<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|end|>", "<|user|>"]
OWN_STOP_TOKENS = {"gptoss": [EOS, "<|return|>", "<|call|>"]}  # Its <|end|> ends only a channel.
TOKENIZER_JSON = train_tokenizer()


FAMILIES = ["plain", "smollm2", "llama3", "gemma3", "qwen3", "qwen3_5_think", "gptoss", "mistral"]


def encoder_of(family: str) -> RowEncoder:
    """Its tokenizer puts BOS before every text, and EOS after it."""
    backend = Tokenizer.from_str(TOKENIZER_JSON)
    backend.add_special_tokens(["<s>"])
    special = [(token, backend.token_to_id(token)) for token in ("<s>", EOS)]
    backend.post_processor = TemplateProcessing(single=f"<s> $A {EOS}", special_tokens=special)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token=EOS)
    file = Path(trl.__file__).with_name("chat_templates") / f"{family}.jinja"
    tokenizer.chat_template = PLAIN_TEMPLATE if family == "plain" else file.read_text()
    return RowEncoder(tokenizer, OWN_STOP_TOKENS.get(family, STOP_TOKENS))
