"""Creates or loads the tokenizer for training from scratch, ensuring that it has an EOS token."""

import json
from pathlib import Path
from typing import Any

lazy from tokenizers import Tokenizer, decoders, models, pre_tokenizers
lazy from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast
lazy from transformers.convert_slow_tokenizer import bytes_to_unicode

from decentra.data.files import check_permitted
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.download import resolve_model
from decentra.hub.files import read_json
from decentra.models.hf.tokenizer import load_tokenizer

EOS_TOKEN = "<|endoftext|>"
BYTE_EOS_ID = 0xFF  # this byte never occurs in valid UTF-8
MAX_BYTE_VOCAB = 512  # models with a larger vocabulary are assumed to need a subword tokenizer


def make_byte_tokenizer() -> PreTrainedTokenizerBase:
    """Returns a byte-level transformers tokenizer whose 256 token ids are UTF-8 byte values."""
    tokens = bytes_to_unicode() | {BYTE_EOS_ID: EOS_TOKEN}
    backend = Tokenizer(models.BPE({token: byte for byte, token in tokens.items()}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token=EOS_TOKEN)


def open_tokenizer(source: str | Path, eos_token_id: Any = None) -> PreTrainedTokenizerBase:
    """Loads an existing tokenizer for a new model and sets its EOS token.

    Args:
        source: A tokenizer.json file, a model folder, or a model name on the Hugging Face Hub.
        eos_token_id: The EOS id from the model's configuration. If it is a list, the first id is
            used. Defaults to the tokenizer's EOS token, or to `EOS_TOKEN` (added if necessary) if
            the tokenizer does not define one.

    Raises:
        ConfigError: If the tokenizer is not found or has no special token with id `eos_token_id`.
        IntegrityError: If the tokenizer files fail validation by `hub.sanitiser`.
    """
    tokenizer = _load(source)
    if isinstance(eos_token_id, list):
        eos_token_id = next(iter(eos_token_id), None)
    if eos_token_id is None:
        tokenizer.add_special_tokens({"eos_token": tokenizer.eos_token or EOS_TOKEN})
        return tokenizer

    special = {number: token.content for number, token in tokenizer.added_tokens_decoder.items()}
    if not isinstance(eos_token_id, int) or eos_token_id not in special:
        raise ConfigError(
            f"the model's eos_token_id is {eos_token_id!r:.40}, but the special tokens of {source} "
            f"are {special!r:.200}. Select one with --set model.config.eos_token_id=ID"
        )
    tokenizer.add_special_tokens({"eos_token": special[eos_token_id]})
    return tokenizer


def _load(source: str | Path) -> PreTrainedTokenizerBase:
    path = Path(source).expanduser()
    check_permitted(path)
    if not path.is_file():
        if path.suffix == ".json":
            raise ConfigError(f"--tokenizer {source}: no such file")
        folder, _ = resolve_model(str(source), with_weights=False)
        sanitiser.check_links(folder)  # Peers receive these files.
        return load_tokenizer(folder)
    files = {
        sanitiser.TOKENIZER_FILE: json.dumps(read_json(path), ensure_ascii=False).encode(),
        sanitiser.TOKENIZER_CONFIG: b'{"tokenizer_class": "PreTrainedTokenizerFast"}',
    }
    with sanitiser.view(files) as folder:
        return load_tokenizer(folder)


def check_vocabulary(
    tokenizer: PreTrainedTokenizerBase, vocab_size: int, *, reads_bytes: bool
) -> None:
    """Raises ConfigError if a new model's `vocab_size` is incompatible with its tokenizer."""
    num_tokens = 1 + max(tokenizer.get_vocab().values())
    if num_tokens > vocab_size:
        raise ConfigError(
            f"the tokenizer has {num_tokens} tokens including EOS {tokenizer.eos_token!r:.40}, but "
            f"the model's vocabulary size is {vocab_size}; "
            f"pass --set model.config.vocab_size={num_tokens}"
        )
    if reads_bytes and vocab_size > MAX_BYTE_VOCAB:
        raise ConfigError(
            f"the model has a vocabulary of {vocab_size} tokens but no tokenizer. "
            f"Pass --tokenizer, or --set model.config.vocab_size={num_tokens} to use "
            "byte-level tokens"
        )
