"""Selects a peer's invite and determines the peer's name, without using the network.

An invite may be issued for a specific name. Otherwise, the name comes from `--name`.
"""

from decentra.config import PeerConfig
from decentra.config.peer import NAME_PLACEHOLDER
from decentra.errors import ConfigError, InviteError, Refused
from decentra.protocol import names
from decentra.protocol.auth.credentials import get_token
from decentra.protocol.auth.invite import Invite
from decentra.runs.peer_state import CREDENTIALS_FILE, state_dir
from decentra.runs.run_dir import read_invites


def identify(text: str, config: PeerConfig) -> tuple[Invite, PeerConfig]:
    """Returns a peer's invite, and its settings updated with the name from that invite.

    Args:
        text: An invite, an invite file or the run's directory. If there are several invites, the
            peer's name selects one.
        config: The peer's settings.

    Raises:
        ConfigError: The text does not have exactly one invite for this peer, or the name is the
            placeholder of the web page.
    """
    invited = {invite: get_peer_name(invite) for invite in read_invites(text, config.name)}
    matching = [invite for invite, name in invited.items() if _is_similar_name(name, config.name)]
    listing = ", ".join(name or "anybody" for name in invited.values())
    if not matching:
        raise InviteError(
            f"expected an invite for {config.name}, got one for {listing}; ask for your own "
            "invite, or omit --name"
        )
    if len(matching) > 1:
        raise InviteError(
            f"expected one invite, got {len(invited)}, for {listing}; choose yours with --name "
            "NAME, or save it in a separate file"
        )
    (invite,) = matching
    is_placeholder = names.canonical(config.peer_name) == names.canonical(NAME_PLACEHOLDER)
    has_joined = (state_dir(invite.run_id, config) / CREDENTIALS_FILE).exists()
    if is_placeholder and not (invited[invite] or has_joined):
        raise ConfigError(
            f"replace {config.name} with a name of your own; it is public, and cannot be changed"
        )
    return invite, config.model_copy(update={"name": invited[invite] or config.name})


def get_peer_name(invite: Invite) -> str | None:
    """Returns the invite's peer name, sanitised for use as a directory name, or None."""
    try:
        name = get_token(invite).name
    except Refused:  # the token is absent (an open run) or invalid, which the host checks later
        return None
    return names.clean(name) if name else None


def _is_similar_name(invited: str | None, requested: str | None) -> bool:
    if invited is None or requested is None:
        return True
    return names.skeleton(invited) == names.skeleton(requested)
