"""A host checks uploads of personalised weights, and keeps nothing of those that it refuses."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest
import torch

from decentra.auth.credentials import sign_statement
from decentra.auth.keys import Keypair
from decentra.compression.packet import encode_packet
from decentra.errors import ConfigError, Refused
from decentra.gossip.messages import UploadPersonalised
from decentra.ids import FragmentId, PeerId, digest_of, short
from decentra.protocol.messages import Role
from decentra.runs.access import HOST
from decentra.runs.export import pull
from decentra.runs.run_dir import RunDir
from decentra.storage import personalised
from decentra.storage.files import BlobStore, Folder
from decentra.storage.personalised import FragmentOffset, PersonalisedStore, PersonalisedWeights
from tests.adversarial.hosting import hosted, new_run, run_scenario, until

Packets = Mapping[FragmentId, bytes]


def random_packets(run: RunDir) -> dict[FragmentId, bytes]:
    """Returns a packet for each fragment that peers personalise."""
    manifest = run.manifest()
    packets = {}
    for fragment in run.layout(manifest).fragments:
        if manifest.is_personalised(fragment.id):
            values_N = torch.randn(fragment.num_elements)
            packets[fragment.id] = encode_packet(fragment, values_N, "int8")
    return packets


def sign(run: RunDir, key: Keypair, name: str, packets: Packets) -> bytes:
    """Returns the signed statement that these packets are the personalised weights of `name`."""
    parts = tuple(
        FragmentOffset(fragment, digest_of(packet), 0) for fragment, packet in packets.items()
    )
    return sign_statement(key, run.manifest().run_id(), PersonalisedWeights(name, parts))


def test_an_upload_must_be_its_senders_and_have_the_packets_that_it_names(tmp_path: Path) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        async with hosted(run, with_storage_peer=True) as host:
            invite = host.invite()
            alice = await host.enter(host.invite(), "alice")
            mallory = await host.enter(invite, "mallory")
            observer = await host.admit(invite, "observer", Role.OBSERVER)
            packets = random_packets(run)
            first, last = packets
            valid = sign(run, mallory.key, "mallory", packets)
            dense = {FragmentId("dense/0"): b"x"}
            attempts = [
                (observer, sign(run, observer.key, "", packets), packets),
                (mallory, sign(run, mallory.key, "alice", packets), packets),
                (mallory, sign(run, alice.key, "alice", packets), packets),
                (mallory, sign(run, alice.key, "mallory", packets), packets),
                (mallory, sign(run, mallory.key, "mallory", dense), dense),
                (mallory, valid, packets | {last: os.urandom(100)}),
                (mallory, valid, packets | dense),
                (mallory, valid, {first: packets[first]}),
            ]
            store = host.storage_peer.ports.blobs
            for guest, statement, sent in attempts:
                with pytest.raises(Refused):
                    await guest.to_host.upload_personalised(HOST, statement, sent)
                assert not any(store.has(digest_of(packet)) for packet in sent.values())
            assert await alice.to_host.list_personalised(HOST) == []

            await mallory.to_host.upload_personalised(HOST, valid, packets)
            with pytest.raises(ConfigError, match="no personalised weights of alice"):
                await pull(host.invite(), tmp_path / "model", peer="alice")
            by_id = f"id:{short(mallory.key.peer_id)}"
            pulled = await pull(host.invite(), tmp_path / "model", peer=by_id)
            assert pulled["personalised"] == ["mallory"]
            await host.revoke(invite)
            assert await alice.to_host.list_personalised(HOST) == []

    run_scenario(scenario())


def test_a_peer_uploads_once_at_a_time_and_a_broken_upload_leaves_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        async with hosted(run, with_storage_peer=True) as host:
            mallory = await host.enter(host.invite(), "mallory")
            packets = random_packets(run)
            statement = sign(run, mallory.key, "mallory", packets)
            sizes = tuple((fragment, len(packet)) for fragment, packet in packets.items())
            first_packet = next(iter(packets.values()))
            store = host.storage_peer.ports.blobs

            exchange = mallory.to_host
            stream = await exchange.open_stream(HOST)
            await exchange.framer.send(stream, UploadPersonalised(statement, sizes), first_packet)
            await until(lambda: store.has(digest_of(first_packet)))
            with pytest.raises(Refused, match="personalised weights at a time"):
                await exchange.upload_personalised(HOST, statement, packets)
            stream.abort()
            await until(lambda: not store.has(digest_of(first_packet)))
            await exchange.upload_personalised(HOST, statement, packets)

    run_scenario(scenario())


def test_the_holder_of_one_invite_cannot_push_out_the_uploads_of_others(tmp_path: Path) -> None:
    store = PersonalisedStore(Folder(tmp_path), BlobStore(tmp_path / "blobs"))
    store.replace(PeerId("anna"), "her invite", b"signed", [])
    for number in range(personalised.MAX_STORED_PEERS + 1):
        store.replace(PeerId(f"mallory-{number}"), "his invite", b"signed", [])
    assert len(store.statements()) == personalised.MAX_STORED_PEERS
    assert "anna" in store.statements()
