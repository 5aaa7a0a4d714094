"""Four small text corpora for the demo and for self-tests.

The corpora are Python code, English prose, C++ headers and mathematical code. The text is read from
the Python installation and from decentra's dependencies, so no data is bundled or downloaded. The
corpora are deterministic for given versions of Python, torch and sympy.
"""

import hashlib
import importlib.util
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
lazy from pydoc_data.topics import topics

from decentra.errors import DataError

DOMAIN_BYTES = 400_000
HELD_OUT_BYTES = 32_768
# Only the start of each file is read, so that one large generated file cannot dominate a corpus.
MAX_FILE_BYTES = 24_000


@dataclass(frozen=True, slots=True)
class DomainText:
    """The text of one corpus.

    Attributes:
        name: The corpus name, such as "code".
        train: The text to train on.
        held_out: The evaluation text, taken from the end of the corpus.
    """

    name: str
    train: bytes = field(repr=False)
    held_out: bytes = field(repr=False)


def embedded_domain_names() -> tuple[str, ...]:
    """Returns the names of the demo corpora."""
    return tuple(_DOCUMENT_READERS)


def write_domain(name: str, folder: Path, part: slice = slice(None)) -> Path:
    """Writes the training text of a demo corpus to a file for `decentra join --data`.

    Args:
        name: One of `embedded_domain_names`.
        folder: The output folder, which is created if it does not exist.
        part: The byte range of the training text to write.

    Returns:
        The path of the new file, `NAME.txt`.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}.txt"
    text = read_embedded_domain(name).train[part]
    # Slicing by bytes may split a multi-byte character.
    path.write_text(text.decode(errors="ignore"), encoding="utf-8")
    return path


@lru_cache(maxsize=16)
def read_embedded_domain(
    name: str, num_bytes: int = DOMAIN_BYTES, held_out_bytes: int = HELD_OUT_BYTES
) -> DomainText:
    """Returns the text of a demo corpus.

    Args:
        name: One of `embedded_domain_names`.
        num_bytes: The total number of bytes to read.
        held_out_bytes: The number of bytes at the end to hold out for evaluation.

    Raises:
        DataError: If the corpus is unknown, not installed or smaller than `num_bytes`.
    """
    if name not in _DOCUMENT_READERS:
        raise DataError(f"unknown demo corpus '{name}'; available: {', '.join(_DOCUMENT_READERS)}")
    text = bytearray()
    for document in _DOCUMENT_READERS[name]():
        text += document + b"\n"
        if len(text) >= num_bytes:
            break
    if len(text) < num_bytes:
        raise DataError(f"demo corpus '{name}' has {len(text)} bytes; expected {num_bytes}")

    train_bytes = num_bytes - held_out_bytes
    return DomainText(
        name=name,
        train=bytes(text[:train_bytes]),
        held_out=bytes(text[train_bytes:num_bytes]),
    )


def _read_code() -> Iterator[bytes]:
    """Yields the top-level modules of Python's standard library."""
    standard_library = Path(os.__file__).parent
    return _read_files(standard_library, (".py",), is_recursive=False)


def _read_prose() -> Iterator[bytes]:
    """Yields the topics of Python's language reference."""
    for topic in _shuffle(topics):
        yield topics[topic].encode()


def _read_headers() -> Iterator[bytes]:
    """Yields the C++ headers of torch."""
    include = _find_package("torch", domain="headers") / "include"
    if not (include / "torch").is_dir():
        include = Path(sys.base_prefix, "include")  # conda installs the headers here.
    # The other folders contain generated code or libraries that only some builds include.
    for folder in ("torch", "c10"):
        yield from _read_files(include / folder, (".h", ".hpp"))


def _read_math() -> Iterator[bytes]:
    """Yields the modules of sympy, which every supported version of torch requires."""
    sympy = _find_package("sympy", domain="math")
    return _read_files(sympy, (".py",), skipped_folders=("tests", "benchmarks"))


_DOCUMENT_READERS: dict[str, Callable[[], Iterator[bytes]]] = {
    "code": _read_code,
    "prose": _read_prose,
    "headers": _read_headers,
    "math": _read_math,
}


def _find_package(name: str, domain: str) -> Path:
    """Returns the folder of an installed package without importing it."""
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        raise DataError(
            f"demo corpus '{domain}' requires the package {name}, "
            f"which is not installed; pip install {name}"
        )
    return Path(spec.origin).parent


def _read_files(
    root: Path,
    suffixes: tuple[str, ...],
    *,
    is_recursive: bool = True,
    skipped_folders: Collection[str] = (),
) -> Iterator[bytes]:
    """Yields the start of each file below `root`. Skips unreadable and binary files."""
    skipped = {"__pycache__", *skipped_folders}
    relative_paths = []
    for folder, subfolders, file_names in os.walk(root):
        subfolders[:] = [name for name in subfolders if is_recursive and name not in skipped]
        for name in file_names:
            if name.endswith(suffixes):
                relative_paths.append(Path(folder, name).relative_to(root).as_posix())

    for relative_path in _shuffle(relative_paths):
        try:
            with open(root / relative_path, "rb") as file:
                data = file.read(MAX_FILE_BYTES)
        except OSError:
            continue
        if data and b"\0" not in data:
            yield data.replace(b"\r\n", b"\n")


def _shuffle(names: Iterable[str]) -> list[str]:
    """Shuffles names by hash, so that the held-out text resembles the training text."""
    return sorted(names, key=lambda name: hashlib.sha256(name.encode()).digest())
