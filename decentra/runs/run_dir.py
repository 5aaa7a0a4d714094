"""Helpers for reading the organiser's run directory, and for creating and parsing invites.

`decentra init` creates the directory. It holds the manifest, the organiser's signing key (the run
key) and the initial weights. `decentra host` adds the host's state, including the invites that it
printed.

An invite contains two kinds of address. Bootstrap addresses are entry points to the p2p network.
Service addresses are the endpoints of the coordinator, the gRPC server on the host. This module
does not use the network.
"""

import json
import os
import re
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from decentra.config import Manifest, manifest_from_bytes
from decentra.config.formats import Feature
from decentra.config.resolve import resolve
from decentra.data.files import check_permitted
from decentra.deltas.fragments.layout import Layout, unpack_layout
from decentra.errors import ConfigError, IntegrityError, InviteError, Refused
from decentra.ids import Digest, compute_digest
from decentra.protocol import names
from decentra.protocol.addresses import is_relayed
from decentra.protocol.auth.invite import PREFIX, Invite, is_invite, parse_invites
from decentra.protocol.auth.keys import Keypair, load_key
from decentra.runtime.system import shell_command
from decentra.runtime.text import decode_text
from decentra.runtime.transport.hostnames import LOOPBACK, join_address, split_address
from decentra.runtime.units import DAY_S
from decentra.storage.files import Folder
lazy from decentra.protocol.auth.credentials import Token, get_token, sign_token
lazy from decentra.protocol.log import TrustLevel

MANIFEST_FILE = "manifest.json"
# Files in the host's folder.
INVITE_FILE = "invite"
PORT_FILE = "port.json"
LOG_FILE = "log.db"
CERTIFICATE_FILE = "certificate"
RUN_PUBLIC_KEY_FILE = "run.public"

MIN_CROWD = 10  # An invite for fewer peers is assumed to go to people whom the organiser knows.
MAX_INVITE_FILE_BYTES = 1 << 20
# Longer input could be part of a secret invite, so errors quote it only if it looks like a path
# (contains "/"), and then only its first 200 characters.
MAX_QUOTED_CHARS = 40

_MULTIADDRESS_HOST = re.compile(r"^/[^/]+/[^/]+")


@dataclass(frozen=True)
class ServicePort:
    """The coordinator's listening port, and whether the NAT router forwards it."""

    port: int
    is_forwarded: bool = False


