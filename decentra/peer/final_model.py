"""Writes the model of a finished run into a peer's state directory, once the peer has left."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

from decentra.auth.invite import Invite
from decentra.config import Manifest
from decentra.errors import IntegrityError, Refused, Unreachable
from decentra.fragments.vectors import as_bytes
from decentra.monitoring.evaluation_log import write_evaluations
from decentra.monitoring.logs import LogEvents
from decentra.peer import state_dir
from decentra.protocol.best_weights import KeptRounds
from decentra.runs import export
from decentra.runs.fetch_weights import fetch_weights
from decentra.runs.reader import open_reader
from decentra.runtime.event_loop import locked_dir
from decentra.storage.files import Folder
from decentra.storage.kept_weights import KEPT_DIR, KeptStore


async def save_final_model(invite: Invite, manifest: Manifest, root: Path) -> dict[str, Any]:
    """Pulls the model from the host, or else from the peer's own weights.

    Large snapshots and updates are deleted afterwards, unless the host is away and may lack them.

    Args:
        invite: Leads to the run.
        manifest: The run's manifest.
        root: The peer's state directory.

    Returns:
        The summary of `export.pull`.

    Raises:
        DecentraError: The model cannot be written, for example because the disk is too small or
            the user has changed an earlier one. The peer's weights stay then.
    """
    # The name is the run's, because a state directory may serve another run next.
    target = root / f"model-{invite.run_id[:8]}"
    is_large = state_dir.has_large_weights(manifest)
    with locked_dir(root):
        try:
            if manifest.kind.is_finetuning and not is_large:
                await keep_best_weights(invite, root)
            summary = await export.pull(invite, target, asks_peers=False)
        except (Unreachable, Refused, IntegrityError) as error:
            reason = f"cannot pull from the host, so this peer takes its own weights ({error})"
            LogEvents(run=invite.run_id[:8]).emit("reading-folder", reason=reason)
            return await export.pull(root, target)
        if is_large:
            state_dir.delete_weights(root)
    return summary


async def keep_best_weights(invite: Invite, root: Path) -> None:
    """Copies the host's choice, so that a pull from the state directory gives the same folder."""
    shutil.rmtree(root / KEPT_DIR, ignore_errors=True)
    store = KeptStore(root, KeptRounds())
    store.save(store.index)
    async with open_reader(invite) as reader:
        write_evaluations(Folder(root), await reader.evaluations())
        _, summary = await reader.status()
        if summary.kept.best is not None:
            weights, _ = await fetch_weights(reader, at_round=summary.kept.best.round)
            vectors = weights.vectors.items()
            store.add((weights.states[fragment], as_bytes(values)) for fragment, values in vectors)
    store.save(replace(summary.kept, rounds=store.index.rounds))
