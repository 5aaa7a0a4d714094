"""The credentials of a run and their chain to the run key: certificate, admission, token, order,
manifest. No network, no clock.

The run key (offline) signs the manifest, the service's certificate, tokens and orders; the service
key named by the certificate signs admissions. A peer's credentials are certificate and admission
together, so that any peer can check any other without asking a third one.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, Any, ClassVar, TypeVar

import msgpack
from pydantic import Field

from decentra.auth.invite import MAX_INVITE_CHARS, Invite
from decentra.auth.keys import Keypair, is_signed, peer_id_of
from decentra.config import Manifest, manifest_from_bytes
from decentra.errors import ConfigError, Expired, Refused, RejectedPayload, Revoked
from decentra.ids import PeerId, RunId, digest_of, short
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization
from decentra.protocol.bounds import Count, Label, Signed
from decentra.protocol.messages import Role
from decentra.transport import limits
from decentra.transport.protobuf import dump, parse

T = TypeVar("T", bound=serialization.Tagged)
Signer = bytes | PeerId | None  # a public key or peer id; None: any
Key = Annotated[bytes, Field(min_length=32, max_length=32)]

MAX_CREDENTIALS_BYTES = 4096
NUM_CACHED_ADMISSIONS = 1024  # credentials are checked with every request
MANIFEST, TOKEN = "manifest", "token"


# ---------------------------------------------------------------- signed statements


def purpose_of(kind: str, run: RunId) -> str:
    """A signature for one purpose counts for no other kind of paper, and in no other run."""
    return f"{kind}/{run}"


def _signed_bytes(not_after_s: int, body: bytes) -> bytes:
    return not_after_s.to_bytes(8, "big", signed=True) + body


def seal(key: Keypair, kind: str, run: RunId, body: bytes, *, not_after_s: float = 0) -> bytes:
    """A SignedStatement as bytes, valid until ``not_after_s`` (Unix time, 0: for ever)."""
    purpose, expiry_s = purpose_of(kind, run), int(not_after_s)
    signature = key.sign(purpose, _signed_bytes(expiry_s, body))
    return dump(
        pb.SignedStatement(
            purpose=purpose, body=body, signer=key.public, signature=signature, not_after_s=expiry_s
        )
    )


def verify_signed(data: bytes, kind: str, run: RunId, signer: Signer) -> Any:
    """A SignedStatement whose signature holds, expired or not. Raises Refused."""
    try:
        one = parse(pb.SignedStatement, data)
    except RejectedPayload as error:
        raise Refused(f"{kind}: {error.detail}") from None
    # before the signer is written in base58, which takes quadratic time
    if len(one.signer) > 32:
        raise Refused(f"{kind}: expected a signer's key of 32 bytes, got {len(one.signer)}")
    sender, expected = (
        peer_id_of(one.signer),
        peer_id_of(signer) if isinstance(signer, bytes) else signer,
    )
    if one.purpose != purpose_of(kind, run):
        raise Refused(
            f"expected a {kind} of run {run}, got a statement for another purpose: {one.purpose[:200]!r}"
        )
    if expected is not None and expected != sender:
        # A whole id contains its public key, and that of the run is not for strangers.
        raise Refused(f"expected a {kind} signed by {short(expected)}, it is signed by {sender}")
    if not is_signed(
        one.signer, one.purpose, _signed_bytes(one.not_after_s, one.body), one.signature
    ):
        raise Refused(f"the signature under this {kind} is not {sender}'s")
    return one


# ---------------------------------------------------------------- credentials


@dataclass(frozen=True, slots=True)
class Certificate:
    """The run key's word for a service: its signing key, and the sha256 of its TLS certificate."""

    TAG: ClassVar[str] = "certificate"

    service_public: Key
    tls_fingerprint: Key
    expires_at_s: Count = 0  # written by older versions; it holds as long as the run


