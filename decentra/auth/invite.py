"""The invite: one line of text that lets a peer find a run and be let in. No network, no
signatures: the token inside is opaque here.

Layout of the text: ``decentra2_`` + base64url(payload + checksum). Payload: msgpack of run id (32
bytes), run public key (32), bootstrap addresses, service addresses and token. The checksum is the
first 6 bytes of sha256 over prefix and payload.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import unicodedata
from dataclasses import dataclass, field

import msgpack

from decentra.errors import ConfigError, InviteError
from decentra.ids import RunId, is_digest
from decentra.transport.hostnames import LOOPBACK, split_address

PREFIX = "decentra2_"
MAX_INVITE_CHARS = 4096
MAX_TEXT_CHARS = 1 << 14  # an invite with its line breaks and quotation marks
MAX_BOOTSTRAP, MAX_SERVICES = 8, 4
_CHECKSUM_BYTES = 6
_BETWEEN = re.compile(r"[^A-Za-z0-9_-]+")  # line breaks and quotation marks of programs for mail
_PREFIX = re.compile(r"\s*".join(PREFIX))  # a mail program may wrap it
_ANY_PREFIX = re.compile(r"decentra([0-9]{1,4})_")
_IN_TEXT = re.compile(r"decentra[0-9]{1,4}_[A-Za-z0-9_-]{40,}")


@dataclass(frozen=True)
class Invite:
    """All that a peer needs to join: the run, the key to trust, and addresses. ``token`` is secret;
    it is empty where admission is open.
    """

    run_id: RunId
    run_public: bytes
    bootstrap: tuple[str, ...] = ()  # libp2p multiaddrs
    services: tuple[str, ...] = ()  # host:port of the averaging service
    token: bytes = field(default=b"", repr=False)

    def encode(self) -> str:
        """The invite line, without addresses that hold on this machine only where it has others.
        Raises InviteError when a part cannot be written.
        """
        _check(self)
        bootstrap, services = _for_others(self.bootstrap), _for_others(self.services)
        payload = msgpack.packb(
            (bytes.fromhex(self.run_id), self.run_public, bootstrap, services, self.token)
        )
        return PREFIX + base64.urlsafe_b64encode(payload + _checksum(payload)).rstrip(b"=").decode()


def _for_others(addresses: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(one for one in addresses if LOOPBACK not in one) or addresses


def is_invite(text: str) -> bool:
    """Whether an invite, of whatever format, is in this text, and the text does not name a file."""
    return _ANY_PREFIX.search(text) is not None and not os.path.exists(
        os.path.expanduser(text.strip())
    )


def without_invites(text: str) -> str:
    """Returns the text with three stars in place of each invite, for logs and error messages."""
    return _IN_TEXT.sub("***", text)


def parse_invite(text: str) -> Invite:
    """The first whole invite in a text, such as a mail. White space inside it (a wrapped line) does
    not matter. Raises InviteError.
    """
    # invisible ones, which programs for chats and mails put in
    text = "".join(char for char in text if unicodedata.category(char) != "Cf")
    for start in _PREFIX.finditer(text):
        if (payload := _payload(text[start.end() : start.end() + MAX_TEXT_CHARS])) is not None:
            return _unpack(payload)
    raise InviteError(_why_none(text))


def _payload(text: str) -> bytes | None:
    """Decode the invite at the beginning of ``text``; other words may follow. None where its
    checksum does not hold.
    """
    body, reading = _BETWEEN.sub("", text)[:MAX_INVITE_CHARS], msgpack.Unpacker()
    raw = base64.urlsafe_b64decode((body + "AAA")[: (len(body) + 3) // 4 * 4])
    reading.feed(raw)
    try:
        reading.skip()
    except (ValueError, msgpack.UnpackException):
        return None
    whole = raw[: reading.tell() + _CHECKSUM_BYTES]
    payload, checksum = whole[:-_CHECKSUM_BYTES], whole[-_CHECKSUM_BYTES:]
    # the last character may carry unused bits: only one of its spellings is right, or a slip there
    # would go unseen
    is_spelt = body.startswith(base64.urlsafe_b64encode(whole).rstrip(b"=").decode())
    return payload if is_spelt and checksum == _checksum(payload) else None


def _why_none(text: str) -> str:
    if (longest := max(map(len, text.split()), default=0)) > MAX_INVITE_CHARS:
        return f"an invite has at most {MAX_INVITE_CHARS} characters, got {longest}; paste the invite line alone"
    if PREFIX in text:
        return "the invite is truncated or mistyped (its checksum does not fit); copy the whole line again"
    if found := _ANY_PREFIX.search(text):
        return f"the invite has format {found.group(1)}, this version reads format 2; update decentra (pip install -U decentra)"
    return f"an invite starts with {PREFIX!r}, got {text.strip()[:12]!r}; paste the whole line the organiser sent"


def _checksum(payload: bytes) -> bytes:
    return hashlib.sha256(PREFIX.encode() + payload).digest()[:_CHECKSUM_BYTES]


def _unpack(payload: bytes) -> Invite:
    # The checksum held, so what is wrong from here on was written wrongly, not copied wrongly.
    try:
        run_id, run_public, bootstrap, services, token = msgpack.unpackb(payload)
        made = Invite(RunId(run_id.hex()), run_public, tuple(bootstrap), tuple(services), token)
        _check(made)
    except (ValueError, TypeError, AttributeError, InviteError) as error:
        raise InviteError(
            f"the invite was written wrongly ({error}); ask the organiser for a new one"
        ) from None
    return made


def _check(one: Invite) -> None:
    """Raises InviteError."""
    if (
        not is_digest(one.run_id)
        or not isinstance(one.run_public, bytes)
        or len(one.run_public) != 32
        or not isinstance(one.token, bytes)
    ):
        raise InviteError(
            "an invite needs a run id of 64 hex characters, a run key of 32 bytes and a token, which may be empty"
        )
    if len(one.bootstrap) > MAX_BOOTSTRAP or len(one.services) > MAX_SERVICES:
        raise InviteError(
            f"an invite has at most {MAX_BOOTSTRAP} bootstrap nodes and {MAX_SERVICES} services"
        )
    for text in (*one.bootstrap, *one.services):
        if (
            not isinstance(text, str)
            or not 1 <= len(text) <= 255
            or not text.isascii()
            or not text.isprintable()
        ):
            raise InviteError(
                f"an address in an invite is plain ASCII, at most 255 characters, got {text[:60]!r}"
            )
    try:
        for text in one.services:
            split_address(text)
    except ConfigError as error:
        raise InviteError(f"service address: {error}") from None
