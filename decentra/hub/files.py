"""Reads and writes the safetensors and JSON files in a model folder.

Tensors are streamed one at a time, so a model may be larger than the available memory. Pickle
files are never loaded. A folder contains either `model.safetensors` or multiple shards with a
`model.safetensors.index.json`.
"""

import hashlib
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

import safetensors
lazy import torch
lazy from safetensors.torch import save_file
lazy from torch import Tensor

from decentra.errors import ConfigError, IntegrityError

CONFIG_FILE = "config.json"
INDEX_FILE = "model.safetensors.index.json"
WEIGHTS_FILE = "model.safetensors"
ROW_ARGUMENTS_FILE = "row_arguments.json"
EMBEDDINGS_FILE = "question_embeddings.safetensors"
README_FILE = "README.md"
ANCESTRY_FILE = "decentra-ancestry.json"
PROVENANCE_FILES = (README_FILE, ANCESTRY_FILE)  # These give a model's licence and origin.
# An exported adapter includes its base model in this subfolder if the base is not on the Hub.
BASE_FOLDER = "base"
SHARD_BYTES = 2 << 30
MAX_JSON_BYTES = 64 << 20

_WEIGHTS_NAME = re.compile(r"\w[\w.-]{0,200}\.safetensors", re.ASCII)


def is_weights_name(name: object) -> bool:
    """Returns whether `name` is a safetensors file name without a directory component."""
    return isinstance(name, str) and _WEIGHTS_NAME.fullmatch(name) is not None


