"""Defines the signed statements that authenticate peers, and verifies their chain of trust.

The root of trust is the run key, which belongs to the organiser and may stay offline. It signs the
manifest and certifies the key of the service. The service issues each peer an `Admission`, a signed
access credential.

    run key        signs  the manifest, `Certificate`, `Token`, `Command`
    service key    signs  `Admission`
    peer key       signs  `Join`, the peer's `Hello` message, `Ownership`

A peer's credentials consist of the service's `Certificate` and the peer's `Admission`. Peers can
therefore authenticate each other without contacting the service. This module performs no I/O.
"""

import json
import os
from dataclasses import astuple, dataclass, field, fields
from functools import lru_cache
from typing import Annotated, Any, ClassVar

import msgpack
from pydantic import Field

from decentra.config.manifest import Manifest
from decentra.config.parse import manifest_from_bytes
from decentra.errors import ConfigError, Expired, Refused, RejectedPayload, Revoked
from decentra.ids import PeerId, Principal, RunId, compute_digest, short
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import (
    KEY_BYTES,
    SIGNATURE_BYTES,
    Keypair,
    derive_peer_id,
    is_signed,
)
from decentra.protocol.bounds import Count, Label, Signed
from decentra.protocol.log import NO_RIGHTS, Rights, StatedLevel
from decentra.protocol.messages import Role
from decentra.runtime.transport import limits
from decentra.runtime.transport.protobuf import dump, parse

Signer = bytes | PeerId | None  # The expected signer's public key or peer ID, or None for any.
Bytes32 = Annotated[bytes, Field(min_length=32, max_length=32)]

MAX_CREDENTIALS_BYTES = 4096
NUM_CACHED_ADMISSIONS = 1024  # Admissions are cached because every request is authenticated.
MANIFEST_KIND = "manifest"
TOKEN_KIND = "token"
DELEGATION_KIND = "loan"
DELEGATION_PREFIX = b"lent:"  # A serialized `Credentials` message never starts with this prefix.


# ---------------------------------------------------------------- Statements


@dataclass(frozen=True, slots=True)
class Certificate:
    """A statement signed by the run key that authorises a service key. It does not expire.

    Attributes:
        service_public: The public key that verifies the service's admissions and log entries.
        tls_fingerprint: The SHA-256 digest of the service's TLS certificate.
        generation: A number that increases with each failover to a new host. A certificate with a
            higher generation supersedes this one.
    """

    TAG: ClassVar[str] = "certificate"

    service_public: Bytes32
    tls_fingerprint: Bytes32
    generation: Count = 0

    @property
    def host(self) -> tuple[int, str]:
        """The host's generation and hex-encoded service key, as in `Term.host`."""
        return self.generation, self.service_public.hex()


@dataclass(frozen=True, slots=True)
class Admission:
    """A peer's access credential for the run, signed by the service.

    It is valid until the peer or its invite is revoked.

    Attributes:
        peer: The ID of the admitted peer.
        role: The peer's role in the run.
        rights: The permissions granted by the invite that the peer joined with.
    """

    TAG: ClassVar[str] = "admission"

    peer: PeerId
    role: Role
    rights: Rights = NO_RIGHTS

    @property
    def principal(self) -> Principal:
        """The admitted peer's identity as the caller of a request."""
        return Principal(self.peer, self.rights.invite, is_observer=self.role is Role.OBSERVER)


@dataclass(frozen=True, slots=True)
class Join:
    """A peer's request to be admitted.

    Attributes:
        role: The requested role.
        process: An ID that changes each time the peer starts.
        name: The requested display name.
        token: The token from the peer's invite. Empty if anyone may join the run.
        is_dry_run: Whether to only check that the peer would be admitted, without consuming the
            invite.
    """

    TAG: ClassVar[str] = "join"

    role: Role
    process: Label
    name: Label
    token: Signed = b""
    is_dry_run: bool = False


@dataclass(frozen=True, slots=True)
class Ownership:
    """A signed proof that a peer holds the private key for the peer ID in its credentials.

    Credentials alone do not prove key ownership, because they are visible to all peers. This
    statement is sent only to the service.
    """

    TAG: ClassVar[str] = "ownership"


@dataclass(frozen=True, slots=True)
class Command:
    """The organiser's command to the service, such as "stop" or "revoke"."""

    TAG: ClassVar[str] = "command"

    kind: Label
    argument: Annotated[str, Field(max_length=limits.MAX_ARGUMENT_CHARS)]


