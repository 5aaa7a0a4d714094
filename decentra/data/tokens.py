"""Tokenizers for runs from scratch: one token for each byte, or a Hugging Face `tokenizer.json`.

Shapes: N tokens of a text.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentra.errors import ConfigError, IntegrityError
from decentra.ids import Digest, digest_of

TOKENIZER_FILE = "tokenizer.json"
MAX_TOKENIZER_BYTES = 64 << 20
NUM_BYTE_TOKENS = 256
MAX_BYTE_VOCAB = 512  # the bytes, and room for special tokens
# The tokenizers library needs up to a hundred times the memory of the text that it is given.
_CHUNK_BYTES = 1 << 16
_CHUNKS_PER_BATCH = 16

Tokens = bytes | np.ndarray  # token ids [N]; in `bytes`, each byte is one


def tokens_to_array(tokens: Tokens) -> np.ndarray:
    """Returns the token ids as integers [N], without copying them."""
    if isinstance(tokens, bytes):
        return np.frombuffer(tokens, dtype=np.uint8)
    return tokens


def tokens_to_tensor(tokens: Tokens) -> Tensor:
    """Returns the token ids as a model reads them, int64 [N]."""
    return torch.from_numpy(tokens_to_array(tokens).astype(np.int64))


class ByteTokenizer:
    """Makes one token of each byte. It has no file, and therefore no digest."""

    num_tokens = NUM_BYTE_TOKENS
    digest: Digest | None = None

    def encode(self, text: bytes) -> Tokens:
        """Returns the text itself, since its bytes are the token ids."""
        return text

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text, with replacement characters for what is not UTF-8."""
        data = bytes(token if token < NUM_BYTE_TOKENS else ord("?") for token in tokens)
        return data.decode(errors="replace")


BYTE_TOKENIZER = ByteTokenizer()


class FileTokenizer:
    """The tokenizer in a `tokenizer.json`.

    A special token such as `<|im_end|>` is one token wherever it occurs in a text. Nothing is added
    before or after a text.

    Args:
        data: The contents of the file.
        origin: Names the file in errors.

    Attributes:
        data: The contents of the file.
        digest: The digest of `data`, by which a manifest names its tokenizer.

    Raises:
        ConfigError: The data is too large, or is not a tokenizer.
    """

    def __init__(self, data: bytes, origin: str = TOKENIZER_FILE) -> None:
        import tokenizers

        _check_file_size(len(data), origin)
        try:
            self._backend: Any = tokenizers.Tokenizer.from_str(data.decode())
        except Exception as error:  # the library raises plain Exception
            raise ConfigError(
                f"{origin}: not a tokenizer.json of the tokenizers library ({error!s:.120}); "
                "fetch it again"
            ) from None
        self._backend.no_padding()
        self._backend.no_truncation()
        self.data = data
        self.digest = digest_of(data)

    @property
    def num_tokens(self) -> int:
        """The largest token id plus one."""
        vocabulary: dict[str, int] = self._backend.get_vocab(with_added_tokens=True)
        return 1 + max(vocabulary.values(), default=0)

    def encode(self, text: bytes) -> Tokens:
        """Returns the token ids, int32 [N]. It needs only a small multiple of the text's memory."""
        chunks = (chunk.decode(errors="replace") for chunk in _split_into_chunks(text))
        token_ids = array("i")
        while batch := list(islice(chunks, _CHUNKS_PER_BATCH)):
            for encoding in self._backend.encode_batch(batch, add_special_tokens=False):
                token_ids.extend(encoding.ids)
        return np.frombuffer(token_ids, dtype=np.int32)

    def decode(self, tokens: Sequence[int]) -> str:
        """Returns the text, with its special tokens."""
        return str(self._backend.decode(list(tokens), skip_special_tokens=False))


Tokenizer = ByteTokenizer | FileTokenizer


def load_tokenizer(path: Path, digest: Digest | None = None) -> FileTokenizer:
    """Loads a `tokenizer.json`.

    Args:
        path: The file.
        digest: The digest that the file must have. None accepts any.

    Raises:
        ConfigError: The file cannot be read, or is not a tokenizer.
        IntegrityError: The file has another digest.
    """
    try:
        _check_file_size(path.stat().st_size, str(path))
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); the model needs its {TOKENIZER_FILE}; "
            "pull or download it again"
        ) from None
    if digest is not None and digest_of(data) != digest:
        raise IntegrityError(
            f"{path} has digest {digest_of(data)[:12]}, this model was trained with {digest[:12]}; "
            "fetch the model's own tokenizer again"
        )
    return FileTokenizer(data, str(path))


def check_vocabulary(tokenizer: Tokenizer, vocab_size: int, origin: str) -> None:
    """Checks that a tokenizer fits a model.

    Args:
        tokenizer: The tokenizer.
        vocab_size: The number of the model's embeddings.
        origin: Names the model or run in errors.

    Raises:
        ConfigError: The tokenizer has more tokens than the model, or it reads bytes and the model
            has far more tokens than there are bytes.
    """
    if tokenizer.num_tokens > vocab_size:
        raise ConfigError(
            f"{origin}: the tokenizer has {tokenizer.num_tokens} tokens, the model {vocab_size}; "
            "it is another model's tokenizer"
        )
    if tokenizer.digest is None and vocab_size > MAX_BYTE_VOCAB:
        raise ConfigError(
            f"{origin}: the model has {vocab_size} tokens and no {TOKENIZER_FILE} is with it, "
            f"so it cannot read text. Put its {TOKENIZER_FILE} into the model's folder"
        )


def _check_file_size(num_bytes: int, origin: str) -> None:
    if num_bytes > MAX_TOKENIZER_BYTES:
        raise ConfigError(
            f"{origin}: {num_bytes} bytes, a tokenizer has at most {MAX_TOKENIZER_BYTES}"
        )


def _split_into_chunks(text: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(text):
        end = _find_chunk_end(text, start)
        yield text[start:end]
        start = end


def _find_chunk_end(text: bytes, start: int) -> int:
    """A chunk ends after a line, or within a very long line between two characters."""
    end = start + _CHUNK_BYTES
    if end >= len(text):
        return len(text)
    last_newline = text.rfind(b"\n", start, end)
    if last_newline >= 0:
        return last_newline + 1
    while end > start + 1 and _is_utf8_continuation(text[end]):
        end -= 1
    return end


def _is_utf8_continuation(byte: int) -> bool:
    return byte & 0b1100_0000 == 0b1000_0000
