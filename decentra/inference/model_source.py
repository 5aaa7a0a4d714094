"""Resolves a model argument to a folder, and finds the model's base model, config and tokenizer.

This module does not load weights into memory.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

lazy from transformers import PreTrainedConfig, PreTrainedTokenizerBase

from decentra.hub.download import download_model_or_adapter, resolve_model
from decentra.hub.sanitiser import ADAPTER_CONFIG, TOKENIZER_CONFIG, TOKENIZER_FILE
from decentra.inference.routing.library import Library, is_library, read_library
from decentra.models.hf.card import read_base_model
from decentra.models.hf.meta_model import load_model_config
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.protocol.auth.invite import Invite, is_invite
from decentra.runs.loading import get_adapter_base
from decentra.runs.model_names import check_model_source
from decentra.runs.run_dir import MANIFEST_FILE, read_invite
from decentra.runtime import activity
lazy from decentra.runs.exporting import export
lazy from decentra.runtime.event_loop import run_once


@contextmanager
def open_model(source: str) -> Iterator[Path]:
    """Yields the local folder of a model. A run's model is downloaded to a temporary folder.

    Args:
        source: A model or adapter folder, a Hub ID (`owner/name`), or any source that `decentra
            pull` accepts: an invite, an invite file, a run folder or a peer's state directory.

    Raises:
        ConfigError: If `source` is not a valid model source.
        Unreachable: If the run cannot be reached.
    """
    check_model_source(source)
    path = Path(os.path.expanduser(source))
    # Use os.path, because Path methods raise when an invite exceeds the maximum file name length.
    if is_invite(source) or os.path.isfile(path):
        yield from _pull(read_invite(source))
    elif os.path.isfile(path / MANIFEST_FILE):
        yield from _pull(path)
    elif os.path.isdir(path):
        yield path
    else:
        yield download_model_or_adapter(source)


def _pull(source: Invite | Path) -> Iterator[Path]:
    with TemporaryDirectory(prefix="decentra-") as temporary:
        folder = Path(temporary) / "model"
        with activity.step("getting the model"):
            summary = run_once(lambda: export.pull(source, folder))
        activity.print_line(f"using the run's model from round {summary['num_rounds']}")
        yield folder


def find_base(folder: Path) -> Path | None:
    """Returns the folder of a fine-tuned model's base model, or None if the base is unknown.

    Raises:
        ConfigError: If the base model cannot be downloaded.
    """
    base = _find_base_folder(folder) or read_base_model(folder)
    return None if base is None else resolve_model(base, with_weights=True)[0]


def names_base(folder: Path) -> bool:
    """Returns whether a model is known to be fine-tuned, without downloading its base model."""
    return bool(_find_base_folder(folder) or read_base_model(folder))


def routed_folder(library: Library, adapter: str | None) -> Path:
    """Returns the folder of a library adapter, or the base model's folder if `adapter` is None."""
    if adapter is None:
        return resolve_model(library.base, with_weights=True)[0]
    return library.folder_of(adapter)


def load_config(folder: Path) -> PreTrainedConfig:
    """Returns a model's configuration, or the base model's configuration for an adapter."""
    return load_model_config(_find_base_folder(folder) or folder)


def load_model_tokenizer(folder: Path) -> PreTrainedTokenizerBase:
    """Loads the tokenizer in a folder, falling back to the base model's for an adapter."""
    has_tokenizer = any((folder / name).is_file() for name in (TOKENIZER_FILE, TOKENIZER_CONFIG))
    base = None if has_tokenizer else _find_base_folder(folder)
    if base is not None:
        folder, _ = resolve_model(base, with_weights=False)
    return load_tokenizer(folder)


def _find_base_folder(folder: Path) -> str | None:
    if is_library(folder):
        return read_library(folder).base
    if (folder / ADAPTER_CONFIG).is_file():
        return get_adapter_base(folder)
    return None
