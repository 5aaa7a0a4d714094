"""Locates and manages a peer's state directory, and defines the files in it.

The directory persists across restarts. It is shared by the peer's two processes: the trainer, and
the sidecar, which handles networking. In an MoE run, a peer's "share" is the subset of experts that
it trains. The coordinator on the host assigns the shares. This module does not use the network.
"""

import shutil
from math import ceil
from pathlib import Path

from decentra.config import Manifest, PeerConfig
from decentra.errors import ConfigError
from decentra.ids import RunId
from decentra.protocol.auth.invite import Invite
from decentra.runs.cache import peers_folder
from decentra.storage.contacts import CONTACTS_FILE
from decentra.storage.files import Folder
from decentra.storage.preflight import check_understood
from decentra.storage.replica_state import STATE_FILE
from decentra.storage.rescued import RESCUED_DIR, RescuedCopies

KEY_FILE = "identity.key"
MANIFEST_FILE = "manifest.json"
LAYOUT_FILE = "layout"
CREDENTIALS_FILE = "credentials"
RUN_KEY_FILE = "run-public-key"
BLOBS_DIR = "blobs"
FILES_DIR = "files"  # the model's config and tokenizer files, by digest; served for `pull`
POSITIONS_DIR = "positions"  # the batches consumed by each step of a custom training loop
SHARE_FILE = "share"  # the number of experts that the peer owns
WORK_FILE = "work"  # the peer's cumulative steps, tokens and traffic
OPTIMIZER_FILE = "optimizer.safetensors"
TRAINER_LOG_FILE = "trainer.log"
KNOWN_PEERS_FILE = "known-peers.json"
RUN_FILE = "run"  # the id of the run that the directory belongs to
CLAIM_FILE = ".decentra-peer"  # marks a folder in which a peer may replace and delete files
_HARMLESS_NAMES = (KEY_FILE, "lost+found")

# The files of a model with more trainable weights than this are deleted after the run. Checkpoints
# and updates take up to four times the size of the weights.
MAX_LEFTOVER_WEIGHTS_BYTES = 256 << 20


def state_dir(run: RunId, config: PeerConfig) -> Path:
    """Returns the folder in which this peer keeps its key and weights."""
    return config.dir or peers_folder(run) / config.peer_name


def comparison_folder(root: Path, run: RunId) -> Path:
    """Returns the folder of `join --compare-alone` in a state directory."""
    return root / f"alone-{run[:8]}"


def check_state_dir(root: Path) -> None:
    """Raises VersionMismatch if this release must not write to a host's or peer's directory."""
    check_understood(root, MANIFEST_FILE, BLOBS_DIR)


def claim_state_dir(run: RunId, config: PeerConfig) -> Path:
    """Returns `state_dir`, after checking that the peer can safely write there.

    Raises:
        ConfigError: The user-specified directory contains files and is not a peer's directory.
        VersionMismatch: A newer release has written to the directory.
    """
    root = state_dir(run, config)
    if config.dir is None or (root / CLAIM_FILE).is_file():
        check_state_dir(root)
        return root
    folder = Folder(root)
    for path in sorted(root.iterdir()):
        # Allow hidden files, such as those in a home directory. A peer never modifies them.
        is_safe = path.name.startswith(".") or path.name in _HARMLESS_NAMES
        is_empty_lock = path.name == "lock" and not path.lstat().st_size
        if not (is_safe or is_empty_lock):
            raise ConfigError(
                f"{root} is not a peer's state directory: it contains other files, such as "
                f"{path.name}; pass a new or empty folder with --dir"
            )
    folder.replace(CLAIM_FILE)
    return root


def bind_to_run(root: Path, invite: Invite, *, is_chosen_by_user: bool) -> None:
    """Binds a state directory to a run, and deletes the files of any previous run.

    The peer's identity is kept.

    Args:
        root: The peer's state directory.
        invite: The invite that identifies the run.
        is_chosen_by_user: Whether the user chose the directory. If so, it may previously have been
            used for another run.

    Raises:
        ConfigError: The directory belongs to a different run with the same id or id prefix, so one
            of the two invites is forged. The default directory is named after that prefix, so a
            forged invite could otherwise erase the real run's files.
    """
    folder = Folder(root)
    earlier_run = folder.read(RUN_FILE)
    is_same_run = earlier_run == invite.run_id.encode()
    is_same_key = folder.read(RUN_KEY_FILE) in (None, invite.run_public)
    has_other_key = is_same_run and not is_same_key
    has_similar_id = earlier_run is not None and not is_same_run and not is_chosen_by_user
    if has_other_key or has_similar_id:
        raise ConfigError(
            f"{root} belongs to a different run than this invite, although their ids look the "
            "same. One of the two invites is forged: ask the organiser which one is genuine"
        )
    folder.replace(RUN_KEY_FILE, invite.run_public)
    if is_same_run:
        return
    delete_weights(root)
    for name in (FILES_DIR, POSITIONS_DIR, RESCUED_DIR):
        shutil.rmtree(root / name, ignore_errors=True)
    for name in (LAYOUT_FILE, SHARE_FILE, WORK_FILE, CONTACTS_FILE):
        folder.delete(name)
    folder.replace(RUN_FILE, invite.run_id.encode())


def rescued_copies(root: Path) -> RescuedCopies:
    """Returns the store for the backups that a peer makes if the host has lost recent rounds.

    Each backup includes all files that a new host needs to take over the run.
    """
    run_files = (MANIFEST_FILE, RUN_KEY_FILE, LAYOUT_FILE, FILES_DIR)
    return RescuedCopies(root, BLOBS_DIR, (*run_files, CONTACTS_FILE, KNOWN_PEERS_FILE))


def has_large_weights(manifest: Manifest) -> bool:
    """Returns whether the checkpoints and updates are too large to keep after the run ends."""
    return manifest.model.size.trainable_bytes > MAX_LEFTOVER_WEIGHTS_BYTES


def delete_weights(root: Path) -> None:
    """Deletes a peer's checkpoints, updates, replica state file and optimizer state."""
    shutil.rmtree(root / BLOBS_DIR, ignore_errors=True)
    Folder(root).delete(STATE_FILE)
    Folder(root).delete(OPTIMIZER_FILE)


def save_share_size(root: Path, num_experts: int) -> None:
    """Saves the number of experts permanently assigned to the peer, for use after a restart.

    Raises:
        OSError: The state directory `root` cannot be written.
    """
    Folder(root).replace(SHARE_FILE, str(num_experts).encode())


def owned_share_size(manifest: Manifest, config: PeerConfig) -> int:
    """Returns the number of experts saved by `save_share_size`, or 0 if none was saved."""
    share_file = state_dir(manifest.run_id(), config) / SHARE_FILE
    try:
        return int(share_file.read_text())
    except OSError, ValueError:
        return 0


def expected_share_size(manifest: Manifest, config: PeerConfig) -> int:
    """Predicts the number of experts that the coordinator will assign to a peer.

    A peer needs this estimate because it plans its memory and loads the model before it connects to
    the coordinator.
    """
    num_owned = owned_share_size(manifest, config)
    groups = manifest.expert_groups()
    if config.experts is not None:
        num_requested = sum(len(group) for group in groups if set(group) & set(config.experts))
    elif config.num_experts is not None:
        group_size = max(map(len, groups))  # experts are placed in complete groups
        num_requested = ceil(config.num_experts / group_size) * group_size
    else:
        num_requested = num_owned or manifest.experts_per_peer
    return min(manifest.model.num_experts, max(num_requested, num_owned))