def hash_file(path: Path) -> str:
    """Returns the hex-encoded SHA-256 hash of a file."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def parse_json(data: bytes, origin: str) -> dict[str, Any]:
    """Parses the contents of a model file as a JSON object.

    Args:
        data: The file contents.
        origin: The name of the file in error messages.

    Raises:
        IntegrityError: If the data is not a JSON object.
    """
    try:
        value = json.loads(data)
    except ValueError, RecursionError:
        raise IntegrityError(
            f"{origin} is not JSON and may be corrupt; pull or download the model again"
        ) from None
    if not isinstance(value, dict):
        raise IntegrityError(f"{origin}: expected a JSON object, got {type(value).__name__}")
    return value


def read_json(path: Path) -> dict[str, Any]:
    """Reads a file in a model folder as a JSON object.

    Raises:
        ConfigError: If the file does not exist.
        IntegrityError: If the file is too large or is not a JSON object.
    """
    try:
        num_bytes = path.stat().st_size
        if num_bytes > MAX_JSON_BYTES:
            raise IntegrityError(f"{path} has {num_bytes} bytes; expected {MAX_JSON_BYTES} at most")
        data = path.read_bytes()
    except FileNotFoundError:
        raise ConfigError(
            f"{path.parent} has no {path.name}; pass the folder of a complete model"
        ) from None
    return parse_json(data, str(path))


class TensorFiles:
    """A context manager that reads tensors lazily from the safetensors files in a folder.

    Call the instance with a tensor name to load that tensor.

    Args:
        folder: The model folder.
        only_file: A single file to read instead of the model weights, such as an adapter file.

    Attributes:
        folder: The model folder.
        files: The names of the opened safetensors files.

    Raises:
        ConfigError: If the folder contains no weights or a shard is missing.
        IntegrityError: If the index or a shard is corrupted.
    """

    def __init__(self, folder: Path, only_file: str | None = None) -> None:
        weight_map = {} if only_file else _read_weight_map(folder)
        self.folder = folder
        self.files = set(weight_map.values()) or {only_file or WEIGHTS_FILE}
        self._shard_by_tensor: dict[str, Any] = {}
        with ExitStack() as stack:
            for file_name in sorted(self.files):
                shard = stack.enter_context(_open_shard(folder / file_name))
                self._shard_by_tensor |= dict.fromkeys(shard.keys(), shard)
            missing = weight_map.keys() - self._shard_by_tensor.keys()
            if missing:
                raise IntegrityError(
                    f"{folder}: {len(missing)} tensors listed in the index are missing, "
                    f"such as {min(missing)}; download the model again"
                )
            if not self._shard_by_tensor:
                raise ConfigError(f"{folder}: its safetensors files contain no tensors")
            self._open_shards = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __contains__(self, name: object) -> bool:
        return name in self._shard_by_tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._shard_by_tensor)

    def __call__(self, name: str, rows: slice | None = None) -> Tensor:
        """Reads a tensor, or only the given slice of its first dimension."""
        shard = self._shard_by_tensor[name]
        tensor: Tensor = shard.get_tensor(name) if rows is None else shard.get_slice(name)[rows]
        return tensor

    def shape(self, name: str) -> tuple[int, ...]:
        """Returns the shape of a tensor without reading its values."""
        return tuple(self._shard_by_tensor[name].get_slice(name).get_shape())

    def main_dtype(self) -> torch.dtype:
        """Returns the dtype of the largest tensor. The dtype in config.json is often different."""
        largest = max(self, key=lambda name: math.prod(self.shape(name)))
        return self(largest, slice(0, 1)).dtype

    def close(self) -> None:
        """Closes the files."""
        self._open_shards.close()


def _read_weight_map(folder: Path) -> dict[str, str]:
    """Returns the mapping from tensor names to shard files, or {} if the folder has no index."""
    if not (folder / INDEX_FILE).is_file():
        return {}
    weight_map = read_json(folder / INDEX_FILE).get("weight_map")
    if not isinstance(weight_map, dict) or not all(map(is_weights_name, weight_map.values())):
        raise IntegrityError(
            f"{folder / INDEX_FILE} has no weight_map of file names that end in .safetensors"
        )
    return weight_map


def _open_shard(path: Path) -> Any:
    if not path.is_file():
        raise _missing_shard_error(path)
    try:
        return safetensors.safe_open(path, framework="pt")
    except (safetensors.SafetensorError, OSError) as error:
        raise IntegrityError(
            f"{path} is not a complete safetensors file ({error}); download it again"
        ) from None


def _missing_shard_error(path: Path) -> ConfigError:
    folder = path.parent
    if (folder / "adapter_config.json").is_file():
        return ConfigError(f"{folder} is an adapter; see 'decentra model merge --whole'")
    expected = f"expected {WEIGHTS_FILE} or {INDEX_FILE} with all its shards"
    if path.name == WEIGHTS_FILE:
        return ConfigError(f"{folder} has no model weights; {expected}")
    return ConfigError(f"{folder} is an incomplete download: {path.name} is missing; {expected}")


def save_tensors(path: Path, tensors: dict[str, Tensor]) -> None:
    """Writes a safetensors file for transformers and PEFT, with the default file permissions."""
    path.touch()
    mode = path.stat().st_mode
    save_file(tensors, path, metadata={"format": "pt"})
    with suppress(OSError):  # A mounted share may have no modes.
        path.chmod(mode)  # safetensors makes the file readable only by its owner.


def write_weights(folder: Path, tensors: Iterable[tuple[str, Tensor]]) -> None:
    """Writes tensors in shards of about `SHARD_BYTES`, holding one shard in memory at a time.

    Args:
        folder: The output folder, which must exist.
        tensors: An iterable of (name, tensor) pairs.
    """
    # Shard file names include the total number of shards, so the files are renamed at the end.
    sizes_by_draft: dict[Path, dict[str, int]] = {}
    for index, shard in enumerate(_split_into_shards(tensors)):
        draft = folder / f".part-{index:05}"
        save_tensors(draft, shard)
        sizes_by_draft[draft] = {name: tensor.nbytes for name, tensor in shard.items()}
        shard.clear()  # Free the memory before the next shard is filled.

    num_shards = len(sizes_by_draft)
    sizes_by_file = {}
    for number, (draft, sizes) in enumerate(sizes_by_draft.items(), start=1):
        file_name = _shard_name(number, num_shards)
        draft.rename(folder / file_name)
        sizes_by_file[file_name] = sizes
    if num_shards > 1:
        _write_index(folder, sizes_by_file)


def _split_into_shards(tensors: Iterable[tuple[str, Tensor]]) -> Iterator[dict[str, Tensor]]:
    shard: dict[str, Tensor] = {}
    shard_bytes = 0
    for name, tensor in tensors:
        if shard and shard_bytes + tensor.nbytes > SHARD_BYTES:
            yield shard
            shard = {}
            shard_bytes = 0
        # Clone the tensor, because safetensors rejects tensors that share memory.
        shard[name] = tensor.clone(memory_format=torch.contiguous_format)
        shard_bytes += tensor.nbytes
    yield shard


def _shard_name(number: int, num_shards: int) -> str:
    if num_shards == 1:
        return WEIGHTS_FILE
    return f"model-{number:05}-of-{num_shards:05}.safetensors"


def _write_index(folder: Path, sizes_by_file: Mapping[str, Mapping[str, int]]) -> None:
    weight_map: dict[str, str] = {}
    total_bytes = 0
    for file_name, sizes in sizes_by_file.items():
        weight_map |= dict.fromkeys(sizes, file_name)
        total_bytes += sum(sizes.values())
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    (folder / INDEX_FILE).write_text(json.dumps(index, indent=1))
