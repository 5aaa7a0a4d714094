"""Reads the log in the organiser's run directory, also while a host runs. Imports no torch."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from decentra.config.resolve import resolve
from decentra.errors import IntegrityError
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import LOG_FILE, RUN_PUBLIC_KEY_FILE, RunDir
from decentra.storage.files import Folder
from decentra.storage.log_store import LogStore


def read_run_state(run: RunDir) -> RunState:
    """Returns the state at the end of the log in the organiser's run directory, if it has a log."""
    rules = resolve(run.manifest())
    path = run.host / LOG_FILE
    if not path.is_file():
        return new_run_state(rules)
    signed_log = SignedLog(rules, load_trust(run))
    with (
        tempfile.TemporaryDirectory(prefix="decentra-") as scratch,
        open_log_copy(path, Path(scratch)) as store,
    ):
        signed_log.load(store.newest()[1], str(path))
    return signed_log.state


def load_trust(run: RunDir) -> TrustChain:
    """Returns the chain of trust that verifies the host's log."""
    return TrustChain(run.manifest().run_id(), Folder(run.host).read(RUN_PUBLIC_KEY_FILE) or b"")


@contextmanager
def open_log_copy(path: Path, scratch: Path) -> Iterator[LogStore]:
    """Opens a copy of the host's log in `scratch`, because SQLite would lock the original."""
    for file in (path, path.with_name(f"{path.name}-wal")):
        if file.is_file():
            shutil.copyfile(file, scratch / file.name)
    try:
        with closing(LogStore(scratch / path.name)) as store:
            yield store
    except IntegrityError:
        raise IntegrityError(
            f"log {path} is corrupt, or is being written; "
            "try again, or restore the file from your backup"
        ) from None
