"""Stores what each fragment's aggregator remembers about the peers, for the host's next process.

A file is the digest of its remaining bytes, followed by safetensors. Losing one costs the guests a
few rounds of credit, and changes no weights. All functions block.
"""

from safetensors.torch import load, save

from decentra.deltas.outer.history import History
from decentra.ids import FragmentId, compute_digest
from decentra.storage.files import Folder

_DIGEST_BYTES = len(compute_digest(b""))


def read_history(folder: Folder, fragment: FragmentId) -> History | None:
    """Returns a fragment's history, or None if it is missing or corrupt."""
    content = folder.read(_file_name(fragment)) or b""
    digest, tensors = content[:_DIGEST_BYTES], content[_DIGEST_BYTES:]
    return load(tensors) if digest == compute_digest(tensors).encode() else None


def write_history(folder: Folder, fragment: FragmentId, history: History) -> None:
    """Replaces a fragment's history.

    Raises:
        OSError: The disk is full.
    """
    tensors = save(history)
    folder.replace(_file_name(fragment), compute_digest(tensors).encode(), tensors)


def _file_name(fragment: FragmentId) -> str:
    return f"history-{compute_digest(fragment.encode())[:16]}.bin"
