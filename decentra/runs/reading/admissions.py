"""Finds and stores this user's admissions to a run, which allow reading from its peers.

An admission is the signed credential that the host issues when someone joins. A peer keeps its
admission in its state directory. A user who only reads the run receives an observer admission,
along with the peers' addresses, whenever `status` or `pull` reaches the host.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentra.averaging.client import AveragingClient
from decentra.config import Manifest, manifest_from_bytes
from decentra.errors import DecentraError, ManifestMismatch
from decentra.ids import RunId, digest_of
from decentra.protocol.auth.credentials import TrustChain, token_of
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import KEY_BYTES, Keypair, load_key
from decentra.protocol.messages import PeerView, Role
from decentra.runs.cache import peers_folder, run_state_dir
from decentra.runs.peer_state import CREDENTIALS_FILE, KEY_FILE, MANIFEST_FILE
from decentra.storage.contacts import Contact, read_contacts, write_contacts
from decentra.storage.files import Folder

# These are inside this user's `run_state_dir`.
OBSERVER_DIR = ".observer"
ELSEWHERE_DIR = ".elsewhere"  # one file per custom state directory, containing its path
OBSERVER_FILE = "admission"  # the private key and credentials, in one file so they always match


@dataclass(frozen=True)
class LocalAdmission:
    """A locally stored admission of a peer or observer. It may have been revoked since.

    Attributes:
        root: The directory in which the admission is stored.
        key: The key pair of the peer or observer.
        credentials: The verified credentials.
        manifest: The run's verified manifest.
    """

    root: Path
    key: Keypair
    credentials: bytes
    manifest: Manifest


def register_state_dir(run: RunId, root: Path) -> None:
    """Records a user-specified state directory, so that `find_admissions` can find it."""
    path = os.fsencode(root.absolute())
    with suppress(DecentraError, OSError):  # the user may have no writable home directory
        Folder(run_state_dir(run) / ELSEWHERE_DIR).replace(digest_of(path)[:16], path)


def find_admissions(invite: Invite) -> list[LocalAdmission]:
    """Returns the admissions of this user's peers or, if there are none, the observer admission.

    This prevents a revoked peer from falling back to an observer admission that it obtained
    earlier.
    """
    admissions = _find_peers(invite)
    if admissions:
        return admissions
    observer = _read_observer(invite)
    return [] if observer is None else [observer]


def find_invited_peers(invite: Invite, own_folder: Path | None = None) -> list[LocalAdmission]:
    """Returns this user's peers that joined with this invite, and the peer in `own_folder`."""
    peers = _find_peers(invite, [] if own_folder is None else [own_folder])
    return [peer for peer in peers if peer.root == own_folder or _came_with(invite, peer)]


def _find_peers(invite: Invite, known_roots: Iterable[Path] = ()) -> list[LocalAdmission]:
    base = run_state_dir(invite.run_id)
    saved = peers_folder(invite.run_id).glob(f"*/{CREDENTIALS_FILE}")
    roots = [*known_roots, *(path.parent for path in sorted(saved))]
    admissions = []
    with suppress(OSError):
        for note in sorted(base.glob(f"{ELSEWHERE_DIR}/*")):
            roots.append(Path(os.fsdecode(note.read_bytes())))
    for root in roots:
        with suppress(DecentraError, OSError):  # the folder may be gone, or serve another run now
            credentials = (root / CREDENTIALS_FILE).read_bytes()
            admissions.append(_verified(invite, root, load_key(root / KEY_FILE), credentials))
    return admissions


async def remember_as_observer(
    invite: Invite,
    manifest: Manifest,
    client: AveragingClient,
    key: Keypair,
    peers: Iterable[PeerView],
) -> None:
    """Saves an observer admission and the peers' addresses, for use when the host is offline.

    Errors are ignored, because reading from the host does not depend on the saved data.

    Args:
        invite: The reader's invite.
        manifest: The run's verified manifest.
        client: A client that is connected to the host.
        key: The identity of `client`.
        peers: The peers reported by the host.
    """
    contacts = tuple(Contact(peer.peer, peer.addresses) for peer in peers if peer.is_live)
    with suppress(DecentraError, OSError):
        folder = Folder(run_state_dir(invite.run_id) / OBSERVER_DIR)
        if not _has_observer_of(invite):
            if not client.credentials:
                await client.join(Role.OBSERVER, os.urandom(8).hex(), "status")
            folder.replace(MANIFEST_FILE, manifest.to_bytes())
            folder.replace(OBSERVER_FILE, key.seed, client.credentials)
        if contacts != read_contacts(folder):
            write_contacts(folder, contacts)


def _has_observer_of(invite: Invite) -> bool:
    """Returns whether the saved observer joined with this invite, not a possibly revoked one."""
    observer = _read_observer(invite)
    return observer is not None and _came_with(invite, observer)


def _came_with(invite: Invite, party: LocalAdmission) -> bool:
    admission = TrustChain(invite.run_id, invite.run_public).check_credentials(party.credentials)
    return not invite.token or admission.rights.invite == token_of(invite).id


def _read_observer(invite: Invite) -> LocalAdmission | None:
    root = run_state_dir(invite.run_id) / OBSERVER_DIR
    try:
        content = (root / OBSERVER_FILE).read_bytes()
        key = Keypair.from_seed(content[:KEY_BYTES])
        return _verified(invite, root, key, content[KEY_BYTES:])
    except (DecentraError, OSError, ValueError):
        return None


def _verified(invite: Invite, root: Path, key: Keypair, credentials: bytes) -> LocalAdmission:
    trust = TrustChain(invite.run_id, invite.run_public)
    trust.check_credentials(credentials, key.peer_id)
    manifest = manifest_from_bytes((root / MANIFEST_FILE).read_bytes())
    if manifest.run_id() != invite.run_id:
        raise ManifestMismatch(invite.run_id, manifest.run_id(), what=f"the manifest in {root}")
    return LocalAdmission(root, key, credentials, manifest)