@dataclass(frozen=True, slots=True)
class Token:
    """The permission to join a run, signed by the run key and embedded in an invite.

    Attributes:
        uses: The maximum number of peers that may join with the token.
        expires_at_s: The expiry time as a Unix timestamp, or 0 if the token does not expire.
        role: The only role that the token allows, or None to allow any role.
        id: The ID that identifies the invite in admissions and revocations.
        name: The name assigned to the joining peer. If empty, the peer chooses its own name.
        is_trusted: Whether the joining peer may aggregate other peers' deltas.
        max_experts: The number of MoE experts that the joining peer may choose freely.
        is_replacement: Whether the joining peer replaces the existing peer called `name`. The
            existing peer is then revoked.
        stated_level: The trust level of a new peer. None before format 16; see `Rights.level`.
    """

    uses: Count
    expires_at_s: Count
    role: Role | None = None
    id: Label = field(default_factory=lambda: os.urandom(8).hex())
    name: Label = ""
    is_trusted: bool = False
    max_experts: Count = 0
    is_replacement: bool = False
    stated_level: StatedLevel = None

    @property
    def rights(self) -> Rights:
        """The permissions of a peer that joins with this token."""
        return Rights(self.id, self.uses == 1, self.is_trusted, self.max_experts, self.stated_level)


# ---------------------------------------------------------------- Signing and verification


def signature_purpose(kind: str, run: RunId) -> str:
    """Returns the domain separator that binds a signature to one statement type and one run."""
    return f"{kind}/{run}"


def _signed_content(expires_at_s: int, body: bytes) -> bytes:
    return expires_at_s.to_bytes(8, "big", signed=True) + body


def sign_bytes(
    key: Keypair, kind: str, run: RunId, body: bytes, *, not_after_s: float = 0
) -> bytes:
    """Signs arbitrary bytes and returns a serialized `SignedStatement`.

    Args:
        key: The signing key.
        kind: The statement type. The verifier must specify the same type.
        run: The ID of the run in which the statement is valid.
        body: The bytes to sign.
        not_after_s: The expiry time as a Unix timestamp, or 0 if the statement does not expire.
    """
    purpose = signature_purpose(kind, run)
    expires_at_s = int(not_after_s)
    statement = pb.SignedStatement(
        purpose=purpose,
        body=body,
        signer=key.public,
        signature=key.sign(purpose, _signed_content(expires_at_s, body)),
        not_after_s=expires_at_s,
    )
    return dump(statement)


def verify_bytes(data: bytes, kind: str, run: RunId, signer: Signer) -> pb.SignedStatement:
    """Verifies the result of `sign_bytes`, without checking its expiry.

    Args:
        data: The serialized statement.
        kind: The expected statement type.
        run: The expected run ID.
        signer: The expected signer.

    Raises:
        Refused: If the statement is malformed or forged, or has the wrong type, run or signer.
    """
    try:
        statement = parse(pb.SignedStatement, data)
    except RejectedPayload as error:
        raise Refused(f"{kind}: {error.detail}") from None
    # Check the length first: base58-encoding an oversized key below would take quadratic time.
    if len(statement.signer) > KEY_BYTES:
        raise Refused(
            f"{kind}: expected a {KEY_BYTES}-byte signer key, got {len(statement.signer)}"
        )
    if statement.purpose != signature_purpose(kind, run):
        raise Refused(
            f"expected a {kind} of run {run}, "
            f"got a statement for another purpose: {statement.purpose[:200]!r}"
        )

    actual = derive_peer_id(statement.signer)
    expected = derive_peer_id(signer) if isinstance(signer, bytes) else signer
    if expected is not None and expected != actual:
        # A full peer ID contains the public key. Truncate it, so that this error does not leak the
        # run's public key to unauthenticated callers.
        raise Refused(f"expected a {kind} signed by {short(expected)}, got one signed by {actual}")
    content = _signed_content(statement.not_after_s, statement.body)
    if not is_signed(statement.signer, statement.purpose, content, statement.signature):
        raise Refused(f"this {kind} does not have a valid signature from {actual}")
    return statement


