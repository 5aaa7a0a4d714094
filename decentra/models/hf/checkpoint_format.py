"""The format of the checkpoint that a run without an adapter began with, and exports again."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from decentra.hub.files import TensorFiles
from decentra.hub.sanitiser import CHECKPOINT_FORMAT_FILE

_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}


@dataclass(frozen=True)
class CheckpointFormat:
    """The contents of a run's `CHECKPOINT_FORMAT_FILE`.

    Attributes:
        names: The names of the tensors in the base model's files.
        dtype: The dtype of its weights.
    """

    names: frozenset[str]
    dtype: torch.dtype

    def warn_of_missing(self, folder: Path) -> None:
        """Warns of tensors of the base model that an exported folder lacks."""
        with TensorFiles(folder) as exported:
            missing = self.names - set(exported)
        if missing:
            warnings.warn(
                f"the result lacks {len(missing)} tensors of the base model that training does not "
                f"use, such as {min(missing)!r:.120}",
                stacklevel=2,
            )


def describe_format(weights: TensorFiles, hub: str | None) -> bytes:
    """Returns `CHECKPOINT_FORMAT_FILE` for a base model's files, and its `name@commit` if any."""
    description = {
        "names": sorted(weights),
        "dtype": str(weights.main_dtype()).removeprefix("torch."),
        "hub": hub and hub.partition("@")[0],
    }
    return json.dumps(description).encode()


def read_format(files: Mapping[str, bytes]) -> CheckpointFormat:
    """Returns the format in a run's small files. A run from scratch names none, and has fp32."""
    if CHECKPOINT_FORMAT_FILE not in files:
        return CheckpointFormat(frozenset(), torch.float32)
    description = json.loads(files[CHECKPOINT_FORMAT_FILE])
    dtype = _DTYPES.get(description["dtype"], torch.float32)
    return CheckpointFormat(frozenset(description["names"]), dtype)
