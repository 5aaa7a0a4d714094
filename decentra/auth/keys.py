"""Ed25519 keys: a peer's identity (its libp2p peer id IS its public key), the run key and the
service key; signing with a stated purpose.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from decentra.errors import ConfigError
from decentra.ids import PEER_ID_PREFIX, PeerId

# libp2p: an identity file is the protobuf PrivateKey{type: Ed25519, data: 32 bytes seed + 32 bytes
# public key}
_KEY_FILE_PREFIX = bytes([0x08, 0x01, 0x12, 0x40])


@dataclass(frozen=True)
class Keypair:
    """One Ed25519 key pair."""

    seed: bytes = field(repr=False)
    public: bytes

    @staticmethod
    def generate() -> Keypair:
        return Keypair.from_seed(os.urandom(32))

    @staticmethod
    def from_seed(seed: bytes) -> Keypair:
        return Keypair(
            seed, Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
        )

    @property
    def peer_id(self) -> PeerId:
        return peer_id_of(self.public)

    def sign(self, purpose: str, body: bytes) -> bytes:
        """64-byte signature over ``purpose`` and ``body``; the purpose keeps a signature from being
        used elsewhere.
        """
        return Ed25519PrivateKey.from_private_bytes(self.seed).sign(_framed(purpose, body))


def _framed(purpose: str, body: bytes) -> bytes:
    head = purpose.encode()
    return b"decentra.v1\0" + len(head).to_bytes(2, "big") + head + body


def is_signed(public: bytes, purpose: str, body: bytes, signature: bytes) -> bool:
    """True when ``signature`` is ``public``'s over this purpose and body."""
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, _framed(purpose, body))
    except (InvalidSignature, ValueError):
        return False
    return True


def peer_id_of(public: bytes) -> PeerId:
    return PeerId(base58.b58encode(PEER_ID_PREFIX + public).decode())


def load_key(path: Path) -> Keypair:
    """Read a key file in libp2p's identity format. Raises ConfigError."""
    try:
        raw = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"key file {path}: {error.strerror}") from None
    if len(raw) != 68 or not raw.startswith(_KEY_FILE_PREFIX):
        raise ConfigError(
            f"key file {path}: expected a 68-byte libp2p Ed25519 identity, got {len(raw)} bytes; restore it from your backup"
        )
    pair = Keypair.from_seed(raw[4:36])
    if pair.public != raw[36:]:
        raise ConfigError(
            f"key file {path}: its two halves do not belong together; restore it from your backup"
        )
    return pair


def save_key(path: Path, pair: Keypair) -> None:
    """Write a key file, readable by its owner only; never overwrites."""
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with open(path, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(_KEY_FILE_PREFIX + pair.seed + pair.public)
            file.flush()
            os.fsync(file.fileno())
    except FileExistsError:
        raise ConfigError(f"key file {path} exists already; a key is never overwritten") from None


def load_or_create_key(path: Path) -> Keypair:
    if not path.exists():
        save_key(path, Keypair.generate())
    return load_key(path)