def sign_statement(key: Keypair, run: RunId, statement: Any, expires_at_s: float = 0) -> bytes:
    """Serializes and signs a statement dataclass.

    Args:
        key: The signing key.
        run: The ID of the run in which the statement is valid.
        statement: A dataclass instance with a `TAG` class attribute.
        expires_at_s: The expiry time as a Unix timestamp, or 0 if the statement does not expire.
    """
    body = serialization.to_bytes(statement)
    return sign_bytes(key, statement.TAG, run, body, not_after_s=expires_at_s)


def verify_statement[T: serialization.Tagged](
    cls: type[T], signed: bytes, run: RunId, signer: Signer, now_s: float | None = None
) -> tuple[T, PeerId]:
    """Verifies and parses the result of `sign_statement`.

    Args:
        cls: The expected statement class.
        signed: The signed statement.
        run: The expected run ID.
        signer: The expected signer.
        now_s: The current Unix time. If given, the statement must be unexpired and must expire
            within `limits.MAX_STATEMENT_TTL_S`. Use this to limit replay of old statements.

    Returns:
        A tuple of the statement and the signer's peer ID.

    Raises:
        Refused: If the statement is malformed, forged or expired, or has the wrong signer.
    """
    kind = cls.TAG
    statement = verify_bytes(signed, kind, run, signer)
    if (
        now_s is not None
        and not now_s <= statement.not_after_s <= now_s + limits.MAX_STATEMENT_TTL_S
    ):
        raise Expired(
            f"this {kind} has expired, or is valid for more than "
            f"{limits.MAX_STATEMENT_TTL_S:.0f} s; check the clocks"
        )
    try:
        return serialization.from_bytes(cls, statement.body), derive_peer_id(statement.signer)
    except RejectedPayload as error:
        raise Refused(f"{kind}: {error.detail}") from None


def sign_manifest(run_key: Keypair, manifest: Manifest) -> bytes:
    """Signs the manifest with the run key and returns the serialized statement."""
    return sign_bytes(run_key, MANIFEST_KIND, manifest.run_id(), manifest.to_bytes())


def sign_token(run_key: Keypair, run: RunId, token: Token) -> bytes:
    """Returns the signature followed by the msgpack-encoded token, a compact form for invites."""
    values = astuple(token)
    body: bytes = msgpack.packb(values if token.stated_level else values[:-1])
    return run_key.sign(signature_purpose(TOKEN_KIND, run), body) + body


def _parse_token(body: bytes) -> Token:
    try:
        names = [token_field.name for token_field in fields(Token)]
        # The release that wrote the token may know more optional fields, or fewer.
        values = dict(zip(names, msgpack.unpackb(body), strict=False))
        return serialization.from_bytes(Token, json.dumps(values).encode())
    except ValueError, TypeError, RejectedPayload:
        raise Refused("this invite's token is malformed; ask for a new invite") from None


def pack_credentials(certificate: bytes, admission: bytes) -> bytes:
    """Combines the service's signed certificate and a peer's signed admission into credentials."""
    return dump(pb.Credentials(certificate=certificate, admission=admission))


def delegate_credentials(key: Keypair, run: RunId, credentials: bytes, reader: PeerId) -> bytes:
    """Returns delegated, read-only credentials for `reader`, signed by the delegating `key`.

    `reader` is a temporary peer identity.
    """
    return DELEGATION_PREFIX + sign_bytes(
        key, DELEGATION_KIND, run, f"{reader} ".encode() + credentials
    )


def get_token(invite: Invite) -> Token:
    """Returns the token of an invite, even if it has expired.

    Raises:
        Refused: If the token is forged.
    """
    return TrustChain(invite.run_id, invite.run_public).check_token(invite.token, now_s=0.0)


