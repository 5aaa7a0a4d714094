"""The files beside a model's weights, such as its tokenizer, chat template and licence. They go
where the model goes, and `gate.py` says which of them may.

In a run each file is one blob, or several parts of ``PART_BYTES``; the manifest names them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import cache

from decentra.config import Manifest
from decentra.data.tokens import NUM_BYTE_TOKENS, TOKENIZER_FILE
from decentra.errors import IntegrityError
from decentra.hf import gate
from decentra.hf.gate import MAX_SMALL_FILES_BYTES, TOKENIZER_CONFIG
from decentra.ids import Digest, digest_of

PART_BYTES = 64 << 20


def parts_of(data: bytes) -> Iterator[bytes]:
    """As they travel: at least one."""
    yield from (data[at : at + PART_BYTES] for at in range(0, len(data) or 1, PART_BYTES))


def pack(files: Mapping[str, bytes]) -> tuple[dict[str, tuple[Digest, ...]], dict[Digest, bytes]]:
    """The manifest's entry for these files, and their blobs."""
    parts = {name: list(parts_of(data)) for name, data in files.items()}
    named = {name: tuple(map(digest_of, several)) for name, several in parts.items()}
    return named, {digest_of(part): part for several in parts.values() for part in several}


def files_to_fetch(manifest: Manifest) -> list[str]:
    """Returns the names of a run's files that the gate allows. A peer never asks for others."""
    return [name for name in manifest.files if gate.is_run_file(name)]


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
    """Raises IntegrityError unless a part fits the size that the manifest gives for its file."""
    num_bytes = manifest.file_sizes.get(name, 0)
    num_parts = max(1, -(-num_bytes // PART_BYTES))
    expected_bytes = min(PART_BYTES, num_bytes - index * PART_BYTES)
    if len(manifest.files[name]) != num_parts or len(part) != expected_bytes:
        raise IntegrityError(
            f"{name} of run '{manifest.name}' does not have the {num_bytes} bytes that the run "
            "announces. Tell its organiser"
        )


def complete(companions: Mapping[str, bytes], *, reads_bytes: bool) -> dict[str, bytes]:
    """Returns the files, and what else transformers needs to read text as the model does.

    Args:
        companions: The contents of the model's small files, by name.
        reads_bytes: The model's tokens are bytes, so it gets a tokenizer for those.
    """
    files = dict(companions)
    if reads_bytes:
        files[TOKENIZER_FILE] = byte_tokenizer()
    if TOKENIZER_FILE in files:
        files.setdefault(
            TOKENIZER_CONFIG, json.dumps({"tokenizer_class": "PreTrainedTokenizerFast"}).encode()
        )
    return files


@cache
def byte_tokenizer() -> bytes:
    """tokenizer.json in which a byte is the token of its own number."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    # GPT-2's table: printable bytes stand for themselves, the others for the characters from 256
    # on, in their order
    shown = [*range(ord("!"), ord("~") + 1), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    hidden = [byte for byte in range(NUM_BYTE_TOKENS) if byte not in shown]
    vocabulary = {chr(byte): byte for byte in shown} | {
        chr(NUM_BYTE_TOKENS + place): byte for place, byte in enumerate(hidden)
    }
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    return str(tokenizer.to_str()).encode()
