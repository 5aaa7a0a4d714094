"""Reads the texts on which a model is evaluated: embedded domains, or the user's files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from decentra.config import DataSpec
from decentra.data.domains import embedded_domain_names, read_embedded_domain
from decentra.data.rows import read_text
from decentra.errors import ConfigError

if TYPE_CHECKING:
    from decentra.data.tokens import Tokens
    from decentra.models.folder import ModelFolder


def read_eval_texts(text_specs: Sequence[str], data_spec: DataSpec) -> dict[str, bytes]:
    """Returns the texts for an evaluation in UTF-8, by name.

    Args:
        text_specs: Each is an embedded domain, `PATH` or `NAME=PATH`. A domain gives its held-out
            text, and a file or folder gives all of its text.
        data_spec: The sizes of the embedded domains.

    Raises:
        ConfigError: There is no text, a text does not exist, or two have the same name.
        DataError: A text cannot be read.
    """
    if not text_specs:
        raise ConfigError("no text was given; name embedded domains or files with --text")
    texts = {}
    for spec in text_specs:
        name, path = _parse_text_spec(spec)
        if name in texts:
            raise ConfigError(
                f"two texts are called {name!r}; give them names of their own: --text NAME=PATH"
            )
        if path is None:
            texts[name] = read_embedded_domain(name, data_spec).held_out
        else:
            texts[name] = read_text([path])
    return texts


def tokenize_eval_texts(text_specs: Sequence[str], checkpoint: ModelFolder) -> dict[str, Tokens]:
    """Returns the texts of `read_eval_texts` in the tokens of a model."""
    tokenizer = checkpoint.tokenizer()
    texts = read_eval_texts(text_specs, checkpoint.manifest.data)
    return {name: tokenizer.encode(text) for name, text in texts.items()}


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
