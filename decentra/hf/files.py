"""Reads and writes folders of safetensors files one tensor at a time, so that a model larger than
memory passes through. Never unpickles.

A folder has ``model.safetensors``, or shards with ``model.safetensors.index.json``.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from decentra.errors import ConfigError, IntegrityError

ONE, INDEX, CONFIG = "model.safetensors", "model.safetensors.index.json", "config.json"
SHARD_BYTES = 2 << 30
MAX_JSON_BYTES = 64 << 20
_WEIGHTS_NAME = re.compile(r"\w[\w.-]{0,200}\.safetensors", re.ASCII)


def is_weights_name(name: object) -> bool:
    """Whether a name is that of a safetensors file, without a folder."""
    return isinstance(name, str) and _WEIGHTS_NAME.fullmatch(name) is not None


def read_json(path: Path) -> dict[str, Any]:
    """A JSON object. Raises ConfigError, IntegrityError."""
    try:
        if path.stat().st_size > MAX_JSON_BYTES:
            raise IntegrityError(
                f"{path} has {path.stat().st_size} bytes; no such file is that long"
            )
        value = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise ConfigError(
            f"{path.parent} has no {path.name}; give the folder of a whole model"
        ) from None
    except (ValueError, RecursionError):
        raise IntegrityError(
            f"{path} is not JSON, it is damaged; pull the model again, or fetch it anew"
        ) from None
    if not isinstance(value, dict):
        raise IntegrityError(f"{path}: expected a JSON object, got {type(value).__name__}")
    return value


class TensorFiles:
    """The tensors of a folder by name, read when asked for. Close it, or use it in a ``with``."""

    def __init__(self, folder: Path) -> None:
        """Raises ConfigError (no weights, a part is missing), IntegrityError (damaged)."""
        self.folder = folder
        self._files: dict[str, Any] = {}  # the opened file of each tensor
        index = read_json(folder / INDEX).get("weight_map") if (folder / INDEX).is_file() else {}
        if not isinstance(index, dict) or not all(map(is_weights_name, index.values())):
            raise IntegrityError(
                f"{folder / INDEX} has no weight_map of file names that end in .safetensors"
            )
        self.files = set(index.values()) or {ONE}
        missing = set(index)
        with ExitStack() as stack:
            for file in sorted(self.files):
                opened = stack.enter_context(_opened(folder / file))
                names = set(opened.keys())
                missing -= names
                self._files |= dict.fromkeys(names, opened)
            if missing:
                raise IntegrityError(
                    f"{folder}: {len(missing)} tensors of the index are in no file, {min(missing)} for one; fetch it again"
                )
            if not self._files:
                raise ConfigError(f"{folder}: its safetensors files hold no tensor")
            self._stack = stack.pop_all()

    def __enter__(self) -> TensorFiles:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def __contains__(self, name: object) -> bool:
        return name in self._files

    def __iter__(self) -> Iterator[str]:
        return iter(self._files)

    def shape(self, name: str) -> tuple[int, ...]:
        return tuple(self._files[name].get_slice(name).get_shape())

    def __call__(self, name: str, rows: slice | None = None) -> Tensor:
        """A tensor, or some of its rows."""
        file = self._files[name]
        tensor: Tensor = file.get_tensor(name) if rows is None else file.get_slice(name)[rows]
        return tensor


def _opened(path: Path) -> Any:
    if not path.is_file():
        if (path.parent / "adapter_config.json").is_file():
            raise ConfigError(
                f"{path.parent} is an adapter; 'decentra pull --merge' writes a whole model"
            )
        what = (
            "no finished model" if path.name == ONE else f"half a download: {path.name} is missing"
        )
        raise ConfigError(f"{path.parent} has {what}; expected {ONE} or {INDEX} with all its parts")
    try:
        return safetensors.safe_open(path, framework="pt")
    except (safetensors.SafetensorError, OSError) as error:
        raise IntegrityError(
            f"{path} is not a whole safetensors file ({error}); fetch it again"
        ) from None


def write_weights(folder: Path, tensors: Iterable[tuple[str, Tensor]]) -> dict[str, str]:
    """Write tensors as they come, in files of about ``SHARD_BYTES``. Returns file name -> sha256."""
    parts: list[dict[str, int]] = []  # tensor -> bytes, of each file
    held: dict[str, Tensor] = {}

    def flush() -> None:
        path = folder / f".part-{len(parts):05}"
        safetensors.torch.save_file(held, path, metadata={"format": "pt"})
        path.chmod(0o644)  # safetensors lets only the owner read it
        parts.append({name: tensor.nbytes for name, tensor in held.items()})
        held.clear()

    for name, tensor in tensors:
        if held and sum(one.nbytes for one in held.values()) + tensor.nbytes > SHARD_BYTES:
            flush()
        # a file holds each tensor's own bytes, also where two share them
        held[name] = tensor.clone(memory_format=torch.contiguous_format)
    flush()
    names = (
        [ONE]
        if len(parts) == 1
        else [
            f"model-{number:05}-of-{len(parts):05}.safetensors"
            for number in range(1, len(parts) + 1)
        ]
    )
    if len(parts) > 1:
        index = {"metadata": {"total_size": sum(sum(one.values()) for one in parts)}}
        weight_map = {
            tensor: file for file, part in zip(names, parts, strict=True) for tensor in part
        }
        (folder / INDEX).write_text(json.dumps(index | {"weight_map": weight_map}, indent=1))
    return {
        name: sha256_of((folder / f".part-{number:05}").rename(folder / name))
        for number, name in enumerate(names)
    }


def sha256_of(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
