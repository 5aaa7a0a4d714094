"""Keeps a contributor of an earlier version from making the model forget her rows by accident.

A model that trains only on new rows forgets much of what the old ones taught it. Only the peer that
has those rows can prevent that, and the run's ancestry shows who that is.
"""

from pathlib import Path

from decentra.config import Manifest, PeerConfig
from decentra.config.formats import Feature
from decentra.data.files import split_location
from decentra.errors import ConfigError
from decentra.hub.sanitiser import PARENTS_FILE
from decentra.models.ancestry.record import Ancestry, Version
from decentra.protocol.auth.keys import load_key
from decentra.protocol.names import pseudonym
from decentra.runs.cache import peers_folder
from decentra.runs.peer_state import KEY_FILE

WAIVER = "--accept-forgetting"


def check_earlier_rows(
    manifest: Manifest, folder: Path, peer: PeerConfig, *, is_alone: bool = False
) -> None:
    """Checks that a peer trains on its rows of the earlier versions again, or has waived that.

    Args:
        manifest: The run's manifest.
        folder: The folder with the run's files.
        peer: The peer's settings.
        is_alone: Whether this is `decentra train`. No other peer has the earlier rows then, so a
            version counts as the user's own unless the names show that it is somebody else's.

    Raises:
        ConfigError: The peer has trained an ancestor of the model, and leaves those rows out.
    """
    is_checked = manifest.has(Feature.EARLIER_ROWS) and not peer.accept_forgetting
    if not (is_checked and PARENTS_FILE in manifest.files and peer.data):
        return
    parents = Ancestry.parse((folder / PARENTS_FILE).read_bytes(), f"the run's {PARENTS_FILE}")
    trained = [
        version
        for version in parents.versions
        if not version.has_public_data
        and (_has_trained(peer, version) or (is_alone and _may_be_own(peer, version)))
    ]
    if not trained:
        return
    is_certain = _has_trained(peer, trained[-1])
    subject = f"{peer.name or 'This peer'} has" if is_certain else "You may have"
    introduction = (
        f"{subject} trained '{trained[-1].name}', an earlier version of this model. Without those "
        "rows, the model forgets much of what it learned from them."
    )
    locations = [location for earlier_set in peer.earlier for location in earlier_set.data]
    if not locations:
        raise ConfigError(
            f"{introduction} To train and validate on them again, add '--data OLD_DATA "
            f"--earlier-data v1=OLD_DATA'. To go on without them, add {WAIVER}"
        )
    for location in locations:
        if not any(_contains(data, location) for data in peer.data):
            raise ConfigError(
                f"{introduction} --earlier-data only validates on them, so also pass {location} to "
                "--data. If your data has these rows already, or to go on without them, add "
                f"{WAIVER}"
            )


def _has_trained(peer: PeerConfig, version: Version) -> bool:
    """Returns whether a version lists the peer, by its name or by its pseudonym in that run."""
    if peer.name:
        return version.has_contributor(peer.name)
    if version.run is None:
        return False
    try:
        key = load_key(peers_folder(version.run) / peer.peer_name / KEY_FILE)
    except ConfigError:  # it has not joined that run from here
        return False
    return version.has_contributor(pseudonym(key.peer_id))


def _may_be_own(peer: PeerConfig, version: Version) -> bool:
    is_trained = version.origin in ("train", "run")
    return is_trained and (not peer.name or version.is_unattributed)


def _contains(outer: str | Path, inner: str | Path) -> bool:
    (outer_path, outer_split), (inner_path, inner_split) = map(split_location, (outer, inner))
    is_inside = inner_path.resolve().is_relative_to(outer_path.resolve())
    return is_inside and (outer_split in (None, inner_split) or inner_path != outer_path)