@dataclass(frozen=True, slots=True)
class Admission:
    """The service's word for a peer or an observer. ``token``: the id of the invite that it came
    with, empty without one. The admission ends when either is revoked.
    """

    TAG: ClassVar[str] = "admission"

    peer: PeerId
    role: Role
    token: Label = ""


@dataclass(frozen=True, slots=True)
class Join:
    """A peer asks to be admitted. ``process`` differs each time it starts; ``token`` is the
    invite's, none where admission is open.
    """

    TAG: ClassVar[str] = "join"

    role: Role
    process: Label
    name: Label
    token: Signed = b""
    # if a restored service does not know it, its hello comes first: it may have the entries that
    # are missing
    is_returning: bool = False


@dataclass(frozen=True, slots=True)
class Reach:
    """A peer wants a byte stream to the host."""

    TAG: ClassVar[str] = "reach"


@dataclass(frozen=True, slots=True)
class Ownership:
    """A peer has the key that its credentials name. It shows this to the service only, while it
    shows its credentials to all peers.
    """

    TAG: ClassVar[str] = "ownership"


@dataclass(frozen=True, slots=True)
class NextRun:
    """The organiser's order to go on in the run of this invite."""

    TAG: ClassVar[str] = "next-run"

    invite: Annotated[str, Field(max_length=MAX_INVITE_CHARS, repr=False)]


@dataclass(frozen=True, slots=True)
class Command:
    """An order of the organiser."""

    TAG: ClassVar[str] = "command"

    kind: Label
    argument: Annotated[str, Field(max_length=limits.MAX_ARGUMENT_CHARS)]


@dataclass(frozen=True, slots=True)
class Token:
    """The run key's permission to join, ``uses`` times, until ``expires_at_s`` (Unix seconds; 0:
    for ever); ``role`` None: as anything.
    """

    uses: int
    expires_at_s: int
    role: Role | None = None
    id: str = field(default_factory=lambda: os.urandom(8).hex())


def sign_statement(key: Keypair, run: RunId, paper: Any, expires_at_s: float = 0) -> bytes:
    """A signed paper, valid until ``expires_at_s`` (Unix time, 0: for ever)."""
    return seal(
        key,
        paper.TAG,
        run,
        serialization.to_bytes(paper),
        not_after_s=expires_at_s,
    )


def verify_statement(
    cls: type[T], signed: bytes, run: RunId, signer: Signer, now_s: float | None = None
) -> tuple[T, PeerId]:
    """Inverse of ``sign_statement``.

    Args:
        cls: The kind of statement that is expected.
        signed: The signed statement.
        run: The run for which it has to be signed.
        signer: Who has to have signed it.
        now_s: Unix time, for a statement that has to expire soon, since it proves that its signer
            is there.

    Returns:
        The statement, and the peer that signed it.

    Raises:
        Refused: It is malformed, forged, of another signer or expired.
    """
    kind = cls.TAG
    statement = verify_signed(signed, kind, run, signer)
    if now_s is not None and not now_s <= statement.not_after_s <= now_s + limits.MAX_FRESH_S:
        raise Expired(
            f"a {kind} has to expire within {limits.MAX_FRESH_S:.0f} s, "
            "this one expired or lasts longer; check the clocks"
        )
    try:
        return serialization.from_bytes(cls, statement.body), peer_id_of(statement.signer)
    except RejectedPayload as error:
        raise Refused(f"{kind}: {error.detail}") from None


def sign_manifest(run_key: Keypair, manifest: Manifest) -> bytes:
    return seal(run_key, MANIFEST, manifest.run_id(), manifest.canonical_bytes())


def pack_credentials(certificate: bytes, admission: bytes) -> bytes:
    """A peer's credentials: the signed certificate and its signed admission."""
    return dump(pb.Credentials(certificate=certificate, admission=admission))