class TrustChain:
    """Verifies the statements of one run against the run id and the run key from its invite.

    When verification fails, the `check_*` methods raise `Refused` or a subclass with the reason.

    Attributes:
        run_id: The digest of the run's manifest.
        run_public: The run's public key.
        revoked: The IDs of revoked peers and invites. The caller must keep this set up to date.
    """

    def __init__(self, run_id: RunId, run_public: bytes) -> None:
        self.run_id = run_id
        self.run_public = run_public
        self.revoked: set[str] = set()
        self._cached_admission = lru_cache(NUM_CACHED_ADMISSIONS)(self._verify_admission)

    def verify[T: serialization.Tagged](
        self, cls: type[T], signed: bytes, signer: Signer, now_s: float | None = None
    ) -> tuple[T, PeerId]:
        """Calls `verify_statement` for this run."""
        return verify_statement(cls, signed, self.run_id, signer, now_s)

    def check_certificate(self, signed: bytes) -> Certificate:
        """Verifies that the run key signed a service certificate, and returns the certificate."""
        certificate, _ = self.verify(Certificate, signed, self.run_public)
        return certificate

    def check_credentials(self, credentials: bytes, peer: PeerId | None = None) -> Admission:
        """Verifies that credentials are valid and not revoked, and returns their admission.

        Args:
            credentials: The result of `pack_credentials`.
            peer: The authenticated peer that presented the credentials. If None, the caller must
                check separately that the sender owns the credentials.
        """
        admission = self._cached_admission(credentials)
        if admission.peer in self.revoked:
            raise Revoked(f"the organiser revoked {admission.peer}")
        if admission.rights.invite in self.revoked:
            raise Revoked("the organiser revoked the invite that this peer joined with")
        if peer not in (None, admission.peer):
            raise Refused(
                f"these credentials belong to {admission.peer}, but {peer} presented them"
            )
        return admission

    def check_caller(self, credentials: bytes, caller: PeerId) -> Principal:
        """Verifies a caller's own or delegated credentials, and returns the caller's identity.

        A caller with delegated credentials (see `delegate_credentials`) is treated as an observer
        that joined with the same invite as the delegating peer.
        """
        if not credentials.startswith(DELEGATION_PREFIX):
            return self.check_credentials(credentials, caller).principal
        delegation = verify_bytes(
            credentials.removeprefix(DELEGATION_PREFIX), DELEGATION_KIND, self.run_id, None
        )
        delegate, _, delegated = delegation.body.partition(b" ")
        if delegate != caller.encode():
            raise Refused(f"these credentials were not delegated to {caller}")
        if caller in self.revoked:
            raise Revoked(f"the organiser revoked {caller}")
        delegator = self.check_credentials(delegated, derive_peer_id(delegation.signer))
        return Principal(
            caller, delegator.rights.invite, is_observer=True, delegator=delegator.peer
        )

    def earlier_admission(
        self, credentials: bytes, peer: PeerId, service_public: bytes | None = None
    ) -> Admission | None:
        """Returns the peer's admission, even if revoked, or None if the credentials are invalid.

        Args:
            credentials: The result of `pack_credentials`.
            peer: The peer that presented the credentials.
            service_public: The public key of the service that must have signed the admission. By
                default, any certified service is accepted.
        """
        try:
            admission = self._verify_admission(credentials, service_public)
        except Refused:
            return None
        return admission if admission.peer == peer else None

    def _verify_admission(self, credentials: bytes, signer: bytes | None = None) -> Admission:
        if not credentials:
            raise Refused("missing credentials; join the run first")
        try:
            parts = parse(pb.Credentials, credentials, max_bytes=MAX_CREDENTIALS_BYTES)
        except RejectedPayload as error:
            raise Refused(f"credentials: {error.detail}") from None
        certificate = self.check_certificate(parts.certificate)
        admission, _ = self.verify(Admission, parts.admission, signer or certificate.service_public)
        return admission

    def check_token(self, signed: bytes, now_s: float) -> Token:
        """Verifies an invite token's signature, expiry and revocation status, and returns it."""
        signature = signed[:SIGNATURE_BYTES]
        body = signed[SIGNATURE_BYTES:]
        if not is_signed(
            self.run_public, signature_purpose(TOKEN_KIND, self.run_id), body, signature
        ):
            raise Refused(
                "this token is forged or belongs to another run; "
                "ask the organiser for an invite to this run"
            )
        token = _parse_token(body)
        if 0 < token.expires_at_s < now_s:
            raise Expired("this invite has expired; ask the organiser for a new invite")
        if token.id in self.revoked:
            raise Revoked("the organiser revoked this invite; ask for a new one")
        return token

    def check_manifest(self, signed: bytes) -> Manifest:
        """Returns the manifest if the run key has signed it and its digest is the run id."""
        body = verify_bytes(signed, MANIFEST_KIND, self.run_id, self.run_public).body
        digest = compute_digest(body)
        if RunId(digest) != self.run_id:
            raise Refused(
                f"expected the manifest of run {self.run_id}, got one with digest {digest}"
            )
        try:
            return manifest_from_bytes(body, f"manifest of run {self.run_id[:8]}")
        except ConfigError as error:
            raise Refused(f"{error}; this run may need a newer version of decentra") from None