class RunDir:
    """The paths and contents of a run's folder.

    Attributes:
        root: The folder.
        toml: The run's settings in human-readable form, which can be copied for another run.
        run_key_file: The organiser's private key.
        initial_checkpoint: The folder with the initial weights and the model's configuration and
            tokenizer files. Each file is named after its content hash.
        host: The folder with the host's keys, the run log and the host's copy of the weights.
        invitees: The folder with the invited peers that the host has not been told about yet.
        members_note: A file that exists once the run's guests are to be judged.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.toml = root / "run.toml"
        self.run_key_file = root / "run.key"
        self.initial_checkpoint = root / "initial_checkpoint"
        self.host = root / "host"
        self.invitees = self.host / "invitees"
        self.members_note = self.invitees / "members"

    def manifest(self) -> Manifest:
        """Reads the manifest.

        Raises:
            ConfigError: The manifest is missing or invalid.
        """
        path = self.root / MANIFEST_FILE
        try:
            stored = path.read_bytes()
        except FileNotFoundError, NotADirectoryError:
            raise ConfigError(
                f"{self.root} is not a run directory (no {MANIFEST_FILE}): "
                "the organiser creates one with 'decentra init'"
            ) from None
        except OSError as error:
            raise ConfigError(f"{path}: cannot be read ({error.strerror})") from None
        try:
            return manifest_from_bytes(stored, str(path))
        except ConfigError as error:
            raise ConfigError(
                f"{error}; if this run was created by another version of decentra, export its "
                "model with that version's 'decentra pull', and create a new run with 'decentra "
                "init --model'"
            ) from None

    def run_key(self) -> Keypair:
        """Reads the organiser's key."""
        return load_key(self.run_key_file)

    def layout(self, manifest: Manifest) -> Layout:
        """Reads the layout, which specifies which trainable tensors are synchronised together.

        Raises:
            IntegrityError: The layout file is missing or does not match the manifest.
        """
        data = Folder(self.initial_checkpoint).read(manifest.layout_digest) or b""
        return unpack_layout(data, resolve(manifest))

    def read_initial_blob(self, digest: Digest) -> bytes:
        """Returns a file that `decentra init` wrote.

        Raises:
            IntegrityError: The file is missing or corrupt.
        """
        blob = Folder(self.initial_checkpoint).read(digest)
        if blob is None or compute_digest(blob) != digest:
            raise IntegrityError(
                f"{self.initial_checkpoint / digest} is missing or corrupt; restore it from a "
                "backup, or create the run again"
            )
        return blob

    def addresses(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns the bootstrap addresses and service addresses from the host's last start.

        Loopback addresses come first, because a router may not support connections from this
        machine to its own public address (hairpin NAT).

        Raises:
            ConfigError: No host has run in this folder.
        """
        if not self._saved_invites():
            self.manifest()  # raises a clearer error if this is not a run directory
            raise ConfigError(
                f"the host has never been started in {self.root}; start it with: "
                f"{shell_command('decentra', 'host', self.root)}"
            )
        saved = self._saved_invites()[0]
        local_nodes = [address for address in saved.bootstrap if address not in saved.relays]
        bootstrap = [_loopback_multiaddress(address) for address in local_nodes]
        bootstrap += saved.bootstrap
        services = [join_address(LOOPBACK, self.service_port().port), *saved.services]
        return tuple(dict.fromkeys(bootstrap)), tuple(dict.fromkeys(services))

    def public_services(self) -> tuple[str, ...]:
        """Returns the service addresses in the host's last invite, or () if there is no invite."""
        saved = self._saved_invites()
        return saved[0].services if saved else ()

    def save_invites(self, invites: Sequence[Invite]) -> None:
        """Saves the invites that the host prints, keeping earlier invites for other names."""
        new_names = {"", *map(_normalised_name, invites)}
        retained_invites = [
            saved for saved in self._saved_invites() if _normalised_name(saved) not in new_names
        ]
        lines = [invite.encode() for invite in (*invites, *retained_invites)]
        Folder(self.host).replace(INVITE_FILE, "\n".join(lines).encode())

    def save_service_port(self, service_port: ServicePort) -> None:
        """Saves the service's local port, which may differ from its public, forwarded port."""
        Folder(self.host).replace(PORT_FILE, json.dumps(asdict(service_port)).encode())

    def service_port(self) -> ServicePort:
        """Returns the saved port, falling back to the port in the invite, and then to 0."""
        try:
            saved = json.loads(Folder(self.host).read(PORT_FILE) or b"")
            return ServicePort(int(saved["port"]), bool(saved["is_forwarded"]))
        except ValueError, KeyError, TypeError:
            services = [address for address in self.public_services() if not is_relayed(address)]
            return ServicePort(split_address(services[0])[1] if services else 0)

    def invite(self, name: str | None = None) -> Invite:
        """Returns an invite for a user who passes the run directory in place of an invite.

        If the host printed an invite for `name`, that invite is returned. Otherwise, a new
        single-use invite is created that is valid for one day. It makes a member, or in an open run
        a guest. If the run key is missing, or the host's first invite admits everyone, that invite
        is returned instead.

        Raises:
            ConfigError: No host has run in this folder.
        """
        bootstrap, services = self.addresses()
        for saved in self._saved_invites():
            if name and names.skeleton(name) == _normalised_name(saved):
                return replace(saved, bootstrap=bootstrap, services=services)
        first = self._saved_invites()[0]
        if not (self.run_key_file.exists() and first.token):
            return replace(first, bootstrap=bootstrap, services=services)
        return self.make_invite(self._new_token(), bootstrap=bootstrap, services=services)

    def _new_token(self) -> Token:
        """Returns a token for a user of this directory."""
        manifest = self.manifest()
        token = Token(uses=1, expires_at_s=expiry_after(days=1.0))
        if manifest.has(Feature.TRUST_LEVELS):
            is_open = manifest.admission.mode == "open"
            return replace(token, stated_level=TrustLevel.GUEST if is_open else TrustLevel.MEMBER)
        # In an earlier format, friends who share the host's invite are guests. A single-use invite
        # would make the only member, without whom no round could complete.
        shared = self.host_token()
        is_for_friends = shared and 1 < shared.uses < MIN_CROWD and not shared.is_trusted
        if is_for_friends and manifest.outer.judges_guests and not self.members_note.exists():
            return replace(token, uses=2)
        return token

    def host_token(self) -> Token | None:
        """Returns the token of the first invite that the host has last printed, if there is one."""
        saved = self._saved_invites()
        try:
            return get_token(saved[0]) if saved else None
        except Refused:
            return None

    def host_guest_invite(self) -> str:
        """Returns the first invite that the host has last printed if it makes guests, or ""."""
        saved = self._saved_invites()
        token = self.host_token()
        if not saved or (token and token.rights.level is TrustLevel.MEMBER):
            return ""
        return saved[0].encode()

    def make_invite(
        self, token: Token | None, *, bootstrap: Sequence[str], services: Sequence[str]
    ) -> Invite:
        """Signs an invite with the run key.

        Args:
            token: Specifies whom the invite admits, and with which permissions. None creates an
                invite that admits everyone to an open run.
            bootstrap: The multiaddresses of bootstrap nodes.
            services: The addresses of the coordinator, as `host:port` or relay addresses.
        """
        run_id = self.manifest().run_id()
        key = self.run_key()
        signed_token = b"" if token is None else sign_token(key, run_id, token)
        return Invite(run_id, key.public, tuple(bootstrap), tuple(services), signed_token)

    def _saved_invites(self) -> list[Invite]:
        try:
            return parse_invites((self.host / INVITE_FILE).read_text(errors="replace"))
        except InviteError, FileNotFoundError:
            return []


def _normalised_name(invite: Invite) -> str:
    """Returns the invite's peer name, normalised for comparison, or "" if it has no valid name."""
    try:
        return names.skeleton(get_token(invite).name)
    except Refused:
        return ""


def expiry_after(days: float) -> int:
    """Returns `Token.expires_at_s` for an invite that expires `days` days from now."""
    return int(time.time() + days * DAY_S)


def _loopback_multiaddress(address: str) -> str:
    return _MULTIADDRESS_HOST.sub(f"/ip4/{LOOPBACK}", address)


def check_initial_checkpoint(
    folder: Path, manifest: Manifest, *, with_weights: bool = True
) -> None:
    """Verifies the model's non-weight files, and optionally its weights, against the manifest.

    Raises:
        IntegrityError: A file is missing from `folder` or is corrupt.
    """
    descriptions: dict[Digest, str] = {}
    if with_weights:
        for fragment, digest in manifest.initial_checkpoint.items():
            descriptions[digest] = f"initial weights of {fragment}"
    descriptions[manifest.layout_digest] = "the layout of the shared tensors"
    for name, parts in manifest.small_files.items():
        descriptions |= dict.fromkeys(parts, f"the model's {name}")

    for digest, description in descriptions.items():
        path = folder / digest
        if not path.is_file() or compute_digest(path.read_bytes()) != digest:
            raise IntegrityError(
                f"{description}: {path} is missing or corrupt; restore it from a backup of the run "
                "directory"
            )


def new_run(root: Path) -> RunDir:
    """Returns a `RunDir` after checking that a new run can be created in it. Writes nothing.

    Raises:
        ConfigError: The folder holds a run, or files that a run would replace.
    """
    if (root / MANIFEST_FILE).exists():
        raise ConfigError(
            f"{root} already contains a run. A run's settings are immutable; to use different "
            "settings, choose another directory"
        )
    run = RunDir(root)
    if run.host.exists():  # a host replaces and deletes files there
        raise ConfigError(
            f"{run.host} already exists, and the host would overwrite its contents. Choose another "
            "directory for the run"
        )
    return run


def read_invite(text: str) -> Invite:
    """Returns the first invite in `text`, for commands that accept any invite to the run.

    The argument and exceptions are the same as for `read_invites`. Also raises `InviteError` if the
    invites belong to different runs.
    """
    first, *others = read_invites(text)
    if any(other.run_id != first.run_id for other in others):
        raise InviteError("the invites belong to different runs; pass only one")
    return first


def read_invites(text: str, name: str | None = None) -> list[Invite]:
    """Returns the invites that the user supplied. Errors never quote an invite.

    Args:
        text: An invite, the path of a file that holds one, or the path of the run's folder.
        name: The peer that wants to join; see `RunDir.invite`.

    Raises:
        ConfigError: `text` is not an invite, an invite file or a run's folder.
    """
    if is_invite(text):
        return parse_invites(text)
    text = text.strip()
    path = Path(os.path.expanduser(text))
    # Unlike the methods of Path, these functions do not raise for a name that is too long.
    if text and os.path.isdir(path):
        return [RunDir(path).invite(name)]
    if text and os.path.exists(path):
        return _read_invite_file(path)
    check_permitted(path)

    label = f"the argument ({len(text)} characters)"
    if "/" in text or len(text) <= MAX_QUOTED_CHARS:
        label = repr(text[:200])
    raise InviteError(
        f"{label} is not an invite (prefix {PREFIX!r}), and no such file or folder exists. Pass "
        "the invite that 'decentra host' printed, a file containing it, or the run directory"
    )


def _read_invite_file(path: Path) -> list[Invite]:
    with open(path, "rb") as file:
        data = file.read(MAX_INVITE_FILE_BYTES)
    text, _ = decode_text(data, errors="replace")
    return parse_invites(text)
