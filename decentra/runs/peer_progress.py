"""Tells from a peer's state directory whether the peer has already trained in a run."""

from contextlib import suppress
from pathlib import Path

from decentra.config import manifest_from_bytes
from decentra.errors import DecentraError
from decentra.ids import RunId
from decentra.protocol import serialization
from decentra.protocol.evaluation import Work
from decentra.runs.peer_state import MANIFEST_FILE, OPTIMIZER_FILE, WORK_FILE


def has_trained(root: Path, run_id: RunId) -> bool:
    """Returns whether the state directory `root` records a training step in this run."""
    with suppress(DecentraError, OSError):
        path = root / MANIFEST_FILE
        if manifest_from_bytes(path.read_bytes(), str(path)).run_id() != run_id:
            return False
        if (root / OPTIMIZER_FILE).is_file():
            return True
        stored = (root / WORK_FILE).read_bytes()
        return bool(serialization.unpack(stored, serialization.classes_by_tag(Work)).num_steps)
    return False
