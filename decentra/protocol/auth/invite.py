"""Encodes and parses invites. An invite is a string that lets a peer locate and join a run.

    invite    "decentra2_" + base64url(payload + checksum), without padding
    payload   msgpack of run id, run public key, bootstrap addresses, service addresses and token
    checksum  the first 6 bytes of SHA-256 over prefix and payload

This module treats the token as opaque bytes; `credentials` signs and verifies it. No function here
accesses the network.
"""

import base64
import hashlib
import os
import re
import unicodedata
from dataclasses import dataclass, field, replace

import msgpack

from decentra.errors import UPGRADE_HINT, ConfigError, InviteError
from decentra.ids import RunId, is_digest
from decentra.protocol.addresses import get_relays, is_relayed, split_relayed
from decentra.runtime.transport.hostnames import LOOPBACK, split_address

PREFIX = "decentra2_"
MAX_INVITE_CHARS = 4096
MAX_TEXT_CHARS = 1 << 14  # Maximum length of an invite including email line breaks and quoting.
MAX_BOOTSTRAP_ADDRESSES = 8
MAX_SERVICE_ADDRESSES = 4
MAX_ADDRESS_CHARS = 255

_RUN_KEY_BYTES = 32
_CHECKSUM_BYTES = 6
_NOT_BASE64 = re.compile(r"[^A-Za-z0-9_-]+")  # Matches line breaks and quoting from email clients.
_WRAPPED_PREFIX = re.compile(r"\s*".join(PREFIX))
_PREFIX_OF_ANY_FORMAT = re.compile(r"decentra([0-9]{1,4})_")


@dataclass(frozen=True)
class Invite:
    """Everything that a peer needs to join a run.

    Attributes:
        run_id: The digest of the run's manifest.
        run_public: The run's public key, which is the root of trust.
        bootstrap: The libp2p multiaddresses of the bootstrap nodes.
        services: The addresses of the coordinator on the host, as `host:port` or as relay
            addresses.
        token: The secret token that authorises joining. Empty if anyone may join the run.
    """

    run_id: RunId
    run_public: bytes
    bootstrap: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    token: bytes = field(default=b"", repr=False)

    @property
    def relays(self) -> tuple[str, ...]:
        """The addresses of the relays that appear in `services`."""
        return get_relays(self.services)

    def for_others(self) -> Invite:
        """Returns a copy for other peers, omitting loopback addresses if there are alternatives."""
        relayed_services = tuple(filter(is_relayed, self.services))
        return replace(
            self,
            bootstrap=_prefer_public(self.bootstrap, keep=self.relays),
            services=_prefer_public(self.services, keep=relayed_services),
        )

    def encode(self) -> str:
        """Serializes the invite to a string. This is the inverse of `parse_invite`.

        Raises:
            InviteError: If a field is malformed.
        """
        _validate(self)
        fields = (
            bytes.fromhex(self.run_id),
            self.run_public,
            self.bootstrap,
            self.services,
            self.token,
        )
        payload = msgpack.packb(fields)
        return PREFIX + _to_base64(payload + _checksum(payload))


def parse_invite(text: str) -> Invite:
    """Returns the first valid invite in the text. Raises InviteError if there is none."""
    return parse_invites(text)[0]


def parse_invites(text: str) -> list[Invite]:
    """Returns all distinct valid invites in a text, tolerating email line wrapping and quoting.

    Raises:
        InviteError: If the text contains no valid invite. The message describes the problem.
    """
    # Chat and mail programs insert invisible formatting characters.
    text = "".join(char for char in text if unicodedata.category(char) != "Cf")
    invites = []
    for prefix in _WRAPPED_PREFIX.finditer(text):
        payload = _decode_payload(text[prefix.end() : prefix.end() + MAX_TEXT_CHARS])
        if payload is not None:
            invites.append(_unpack(payload))
    if not invites:
        raise InviteError(_explain_missing_invite(text))
    return list(dict.fromkeys(invites))


def is_invite(text: str) -> bool:
    """Returns whether the text contains an invite of any format, and is not an existing path."""
    if _PREFIX_OF_ANY_FORMAT.search(text) is None:
        return False
    return not os.path.exists(os.path.expanduser(text.strip()))


def _prefer_public(addresses: tuple[str, ...], keep: tuple[str, ...]) -> tuple[str, ...]:
    loopback = {address for address in addresses if _is_loopback(address)} - set(keep)
    if set(addresses) <= {*loopback, *keep}:
        return addresses
    return tuple(address for address in addresses if address not in loopback)