def sign_token(run_key: Keypair, run: RunId, token: Token) -> bytes:
    """Signature and msgpack, since an invite is to be short."""
    body: bytes = msgpack.packb((token.id, token.uses, token.expires_at_s, token.role))
    return run_key.sign(purpose_of(TOKEN, run), body) + body


def token_of(invite: Invite) -> Token:
    """The token in an invite, expired or not. Raises Refused for a forged one."""
    return TrustChain(invite.run_id, invite.run_public).check_token(invite.token, 0.0)


class TrustChain:
    """The trust anchors of one run: everything follows from the run id and the run key of its
    invite.

    All checks raise Refused with the reason in words. ``now_s`` is Unix time in seconds.
    """

    def __init__(self, run_id: RunId, run_public: bytes) -> None:
        self.run_id, self.run_public = run_id, run_public
        self.revoked: set[str] = set()  # ids of peers and of tokens
        self._admission_in = lru_cache(NUM_CACHED_ADMISSIONS)(self._open_admission)

    def open(
        self, cls: type[T], signed: bytes, signer: Signer, now_s: float | None = None
    ) -> tuple[T, PeerId]:
        """See ``verify_statement``."""
        return verify_statement(cls, signed, self.run_id, signer, now_s)

    def check_certificate(self, signed: bytes) -> Certificate:
        return self.open(Certificate, signed, self.run_public)[0]

    def check_credentials(self, credentials: bytes, peer: PeerId | None = None) -> Admission:
        """The admission inside. ``peer``: its owner, known already from a stream or signature;
        without it the caller has yet to check who showed them.
        """
        admission = self._admission_in(credentials)
        if admission.peer in self.revoked:
            raise Revoked(f"the organiser revoked {admission.peer}")
        if admission.token in self.revoked:
            raise Revoked("the organiser revoked the invite that this peer came with")
        if peer not in (None, admission.peer):
            raise Refused(
                f"these credentials belong to {admission.peer}, {peer} showed them; a peer shows its own"
            )
        return admission

    def _open_admission(self, credentials: bytes) -> Admission:
        if not credentials:
            raise Refused("no credentials were shown; join the run first")
        try:
            papers = parse(pb.Credentials, credentials, max_bytes=MAX_CREDENTIALS_BYTES)
        except RejectedPayload as error:
            raise Refused(f"credentials: {error.detail}") from None
        return self.open(
            Admission, papers.admission, self.check_certificate(papers.certificate).service_public
        )[0]

    def earlier_admission(self, credentials: bytes, peer: PeerId) -> Admission | None:
        """Returns the admission of ``peer`` in these credentials, revoked or not; None without one."""
        try:
            admission = self._admission_in(credentials)
        except Refused:
            return None
        return admission if admission.peer == peer else None

    def check_token(self, signed: bytes, now_s: float) -> Token:
        signature, body = signed[:64], signed[64:]
        if not is_signed(self.run_public, purpose_of(TOKEN, self.run_id), body, signature):
            raise Refused(
                "this token is forged or belongs to another run; ask the organiser for an invite of this run"
            )
        name, uses, expires_at_s, role = msgpack.unpackb(body)
        if 0 < expires_at_s < now_s:
            raise Expired(
                "the token of this invite has expired; ask the organiser for a new invite"
            )
        if name in self.revoked:
            raise Revoked("the organiser revoked this invite; ask for a new one")
        return Token(uses, expires_at_s, None if role is None else Role(role), name)

    def check_manifest(self, signed: bytes) -> Manifest:
        body = verify_signed(signed, MANIFEST, self.run_id, self.run_public).body
        if RunId(digest_of(body)) != self.run_id:
            raise Refused(
                f"expected the manifest of run {self.run_id}, got one with digest {digest_of(body)}"
            )
        try:
            return manifest_from_bytes(body, f"manifest of run {self.run_id[:8]}")
        except ConfigError as error:
            raise Refused(f"{error}; this run may need another version of decentra") from None
