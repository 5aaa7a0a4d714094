"""Reads the texts on which a model is evaluated: embedded domains, or the user's files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from decentra.data.domains import embedded_domain_names, read_embedded_domain
from decentra.data.rows import read_text
from decentra.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

# A tokenizer needs up to a hundred times the memory of the text that it is given.
CHUNK_CHARS = 1 << 16


def read_eval_texts(text_specs: Sequence[str]) -> dict[str, bytes]:
    """Returns the texts for an evaluation in UTF-8, by name.

    Args:
        text_specs: Each is an embedded domain, `PATH` or `NAME=PATH`. A domain gives its held-out
            text, and a file or folder gives all of its text. Default: all embedded domains.

    Raises:
        ConfigError: A text does not exist, or two have the same name.
        DataError: A text cannot be read.
    """
    texts = {}
    for spec in text_specs or embedded_domain_names():
        name, path = _parse_text_spec(spec)
        if name in texts:
            raise ConfigError(
                f"two texts are called {name!r}; give them names of their own: --text NAME=PATH"
            )
        if path is None:
            texts[name] = read_embedded_domain(name).held_out
        else:
            texts[name] = read_text([path])
    return texts


def tokenize(tokenizer: PreTrainedTokenizerBase, text: bytes) -> Tensor:
    """Returns the token ids of a text in UTF-8, int64 [N], with nothing added before or after."""
    decoded = text.decode(errors="replace")
    chunks = []
    for start in range(0, max(1, len(decoded)), CHUNK_CHARS):
        chunk = decoded[start : start + CHUNK_CHARS]
        token_ids = tokenizer.encode(chunk, add_special_tokens=False, verbose=False)
        chunks.append(torch.tensor(token_ids, dtype=torch.int64))
    return torch.cat(chunks)


def _parse_text_spec(spec: str) -> tuple[str, str | None]:
    """Returns the text's name and its path. An embedded domain has no path."""
    if spec in embedded_domain_names():
        return spec, None
    if Path(spec).expanduser().exists():  # a path may hold "=" itself
        return Path(spec).resolve().name, spec
    name, _, path = spec.rpartition("=")
    if not Path(path).expanduser().exists():
        domains = ", ".join(embedded_domain_names())
        raise ConfigError(f"{spec}: no such file or folder, and no embedded domain ({domains})")
    return name or Path(path).resolve().name, path
