"""The files that accompany a model's weights, such as its tokenizer, chat template and licence.

They go wherever the model goes, and `sanitiser` decides which of them may. A run stores each file
in parts of at most `PART_BYTES`. Each part is a blob, and the manifest lists their digests.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from itertools import product
from string import ascii_uppercase

from decentra.config import Manifest
from decentra.errors import IntegrityError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE
from decentra.hub.sanitiser import GENERATION_CONFIG, MAX_SMALL_FILES_BYTES
from decentra.ids import Digest, digest_of

PART_BYTES = 64 << 20


def split_into_blobs(
    files: Mapping[str, bytes],
) -> tuple[dict[str, tuple[Digest, ...]], dict[Digest, bytes]]:
    """Splits files into the blobs of a run.

    Args:
        files: The contents of each file, by name.

    Returns:
        The digests of each file's parts, for `Manifest.files`; and the parts by their digests.
    """
    digests_by_file = {}
    blobs: dict[Digest, bytes] = {}
    for name, data in files.items():
        starts = [index * PART_BYTES for index in range(_count_parts(len(data)))]
        parts = [data[start : start + PART_BYTES] for start in starts]
        digests = tuple(digest_of(part) for part in parts)
        digests_by_file[name] = digests
        blobs.update(zip(digests, parts, strict=True))
    return digests_by_file, blobs


def missing_licence_files(
    files: Mapping[str, object], others: Iterable[Mapping[str, bytes]]
) -> dict[str, bytes]:
    """Returns the licence files of other models that `files` lacks, under names that are free."""
    texts = [other[name] for other in others for name in filter(sanitiser.is_licence_file, other)]
    new_texts = [text for text in dict.fromkeys(texts) if text not in files.values()]
    names = (f"LICENSE-{''.join(letters)}" for letters in product(ascii_uppercase, repeat=3))
    return dict(zip((name for name in names if name not in files), new_texts, strict=False))


def read_stop_tokens(files: Mapping[str, bytes]) -> list[int]:
    """Returns the tokens at which the model of these sanitised files stops writing."""
    config = json.loads(files.get(CONFIG_FILE, b"{}"))
    generation = json.loads(files.get(GENERATION_CONFIG, b"{}"))
    for settings in (generation, config, config.get("text_config")):
        match settings:
            case {"eos_token_id": int(token)}:
                return [token]
            case {"eos_token_id": list(tokens)}:
                return [token for token in tokens if isinstance(token, int)]
    return []


def with_stop_tokens(files: Mapping[str, bytes], tokens: Iterable[int]) -> dict[str, bytes]:
    """Returns the file that makes this model stop at these tokens, by its name."""
    settings = json.loads(files.get(GENERATION_CONFIG, b"{}"))
    settings["eos_token_id"] = list(dict.fromkeys(tokens))
    return {GENERATION_CONFIG: json.dumps(settings, indent=2).encode()}


def files_to_fetch(manifest: Manifest) -> list[str]:
    """Returns the names of a run's files that the sanitiser allows. No peer asks for others."""
    return [name for name in manifest.files if sanitiser.is_run_file(name)]


def small_files_to_fetch(manifest: Manifest) -> list[str]:
    """Returns `files_to_fetch` without weights.

    Raises:
        IntegrityError: They are larger than those of any real model.
    """
    names = [name for name in files_to_fetch(manifest) if name in manifest.small_files]
    num_bytes = sum(manifest.file_sizes.get(name, 0) for name in names)
    if num_bytes > MAX_SMALL_FILES_BYTES:
        raise IntegrityError(
            f"run '{manifest.name}' has {num_bytes} bytes of files beside its weights; "
            f"expected {MAX_SMALL_FILES_BYTES} at most. Tell its organiser"
        )
    return names


def check_part(manifest: Manifest, name: str, index: int, part: bytes) -> None:
    """Checks a downloaded part against the size that the manifest announces for its file.

    Args:
        manifest: The run's manifest.
        name: The file's name.
        index: The position of the part in the file, from 0.
        part: Its contents.

    Raises:
        IntegrityError: The part has another size, or the file has another number of parts.
    """
    num_bytes = manifest.file_sizes.get(name, 0)
    expected_bytes = min(PART_BYTES, num_bytes - index * PART_BYTES)
    if len(manifest.files[name]) != _count_parts(num_bytes) or len(part) != expected_bytes:
        raise IntegrityError(
            f"{name} of run '{manifest.name}' does not have the {num_bytes} bytes that the run "
            "announces. Tell its organiser"
        )


def _count_parts(num_bytes: int) -> int:
    """An empty file has one empty part."""
    return max(1, (num_bytes + PART_BYTES - 1) // PART_BYTES)
