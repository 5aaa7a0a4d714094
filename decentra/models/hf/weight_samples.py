"""Reads the first rows of a checkpoint's matrices, without loading or downloading all of it."""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor
lazy from huggingface_hub import HfFileSystem

from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.download import NO_WEIGHTS
from decentra.hub.error_mapping import map_hub_errors
from decentra.hub.files import INDEX_FILE, WEIGHTS_FILE

MAX_HEADER_BYTES = 100 << 20  # the safetensors library has the same limit
MAX_SAMPLE_BYTES = 100 << 20  # limit on the rows sampled from one matrix

_HEADER_LENGTH_BYTES = 8
_SAFETENSORS_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
}


def find_saved_name(name: str, saved_names: Collection[str]) -> str | None:
    """Returns the checkpoint name of a model tensor, or None if the tensor is not in the file.

    Args:
        name: The tensor's name in the model.
        saved_names: The tensor names in the checkpoint. If the model was saved without its head,
            these names omit the first path component.
    """
    for candidate in (name, name.partition(".")[2]):
        if candidate in saved_names:
            return candidate
    return None


def read_first_rows(
    folder: Path,
    hub: str | None,
    names: Sequence[str],
    num_rows: int,
    first_row: int = 0,
) -> dict[str, Tensor]:
    """Reads a range of rows from selected matrices without reading or downloading other weights.

    Args:
        folder: The model's folder. The weights may be absent if `hub` is given.
        hub: The model's `owner/name@commit` on the Hub, or None.
        names: The names of the matrices in the model.
        num_rows: The maximum number of rows to read per matrix.
        first_row: The index of the first row to read.

    Returns:
        The rows in their stored dtype, keyed by name. A name is omitted if the checkpoint has no
        floating-point matrix with that name.

    Raises:
        ConfigError: If the model has no safetensors weights.
    """
    rows_by_name = {}
    for file_name, names_in_file in _group_by_file(folder, names).items():
        with _open_weights(folder / file_name, hub) as file:
            header_bytes = int.from_bytes(file.read(_HEADER_LENGTH_BYTES), "little")
            if header_bytes > MAX_HEADER_BYTES:
                continue
            header = json.loads(file.read(header_bytes))
            data_start = _HEADER_LENGTH_BYTES + header_bytes
            for name in names_in_file:
                entry = header.get(find_saved_name(name, header), {})
                rows = _read_rows(file, entry, data_start, first_row, num_rows)
                if rows is not None:
                    rows_by_name[name] = rows
    return rows_by_name


def _group_by_file(folder: Path, names: Sequence[str]) -> dict[str, list[str]]:
    weight_map = {}
    if (folder / INDEX_FILE).is_file():
        weight_map = json.loads(sanitiser.read(folder, INDEX_FILE))["weight_map"]
    if not weight_map:
        weight_map = dict.fromkeys(names, WEIGHTS_FILE)

    names_by_file: dict[str, list[str]] = {}
    for name in names:
        saved_name = find_saved_name(name, weight_map)
        if saved_name is not None:
            names_by_file.setdefault(weight_map[saved_name], []).append(name)
    return names_by_file


@contextmanager
def _open_weights(path: Path, hub: str | None) -> Iterator[Any]:
    """Opens a local weights file, falling back to HTTP range requests to the Hub."""
    if path.is_file():
        with path.open("rb") as file:
            yield file
        return
    if hub is None:
        raise ConfigError(
            f"{path.parent} has no weights in safetensors; "
            "convert them to safetensors, because other formats can contain executable code"
        )
    with map_hub_errors(hub, NO_WEIGHTS):
        with HfFileSystem().open(f"{hub}/{path.name}", "rb", cache_type="none") as file:
            yield file


def _read_rows(
    file: BinaryIO,
    entry: Mapping[str, Any],
    data_start: int,
    first_row: int,
    max_rows: int,
) -> Tensor | None:
    """Reads rows of the tensor in a safetensors header entry, or returns None for non-matrices."""
    dtype = _SAFETENSORS_DTYPES.get(entry.get("dtype", ""))
    if dtype is None or len(entry["shape"]) != 2:
        return None
    total_rows, num_columns = entry["shape"]
    num_rows = min(max_rows, total_rows - first_row)
    row_bytes = num_columns * dtype.itemsize
    num_bytes = num_rows * row_bytes
    if not 0 < num_bytes <= MAX_SAMPLE_BYTES:
        return None
    file.seek(data_start + entry["data_offsets"][0] + first_row * row_bytes)
    data = bytearray(file.read(num_bytes))
    return torch.frombuffer(data, dtype=dtype).view(num_rows, num_columns)
