"""Text to token numbers and back: bytes, or a ``tokenizer.json`` as Hugging Face's tokenizers
library writes it. No windows, no model.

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
MAX_BYTE_VOCAB = 512  # bytes, and room for marks of one's own
# the tokenizers library needs up to a hundred times the memory of what it is given
_PIECE_BYTES, _PIECES_AT_ONCE = 1 << 16, 16

Tokens = bytes | np.ndarray  # numbers [N]; bytes are a token each


def numbers_of(tokens: Tokens) -> np.ndarray:
    """Integers [N]."""
    return np.frombuffer(tokens, dtype=np.uint8) if isinstance(tokens, bytes) else tokens


def tensor_of(tokens: Tokens) -> Tensor:
    """int64 [N], as a model reads them."""
    return torch.from_numpy(numbers_of(tokens).astype(np.int64))


class ByteTokenizer:
    """A byte is a token. Tokens are numbers 0..num_tokens-1; what is no UTF-8 is decoded as
    replacement characters.
    """

    num_tokens = NUM_BYTE_TOKENS
    digest: Digest | None = None

    def encode(self, text: bytes) -> Tokens:
        return text

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(t if t < NUM_BYTE_TOKENS else ord("?") for t in tokens).decode(
            errors="replace"
        )


BYTES = ByteTokenizer()


class FileTokenizer:
    """A ``tokenizer.json``. Marks that it knows (``<|im_end|>``) are one token wherever they stand
    in a text; nothing is put before or after a text.
    """

    def __init__(self, data: bytes, where: str = TOKENIZER_FILE) -> None:
        """Raises ConfigError for what is no tokenizer."""
        from tokenizers import Tokenizer as Foreign

        if len(data) > MAX_TOKENIZER_BYTES:
            raise ConfigError(
                f"{where}: {len(data)} bytes, a tokenizer has at most {MAX_TOKENIZER_BYTES}"
            )
        try:
            self._foreign: Any = Foreign.from_str(data.decode())
        except Exception as error:  # the library raises plain Exception
            raise ConfigError(
                f"{where}: not a tokenizer.json of the tokenizers library ({str(error)[:120]}); fetch it again"
            ) from None
        self._foreign.no_padding()
        self._foreign.no_truncation()
        self.data, self.digest = data, digest_of(data)

    @property
    def num_tokens(self) -> int:
        return 1 + max(self._foreign.get_vocab(with_added_tokens=True).values(), default=0)

    def encode(self, text: bytes) -> Tokens:
        """int32; in pieces that end at lines, so that memory stays a small multiple of the text."""
        pieces, found = _pieces(text), array("i")
        while several := [
            piece.decode(errors="replace") for piece in islice(pieces, _PIECES_AT_ONCE)
        ]:
            for one in self._foreign.encode_batch(several, add_special_tokens=False):
                found.extend(one.ids)
        return np.frombuffer(found, dtype=np.int32)

    def decode(self, tokens: Sequence[int]) -> str:
        return str(self._foreign.decode(list(tokens), skip_special_tokens=False))


Tokenizer = ByteTokenizer | FileTokenizer


def _pieces(text: bytes) -> Iterator[bytes]:
    at = 0
    while at < len(text):
        end = (
            len(text)
            if len(text) - at <= _PIECE_BYTES
            else text.rfind(b"\n", at, at + _PIECE_BYTES) + 1
        )
        if end <= at:  # one line that is longer than a piece: cut where a character begins
            end = at + _PIECE_BYTES
            while end > at + 1 and text[end] & 0xC0 == 0x80:
                end -= 1
        yield text[at:end]
        at = end


def load_tokenizer(path: Path, digest: Digest | None = None) -> FileTokenizer:
    """A tokenizer's file. Raises ConfigError, and IntegrityError where it is not the one with
    ``digest``.
    """
    try:
        if path.stat().st_size > MAX_TOKENIZER_BYTES:
            raise ConfigError(
                f"{path}: {path.stat().st_size} bytes, a tokenizer has at most {MAX_TOKENIZER_BYTES}"
            )
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); the model needs its {TOKENIZER_FILE}; pull or download it again"
        ) from None
    if digest is not None and digest_of(data) != digest:
        raise IntegrityError(
            f"{path} has digest {digest_of(data)[:12]}, this model was trained with {digest[:12]}; get its own again"
        )
    return FileTokenizer(data, str(path))


def check_vocabulary(tokenizer: Tokenizer, vocab_size: int, where: str) -> None:
    """Raise ConfigError for a tokenizer whose tokens the model does not have."""
    if tokenizer.num_tokens > vocab_size:
        raise ConfigError(
            f"{where}: the tokenizer has {tokenizer.num_tokens} tokens, the model {vocab_size}; it is another model's tokenizer"
        )
    if tokenizer.digest is None and vocab_size > MAX_BYTE_VOCAB:
        raise ConfigError(
            f"{where}: the model has {vocab_size} tokens and no {TOKENIZER_FILE} is with it; read as bytes, text would mean nothing to it."
            f" Put its {TOKENIZER_FILE} into the model's folder"
        )
