"""DHT records through which peers find each other.

Each publisher has one record per run. It is signed with the publisher's identity, so
no other node can replace it, and it expires. A record is only a hint: the peer still has to show
a signed log.

A peer's record also has its position in the log. So it is encrypted with a key that follows from
the invite, and the nodes that store it learn only the publisher's id.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from decentra.errors import RejectedPayload, Unreachable
from decentra.gossip.p2p.guard import MAX_TTL_S, publisher_of
from decentra.gossip.p2p.node import GossipNode
from decentra.protocol import serialization, timing
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import peer_id_of
from decentra.storage.contacts import Contact

MAX_CONTACT_BYTES = 1536  # leaves room in `guard.MAX_RECORD_BYTES` for the signature
NONCE_BYTES = 12


async def publish_contact(
    node: GossipNode, invite: Invite, addresses: Sequence[str], position: int
) -> bool:
    """Stores this peer's record for `MAX_TTL_S`, and returns whether a node took it.

    Args:
        node: The publisher.
        invite: Names the run, and has the key of the encryption.
        addresses: Where the peer can be reached. The last ones are left out if they do not fit.
        position: The number of its newest entry.

    Raises:
        Unreachable: The DHT did not answer.
    """
    content = b""
    for num_addresses in range(len(addresses), -1, -1):
        contact = Contact(node.peer_id, tuple(addresses[:num_addresses]), position)
        content = serialization.to_bytes(contact)
        if len(content) <= MAX_CONTACT_BYTES:
            break
    nonce = os.urandom(NONCE_BYTES)
    value = nonce + _cipher(invite).encrypt(nonce, content, None)
    return await _store(node, contacts_key(invite), value, MAX_TTL_S)


async def lookup_contacts(
    node: GossipNode, invite: Invite, *, is_thorough: bool = True
) -> list[Contact]:
    """Returns the valid records of a run's peers, the highest position first.

    Args:
        node: Makes the lookup.
        invite: Names the run, and has the key of the encryption.
        is_thorough: Whether all nodes near the key are asked, each of which sends all its records.
            Otherwise the first node that has any is believed, which may be this one.

    Raises:
        Unreachable: The DHT did not answer.
    """
    cipher = _cipher(invite)
    contacts = []
    records = await _get(node, contacts_key(invite), is_thorough=is_thorough)
    for subkey, value in records.items():
        publisher = publisher_of(subkey)
        with suppress(InvalidTag, ValueError, RejectedPayload):  # anyone can store anything
            content = cipher.decrypt(value[:NONCE_BYTES], value[NONCE_BYTES:], None)
            contact = serialization.from_bytes(Contact, content)
            if publisher is not None and contact.peer == peer_id_of(publisher):
                contacts.append(contact)
    return sorted(contacts, key=lambda contact: -contact.position)


def contacts_key(invite: Invite) -> str:
    """Returns the DHT key of a run's peers. The run's id, which is no secret, does not give it."""
    return "peers/" + _derive("decentra contacts: DHT key", invite).hex()


def _cipher(invite: Invite) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(_derive("decentra contacts: encryption", invite))


def _derive(purpose: str, invite: Invite) -> bytes:
    secret = invite.run_public + invite.run_id.encode()
    return blake3(secret, derive_key_context=purpose).digest()


async def _store(node: GossipNode, key: str, value: bytes, ttl_s: float) -> bool:
    async with _dht_call():
        is_stored = await node.dht.store(
            key,
            value,
            time.time() + min(ttl_s, MAX_TTL_S),
            subkey=node.validator.subkey,
            # Others cannot query a node that only dials out, so a copy there would be useless.
            exclude_self=node.is_client,
        )
    return bool(is_stored)


async def _get(node: GossipNode, key: str, *, is_thorough: bool = True) -> dict[bytes, bytes]:
    """Returns the values under a key, by their subkeys."""
    num_workers = None if is_thorough else 1
    async with _dht_call():
        stored = await node.dht.get(key, latest=is_thorough, num_workers=num_workers)
    if stored is None or not isinstance(stored.value, dict):
        return {}
    values = {subkey: record.value for subkey, record in stored.value.items()}
    return {subkey: value for subkey, value in values.items() if isinstance(value, bytes)}


@asynccontextmanager
async def _dht_call() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(timing.CALL_S):
            yield
    except Exception as error:  # hivemind raises whatever the remote handler raised
        raise Unreachable(f"the DHT gave no answer ({error!r:.200})") from None
