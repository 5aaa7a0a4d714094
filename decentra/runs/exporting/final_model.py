"""Saves the final model in a peer's state directory, after the run has finished."""

from pathlib import Path
from typing import Any

from decentra.config import Manifest
from decentra.errors import IntegrityError, Refused, Unreachable
from decentra.ids import RunId
from decentra.protocol.auth.invite import Invite
from decentra.runs.exporting import export
from decentra.runs.peer_state import delete_weights, has_large_weights
from decentra.runtime.event_loop import locked_dir
from decentra.runtime.logs import LogEvents


def final_model_folder(root: Path, run: RunId) -> Path:
    """Returns the model's folder in a state directory, which may be reused for another run."""
    return root / f"model-{run[:8]}"


async def save_final_model(invite: Invite, manifest: Manifest, root: Path) -> dict[str, Any]:
    """Saves the final model chosen by the host, falling back to the peer's latest weights.

    For a large model, the peer's checkpoints and updates are deleted afterwards. They are kept if
    the download from the host fails, because they may be the only copy.

    Args:
        invite: The invite to the run.
        manifest: The run's immutable configuration.
        root: The peer's state directory.

    Returns:
        The summary returned by `export.pull`.

    Raises:
        DecentraError: The model cannot be written, for example because the disk is full or the user
            has modified a previously saved model. The peer's weights are kept in that case.
    """
    target = final_model_folder(root, invite.run_id)
    with locked_dir(root):
        try:
            summary = await export.pull(invite, target, local_folder=root)
        except (Unreachable, Refused, IntegrityError, export.ResultUnavailable) as error:
            reason = f"cannot pull from the host, so this peer saves its last round ({error})"
            LogEvents(run=invite.run_id[:8]).emit("reading-folder", reason=reason)
            return await export.pull(
                root, target, round_number="last" if manifest.is_sync else None
            )
        if has_large_weights(manifest):
            delete_weights(root)
    return summary