def _is_loopback(address: str) -> bool:
    return address.startswith((f"{LOOPBACK}:", f"/ip4/{LOOPBACK}/"))


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _checksum(payload: bytes) -> bytes:
    return hashlib.sha256(PREFIX.encode() + payload).digest()[:_CHECKSUM_BYTES]


def _decode_payload(text: str) -> bytes | None:
    """Returns the payload at the start of `text`, or None if it is incomplete or corrupt."""
    encoded = _NOT_BASE64.sub("", text)[:MAX_INVITE_CHARS]
    padding = "A" * (-len(encoded) % 4)
    decoded = base64.urlsafe_b64decode(encoded + padding)

    # Other text may follow the invite, so use msgpack to find the end of the payload.
    unpacker = msgpack.Unpacker()
    unpacker.feed(decoded)
    try:
        unpacker.skip()
    except ValueError, msgpack.UnpackException:
        return None
    content = decoded[: unpacker.tell() + _CHECKSUM_BYTES]
    payload = content[:-_CHECKSUM_BYTES]
    checksum = content[-_CHECKSUM_BYTES:]

    # The checksum does not cover the unused bits of the last base64 character, so check those too.
    is_canonical = encoded.startswith(_to_base64(content))
    if not is_canonical or checksum != _checksum(payload):
        return None
    return payload


def _explain_missing_invite(text: str) -> str:
    longest_word_chars = max(map(len, text.split()), default=0)
    if longest_word_chars > MAX_INVITE_CHARS:
        return (
            f"an invite must have at most {MAX_INVITE_CHARS} characters, got {longest_word_chars}; "
            "paste only the invite"
        )
    if PREFIX in text:
        return (
            "the invite is truncated or mistyped (its checksum does not match); "
            "copy the whole invite again"
        )
    other_prefix = _PREFIX_OF_ANY_FORMAT.search(text)
    if other_prefix is not None:
        return (
            f"the invite has format {other_prefix.group(1)}, but expected format 2; {UPGRADE_HINT}"
        )
    return (
        f"expected an invite that starts with {PREFIX!r}, got {text.strip()[:12]!r}; "
        "paste the whole invite that the organiser sent"
    )


def _unpack(payload: bytes) -> Invite:
    # The checksum matched, so any error below comes from the invite's creator, not from copying.
    try:
        run_id, run_public, bootstrap, services, token, *_later_fields = msgpack.unpackb(payload)
        invite = Invite(
            run_id=RunId(run_id.hex()),
            run_public=run_public,
            bootstrap=tuple(bootstrap),
            services=tuple(services),
            token=token,
        )
        _validate(invite)
    except (ValueError, TypeError, AttributeError, InviteError) as error:
        raise InviteError(
            f"the invite is malformed ({error}); ask the organiser for a new one"
        ) from None
    return invite


def _validate(invite: Invite) -> None:
    has_run_key = isinstance(invite.run_public, bytes) and len(invite.run_public) == _RUN_KEY_BYTES
    if not (is_digest(invite.run_id) and has_run_key and isinstance(invite.token, bytes)):
        raise InviteError(
            "an invite must contain a run id of 64 hex characters, "
            f"a run key of {_RUN_KEY_BYTES} bytes and a token, which may be empty"
        )
    if (
        len(invite.bootstrap) > MAX_BOOTSTRAP_ADDRESSES
        or len(invite.services) > MAX_SERVICE_ADDRESSES
    ):
        raise InviteError(
            f"an invite must have at most {MAX_BOOTSTRAP_ADDRESSES} bootstrap nodes "
            f"and {MAX_SERVICE_ADDRESSES} services"
        )
    for address in (*invite.bootstrap, *invite.services):
        if not _is_plain_address(address):
            raise InviteError(
                f"an address in an invite must be plain ASCII of at most {MAX_ADDRESS_CHARS} "
                f"characters, got {address[:60]!r}"
            )
    for address in invite.services:
        try:
            if is_relayed(address):
                split_relayed(address)
            else:
                split_address(address)
        except ConfigError as error:
            raise InviteError(f"service address: {error}") from None


def _is_plain_address(address: object) -> bool:
    if not isinstance(address, str):
        return False
    return 1 <= len(address) <= MAX_ADDRESS_CHARS and address.isascii() and address.isprintable()
