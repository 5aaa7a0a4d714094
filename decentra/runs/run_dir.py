"""The organiser's run directory: run.toml, run.key, manifest.json, genesis/ and what the host keeps
beside them. No network.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from decentra.auth.invite import PREFIX, Invite, is_invite, parse_invite
from decentra.auth.keys import Keypair, load_key
from decentra.config import Manifest, manifest_from_bytes
from decentra.errors import ConfigError, IntegrityError, InviteError, Refused
from decentra.fragments.layout import Layout, unpack_layout
from decentra.ids import digest_of
from decentra.runtime.system import shell
from decentra.storage.files import Folder
from decentra.transport.hostnames import LOOPBACK, join_address, split_address

DAY_S = 86_400
MAX_INVITE_FILE_BYTES = 1 << 20
INVITE_FILE = "invite"  # in the host's folder


class RunDir:
    """Paths and contents of one run directory. ``host``: files of the host process: keys, TLS, the
    log, the storage peer's weights.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.toml, self.run_key_file = root, root / "run.toml", root / "run.key"
        self.genesis, self.host = root / "genesis", root / "host"

    def manifest(self) -> Manifest:
        path = self.root / "manifest.json"
        if not path.exists():
            raise ConfigError(
                f"{self.root} is no run directory (no manifest.json): the organiser has one, made by 'decentra init'"
            )
        try:
            return manifest_from_bytes(path.read_bytes(), str(path))
        except ConfigError as error:
            way = "if another version of decentra made this run, 'pull' its model with that version and begin a new run with 'init --model'"
            raise ConfigError(f"{error}; {way}") from None

    def run_key(self) -> Keypair:
        return load_key(self.run_key_file)

    def layout(self, manifest: Manifest) -> Layout:
        """Layout of the tensors that peers share. Raises ConfigError, IntegrityError."""
        return unpack_layout(Folder(self.genesis).read(manifest.layout_digest) or b"", manifest)

    def _printed(self) -> Invite | None:
        with suppress(InviteError, FileNotFoundError):
            return parse_invite((self.host / INVITE_FILE).read_text(errors="replace"))
        return None

    def addresses(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Bootstrap multiaddresses and service addresses of the last start, first this machine, to
        which a router may not lead back. Raises ConfigError.
        """
        if (printed := self._printed()) is None:
            self.manifest()
            raise ConfigError(
                f"no host has run in {self.root} yet; give addresses, or start it: {shell('decentra', 'host', self.root)}"
            )
        here = tuple(re.sub(r"^/[^/]+/[^/]+", f"/ip4/{LOOPBACK}", one) for one in printed.bootstrap)
        services = tuple(join_address(LOOPBACK, split_address(one)[1]) for one in printed.services)
        return tuple(dict.fromkeys(here + printed.bootstrap)), tuple(
            dict.fromkeys(services + printed.services)
        )

    def printed_invite(self) -> Invite | None:
        """The invite that the host printed last; None where there is none that holds."""
        from decentra.auth.credentials import TrustChain

        if (invite := self._printed()) is not None:
            with suppress(Refused):
                TrustChain(invite.run_id, invite.run_public).check_token(invite.token, time.time())
                return invite
        return None

    def invite(self) -> Invite:
        """For whoever has this folder: the one that the host printed, else one for a day. Raises
        ConfigError.
        """
        bootstrap, services = self.addresses()
        if (printed := self.printed_invite()) is not None:
            return replace(printed, bootstrap=bootstrap, services=services)
        return self.make_invite(1, 1.0, bootstrap=bootstrap, services=services)

    def make_invite(
        self,
        uses: int,
        days: float | None = None,
        *,
        bootstrap: Sequence[str],
        services: Sequence[str],
        role: str | None = None,
    ) -> Invite:
        """``days``: how long it holds; default: as long as the run."""
        from decentra.auth.credentials import Token, sign_token
        from decentra.protocol.messages import Role

        manifest, key = self.manifest(), self.run_key()
        expires_at_s = 0 if days is None else int(time.time() + days * DAY_S)
        token = Token(uses, expires_at_s, None if role is None else Role(role))
        return Invite(
            manifest.run_id(),
            key.public,
            tuple(bootstrap),
            tuple(services),
            sign_token(key, manifest.run_id(), token),
        )


def check_genesis(folder: Path, manifest: Manifest) -> None:
    """Raises IntegrityError unless the first weights, and what came with the model, have the
    manifest's digests.
    """
    named = {
        digest: f"first weights of {fragment}" for fragment, digest in manifest.genesis.items()
    }
    if manifest.data.tokenizer is not None:
        named[manifest.data.tokenizer] = "the tokenizer"
    named[manifest.layout_digest] = "the layout of what peers share"
    named |= {
        part: f"the model's {name}"
        for name, parts in manifest.small_files.items()
        for part in parts
    }
    for digest, what in named.items():
        path = folder / digest
        if not path.is_file() or digest_of(path.read_bytes()) != digest:
            raise IntegrityError(
                f"{what}: {path} is missing or damaged; restore it from the copy you made at init"
            )


def read_invite(text: str) -> Invite:
    """From an invite, a file that holds one, or the run's folder. Raises InviteError, ConfigError;
    no message shows an invite.
    """
    line = text.strip()
    path = Path(os.path.expanduser(line))
    if is_invite(text):
        return parse_invite(text)
    if line and os.path.isdir(path):
        return RunDir(path).invite()
    if line and os.path.exists(path):
        with open(path, "rb") as file:
            # without zeros an invite in UTF-16 is ASCII
            raw = file.read(MAX_INVITE_FILE_BYTES).replace(b"\0", b"")
            return parse_invite(raw.decode(errors="replace"))
    # which may be a piece of an invite
    shown = (
        repr(line[:200]) if "/" in line or len(line) <= 40 else f"a text of {len(line)} characters"
    )
    what = f"no such file or folder, and an invite starts with {PREFIX!r}"
    raise InviteError(
        f"{shown}: {what}; give the line that 'decentra host' printed, a file that holds it, or the run's folder"
    )
