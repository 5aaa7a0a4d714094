"""The files that accompany a model's weights, such as its tokenizer, chat template and licence.

They go wherever the model goes, and `sanitiser` decides which of them may. A run stores each file
in parts of at most `PART_BYTES`. Each part is a blob, and the manifest lists their digests.
"""

from __future__ import annotations

from collections.abc import Mapping

from decentra.config import Manifest
from decentra.errors import IntegrityError
from decentra.hub import sanitiser
from decentra.hub.sanitiser import MAX_SMALL_FILES_BYTES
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
