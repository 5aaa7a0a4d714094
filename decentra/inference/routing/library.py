"""Reads an adapter library, a folder of adapters that share a base model, without loading models.

The folder has the following layout:

    decentra-library.json   pins the base model and the sentence encoder
    adapters/NAME/          a PEFT adapter with the embeddings of its example prompts

No file depends on more than one adapter, so deleting an adapter's folder removes it completely.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path

from decentra.errors import ConfigError, IntegrityError
from decentra.hub.files import read_json

INDEX_FILE = "decentra-library.json"
OLDER_INDEX_FILE = "decentra-parts.json"
ADAPTERS_FOLDER = "adapters"
ADAPTER_NAME = re.compile(r"\w[\w.-]{0,63}")
BASE_NAME = "base"  # reserved adapter name that refers to the base model


@dataclass(frozen=True)
class Library:
    """An adapter library. `base` and `encoder` are absolute paths or `owner/name@commit`."""

    folder: Path
    base: str
    encoder: str

    def names(self) -> list[str]:
        """Returns the sorted adapter names."""
        paths = self.folder.glob(f"{ADAPTERS_FOLDER}/*/")
        return sorted(path.name for path in paths if ADAPTER_NAME.fullmatch(path.name))

    def folder_of(self, name: str) -> Path:
        """Returns an adapter's folder. Raises ConfigError if the adapter does not exist."""
        if name not in self.names():
            listed = ", ".join(self.names()) or "none"
            raise ConfigError(f"{self.folder} has no adapter {name!r:.80}; available: {listed}")
        return self.folder / ADAPTERS_FOLDER / name

    def parse_choice(self, name: str) -> str | None:
        """Returns a validated adapter name, or None for `BASE_NAME`. See `folder_of` for errors."""
        return None if name == BASE_NAME else self.folder_of(name).name

    def index(self) -> str:
        """Returns the contents of `INDEX_FILE`."""
        return json.dumps({"base": self.base, "encoder": self.encoder}, indent=2)


def is_library(folder: Path) -> bool:
    """Returns whether a folder is an adapter library in the current or the legacy format."""
    return (folder / INDEX_FILE).is_file() or (folder / OLDER_INDEX_FILE).is_file()


def read_library(folder: Path) -> Library:
    """Reads the adapter library in a folder.

    Raises:
        ConfigError: If the folder is not a library or uses the legacy format.
        IntegrityError: If the index file is corrupt.
    """
    if (folder / OLDER_INDEX_FILE).is_file():
        raise ConfigError(
            f"{folder} has an outdated format; create a new library from the adapters in "
            f"{folder / 'parts'} with 'decentra library add'"
        )
    if not is_library(folder):
        raise ConfigError(f"{folder} is not a library; create one with 'decentra library add'")
    match read_json(folder / INDEX_FILE):
        case {"base": str(base), "encoder": str(encoder)}:
            return Library(folder, base, encoder)
    raise IntegrityError(f"{folder / INDEX_FILE} is corrupt: expected a base and an encoder")
