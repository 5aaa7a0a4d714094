"""Texts by name for judging models: embedded domains, or files of the user's."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from decentra.config import DataSpec
from decentra.data.domains import DomainText, embedded_domain, embedded_domains
from decentra.data.files import FileTexts
from decentra.data.rows import read_texts
from decentra.errors import ConfigError


def judged(names: Sequence[str], spec: DataSpec) -> dict[str, FileTexts]:
    """Evaluation texts for a model that is not trained here: whole files, and the held-out part of
    embedded domains. Raises ConfigError, DataError.
    """
    texts = found(names, spec)
    return {
        name: FileTexts(text.held_out) if isinstance(text, DomainText) else text
        for name, text in texts.items()
    }


def found(names: Sequence[str], spec: DataSpec) -> dict[str, DomainText | FileTexts]:
    """Each is the name of an embedded domain, or a file or folder, which may be written NAME=PATH.
    Raises ConfigError, DataError.
    """
    texts: dict[str, DomainText | FileTexts] = {}
    for given in names:
        name, _, path = (
            ("", "", given) if Path(given).expanduser().exists() else given.rpartition("=")
        )
        is_domain = not name and given in embedded_domains()
        if not is_domain and not Path(path).expanduser().exists():
            raise ConfigError(
                f"{given}: no such file or folder, and no embedded domain ({', '.join(embedded_domains())})"
            )
        name = given if is_domain else name or Path(path).resolve().name
        if name in texts:
            raise ConfigError(
                f"two texts are called {name!r}; give them names of their own: --text NAME=PATH"
            )
        texts[name] = embedded_domain(given, spec) if is_domain else read_texts([path])
    if not texts:
        raise ConfigError("no text was given; name embedded domains or files with --text")
    return texts
