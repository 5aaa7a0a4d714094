"""The files beside a model's weights, such as its tokenizer, chat template and licence. They go
where the model goes, and nothing in them is executed.

In a run each file is one blob, or several parts of ``PART_BYTES``; the manifest names them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

from decentra.config import Manifest
from decentra.data.tokens import NUM_BYTE_TOKENS, TOKENIZER_FILE
from decentra.errors import IntegrityError
from decentra.hf.files import INDEX
from decentra.ids import Digest, digest_of

TOKENIZER_CONFIG = "tokenizer_config.json"
PART_BYTES = 64 << 20
WEIGHTS = (".safetensors", INDEX)
LEFT_OUT = (
    ".py",
    ".pyc",
    ".bin",
    ".pt",
    ".pth",
    ".ckpt",
    ".pkl",
    ".pickle",
    ".h5",
    ".msgpack",
    ".onnx",
    ".onnx_data",
    ".gguf",
    ".ot",
    ".tflite",
    ".npz",
    ".zip",
)
_NAMES_OF_CODE = ("auto_map", "auto_mapping", "megatron_config", "megatron_core")
_OURS = ("README.md", "decentra.json")  # written anew for each model


def files_beside(folder: Path) -> dict[str, Path]:
    """By name. Left out: weights of any format, code, hidden files, and the model card."""
    found = sorted([*folder.glob("*"), *folder.glob("additional_chat_templates/*")])
    names = {
        path.relative_to(folder).as_posix(): path
        for path in found
        if path.is_file() and not path.name.startswith(".")
    }
    return {
        name: path
        for name, path in names.items()
        if name not in _OURS and not name.endswith((*WEIGHTS, *LEFT_OUT))
    }


def read_companions(folder: Path) -> dict[str, bytes]:
    """File name -> contents."""
    return {
        name: without_code(name, path.read_bytes()) for name, path in files_beside(folder).items()
    }


def parts_of(data: bytes) -> Iterator[bytes]:
    """As they travel: at least one."""
    yield from (data[at : at + PART_BYTES] for at in range(0, len(data) or 1, PART_BYTES))


def pack(files: Mapping[str, bytes]) -> tuple[dict[str, tuple[Digest, ...]], dict[Digest, bytes]]:
    """The manifest's entry for these files, and their blobs."""
    parts = {name: list(parts_of(data)) for name, data in files.items()}
    named = {name: tuple(map(digest_of, several)) for name, several in parts.items()}
    return named, {digest_of(part): part for several in parts.values() for part in several}


def digests_of(manifest: Manifest) -> tuple[Digest, ...]:
    """The blobs of a run that go with its weights."""
    named = (
        manifest.data.tokenizer,
        manifest.model.layout,
        *(part for parts in manifest.small_files.values() for part in parts),
    )
    return tuple(dict.fromkeys(digest for digest in named if digest is not None))


def companions_of(manifest: Manifest, blobs: Mapping[Digest, bytes]) -> dict[str, bytes]:
    """File name -> contents, of files whose blobs are all there. They came from others, so
    references to code are removed. Raises IntegrityError.
    """
    whole = {
        name: parts
        for name, parts in manifest.small_files.items()
        if all(part in blobs for part in parts)
    }
    return {
        name: without_code(name, b"".join(blobs[part] for part in parts))
        for name, parts in whole.items()
    }


def without_code(name: str, data: bytes) -> bytes:
    """A JSON file without the entries that name code which transformers or PEFT would import.
    Raises IntegrityError.
    """
    if not name.endswith(".json") or not any(key.encode() in data for key in _NAMES_OF_CODE):
        return data
    try:
        found = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise IntegrityError(f"the model's {name} is not JSON: {error}") from None
    if not isinstance(found, dict) or not any(found.get(key) for key in _NAMES_OF_CODE):
        return data
    return json.dumps(
        {key: value for key, value in found.items() if key not in _NAMES_OF_CODE},
        indent=2,
        ensure_ascii=False,
    ).encode()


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
