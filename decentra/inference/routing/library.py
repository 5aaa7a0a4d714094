"""Reads the folder of a library of adapters. It loads no model.

    decentra-library.json   pins the base model and the sentence encoder
    adapters/NAME/          an owner's PEFT folder, with the embeddings of her questions

Nothing in it depends on two owners, so deleting an owner's folder removes her exactly.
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
BASE_NAME = "base"  # stands for the base model where an adapter's name is expected


@dataclass(frozen=True)
class Library:
    """A library. `base` and `encoder` are absolute paths, or `owner/name@commit` on the Hub."""

    folder: Path
    base: str
    encoder: str

    def names(self) -> list[str]:
        """Returns the names of its adapters, sorted."""
        paths = self.folder.glob(f"{ADAPTERS_FOLDER}/*/")
        return sorted(path.name for path in paths if ADAPTER_NAME.fullmatch(path.name))

    def folder_of(self, name: str) -> Path:
        """Returns an adapter's folder. Raises ConfigError if there is none of this name."""
        if name not in self.names():
            listed = ", ".join(self.names()) or "none"
            raise ConfigError(f"{self.folder} has no adapter {name!r:.80}; it has {listed}")
        return self.folder / ADAPTERS_FOLDER / name

    def parse_choice(self, name: str) -> str | None:
        """Returns an adapter's name, or None for `BASE_NAME`. Raises as `folder_of` does."""
        return None if name == BASE_NAME else self.folder_of(name).name

    def index(self) -> str:
        """Returns the contents of `INDEX_FILE`."""
        return json.dumps({"base": self.base, "encoder": self.encoder}, indent=2)


def is_library(folder: Path) -> bool:
    """Returns whether a folder is a library, perhaps in an older format."""
    return (folder / INDEX_FILE).is_file() or (folder / OLDER_INDEX_FILE).is_file()


def read_library(folder: Path) -> Library:
    """Returns the library in a folder.

    Raises:
        ConfigError: There is none, or it has an older format.
        IntegrityError: Its index is damaged.
    """
    if (folder / OLDER_INDEX_FILE).is_file():
        raise ConfigError(
            f"{folder} is from an older decentra; make a new library of the adapters in "
            f"{folder / 'parts'} with 'decentra library add'"
        )
    if not is_library(folder):
        raise ConfigError(f"{folder} is not a library; 'decentra library add' makes one")
    match read_json(folder / INDEX_FILE):
        case {"base": str(base), "encoder": str(encoder)}:
            return Library(folder, base, encoder)
    raise IntegrityError(f"{folder / INDEX_FILE} is damaged: expected a base and an encoder")
