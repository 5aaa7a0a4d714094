"""The folder with what training needs of a run. ``fetch.py`` writes it."""

from __future__ import annotations

from pathlib import Path

import platformdirs

from decentra.config import Manifest, manifest_from_bytes
from decentra.errors import ConfigError
from decentra.hf.companions import files_to_fetch, small_files_to_fetch
from decentra.ids import RunId

MODEL_MANIFEST = "model.manifest"  # beside the folder, once its small files are whole


def model_folder(run: RunId) -> Path:
    """Where peers keep what they need of their run's model, all of this machine the same."""
    return platformdirs.user_state_path("decentra") / run[:16] / "model"


def missing_files(manifest: Manifest, folder: Path) -> list[str]:
    """Returns the files of a run that its folder still lacks."""
    return [name for name in files_to_fetch(manifest) if not (folder / name).is_file()]


def fetched_model(run: RunId) -> Manifest | None:
    """The run's manifest if the small files of its model are here."""
    folder = model_folder(run)
    try:
        manifest = manifest_from_bytes((folder.parent / MODEL_MANIFEST).read_bytes())
    except (OSError, ConfigError):
        return None
    return (
        manifest
        if manifest.run_id() == run
        and all((folder / name).is_file() for name in small_files_to_fetch(manifest))
        else None
    )
