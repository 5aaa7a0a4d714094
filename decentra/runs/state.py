"""A peer's own folder, as far as both of its processes use it. No network."""

from __future__ import annotations

from pathlib import Path

import platformdirs

from decentra.config import Manifest, PeerConfig
from decentra.files import Folder
from decentra.ids import RunId

SHARE_FILE = "share"  # the number of experts that the peer owns


def state_dir(run: RunId, config: PeerConfig) -> Path:
    """Returns the folder in which this peer keeps its key and weights."""
    return config.dir or platformdirs.user_state_path("decentra") / run[:16] / config.peer_name


def note_share_size(root: Path, num_experts: int) -> None:
    """Tells the peer's next process how large its fixed share is. Raises OSError."""
    Folder(root).replace(SHARE_FILE, str(num_experts).encode())


def expected_share_size(manifest: Manifest, config: PeerConfig) -> int:
    """Returns the number of experts that a peer will train, before the service has said so.

    The peer needs it earlier: it plans its memory before it loads the model and greets.
    """
    try:
        num_owned = int((state_dir(manifest.run_id(), config) / SHARE_FILE).read_text())
    except (OSError, ValueError):
        num_owned = 0
    groups = manifest.expert_groups()
    if config.experts is not None:
        num_wanted = sum(len(group) for group in groups if set(group) & set(config.experts))
    elif config.num_experts is not None:
        group_size = max(map(len, groups))  # experts are placed in whole groups
        num_wanted = -(-config.num_experts // group_size) * group_size
    else:
        num_wanted = num_owned or manifest.experts_per_peer
    return min(manifest.model.num_experts, max(num_wanted, num_owned))
