"""TLS of the averaging service: its self-signed certificate, and how a client looks at one. Trust
comes from the run key, not from here.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from dataclasses import dataclass, field
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from decentra.errors import ConfigError, Unreachable
from decentra.storage.files import Folder
from decentra.transport.hostnames import split_address

# Not a host name: clients pin the certificate itself, so the name only has to be the same on both
# sides. The certificate also covers all names below it, which are tickets (ticket.py).
TLS_NAME = "averaging.decentra"
_TICKET_NAMES = f"*.{TLS_NAME}"
FILE, _CERTIFICATE_MARK = "tls.pem", b"-----BEGIN CERTIFICATE-----"


@dataclass(frozen=True)
class ServerTls:
    """A service's TLS key and certificate in PEM."""

    key_pem: bytes = field(repr=False)
    certificate_pem: bytes

    @property
    def fingerprint(self) -> bytes:
        return fingerprint_of(self.certificate_pem)


def fingerprint_of(certificate_pem: bytes) -> bytes:
    """32 bytes: sha256 of the certificate in DER. Raises ValueError."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate_pem.decode())).digest()


def takes_tickets(certificate_pem: bytes) -> bool:
    """Returns whether a certificate covers the names of tickets; an older version's does not."""
    return _TICKET_NAMES.encode() in ssl.PEM_cert_to_DER_cert(certificate_pem.decode())


def create_tls() -> ServerTls:
    """A new P-256 key (gRPC's TLS library speaks no Ed25519) and its self-signed certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, TLS_NAME)])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    # Valid for ever: a home clock that is off must not lock anyone out.
    builder = builder.not_valid_before(datetime(2000, 1, 1, tzinfo=UTC)).not_valid_after(
        datetime(2199, 1, 1, tzinfo=UTC)
    )
    names = x509.SubjectAlternativeName([x509.DNSName(TLS_NAME), x509.DNSName(_TICKET_NAMES)])
    builder = builder.add_extension(names, critical=False)
    certificate = builder.add_extension(
        x509.BasicConstraints(ca=False, path_length=None), critical=True
    ).sign(key, hashes.SHA256())
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return ServerTls(key_pem, certificate.public_bytes(serialization.Encoding.PEM))


def load_or_create_tls(folder: Folder) -> ServerTls:
    """Key and certificate from one file, which is made at the first start. Raises ConfigError."""
    if (stored := folder.read(FILE)) is None:
        return _create_in(folder)
    key_pem, mark, rest = stored.partition(_CERTIFICATE_MARK)
    try:
        serialization.load_pem_private_key(key_pem, password=None)
        fingerprint_of(mark + rest)
    except (ValueError, TypeError):
        raise ConfigError(
            f"{folder.root / FILE} is damaged; restore it from your backup, or delete it where run.key is"
        ) from None
    if not takes_tickets(mark + rest):
        return _create_in(folder)
    return ServerTls(key_pem, mark + rest)


def _create_in(folder: Folder) -> ServerTls:
    tls = create_tls()
    folder.replace(FILE, tls.key_pem, tls.certificate_pem)
    return tls


async def fetch_certificate(address: str, ticket: str, timeout_s: float) -> bytes:
    """The certificate (PEM) of the server at ``host:port``; nothing is sent but the handshake.
    Raises Unreachable.
    """
    host, port = split_address(address)
    # not the default context: that reads every authority this machine trusts
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # the certificate is judged by its fingerprint, after the run key's word for it is known
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(
                host, port, ssl=context, server_hostname=ticket
            )
    except (OSError, UnicodeError) as error:
        reason = f"no answer within {timeout_s:g} s" if isinstance(error, TimeoutError) else error
        raise Unreachable(
            f"no averaging service answers at {address} ({reason}); is it running, is the port open and forwarded?"
        ) from None
    der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    if TLS_NAME.encode() not in der:  # a router's own page, say, on a port that it does not pass on
        raise Unreachable(
            f"something else than an averaging service answers at {address}; is the port forwarded to the host?"
        )
    return ssl.DER_cert_to_PEM_cert(der).encode()
