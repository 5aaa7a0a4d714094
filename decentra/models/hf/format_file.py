"""Reads and writes the file that says in which format a model's folder was trained."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from decentra.config.prompt_format import PromptFormat
from decentra.hub import sanitiser
from decentra.hub.sanitiser import PROMPT_FORMAT_FILE


def write_prompt_format(folder: Path, prompt_format: PromptFormat | None) -> None:
    """Writes the format into a model's folder, if it is known."""
    if prompt_format is not None:
        (folder / PROMPT_FORMAT_FILE).write_text(json.dumps(asdict(prompt_format), indent=2))


def read_prompt_format(folder: Path) -> PromptFormat | None:
    """Returns the format that a model's folder names, or None.

    Raises:
        IntegrityError: The file is damaged.
    """
    if not (folder / PROMPT_FORMAT_FILE).is_file():
        return None
    return PromptFormat(**json.loads(sanitiser.read(folder, PROMPT_FORMAT_FILE)))
