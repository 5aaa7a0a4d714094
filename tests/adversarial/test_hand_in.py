"""A host checks the versions that peers hand in, and keeps nothing of those that it refuses."""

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
from decentra.gossip.messages import HandIn
from decentra.ids import FragmentId, PeerId, digest_of, short
from decentra.protocol.messages import Role
from decentra.runs.access import HOST
from decentra.runs.export import pull
from decentra.runs.run_dir import RunDir
from decentra.storage import personalised
from decentra.storage.files import Blobs, Folder
from decentra.storage.personalised import Part, PersonalisedStore, PersonalisedWeights
from tests.adversarial.hosting import hosted, new_run, run_story, until

Packets = Mapping[FragmentId, bytes]


def packets_of(run: RunDir) -> dict[FragmentId, bytes]:
    return {
        fragment.id: encode_packet(fragment, torch.randn(fragment.num_elements), "int8")
        for fragment in run.layout(run.manifest()).fragments
        if run.manifest().has_own_part(fragment.id)
    }


def signed(run: RunDir, key: Keypair, name: str, packets: Packets) -> bytes:
    parts = tuple(Part(fragment, digest_of(packet), 0) for fragment, packet in packets.items())
    return sign_statement(key, run.manifest().run_id(), PersonalisedWeights(name, parts))


def test_a_version_is_its_senders_and_has_the_packets_that_it_names(tmp_path: Path) -> None:
    async def story() -> None:
        run = new_run(tmp_path)
        async with hosted(run, with_storage_peer=True) as host:
            invite = host.invite()
            alice = await host.enter(host.invite(), "alice")
            mallory = await host.enter(invite, "mallory")
            observer = await host.admit(invite, "observer", Role.OBSERVER)
            packets = packets_of(run)
            first, last = packets
            own = signed(run, mallory.key, "mallory", packets)
            dense = {FragmentId("dense/0"): b"x"}
            attempts = [
                (observer, signed(run, observer.key, "", packets), packets),
                (mallory, signed(run, mallory.key, "alice", packets), packets),
                (mallory, signed(run, alice.key, "alice", packets), packets),
                (mallory, signed(run, alice.key, "mallory", packets), packets),
                (mallory, signed(run, mallory.key, "mallory", dense), dense),
                (mallory, own, packets | {last: os.urandom(100)}),
                (mallory, own, packets | dense),
                (mallory, own, {first: packets[first]}),
            ]
            store = host.storage_peer.ports.store
            for guest, version, sent in attempts:
                with pytest.raises(Refused):
                    await guest.to_host.hand_in(HOST, version, sent)
                assert not any(store.has(digest_of(packet)) for packet in sent.values())
            assert await alice.to_host.list_versions(HOST) == []

            await mallory.to_host.hand_in(HOST, own, packets)
            with pytest.raises(ConfigError, match="no personalised weights of alice"):
                await pull(host.invite(), tmp_path / "model", peer="alice")
            by_id = f"id:{short(mallory.key.peer_id)}"
            pulled = await pull(host.invite(), tmp_path / "model", peer=by_id)
            assert pulled["versions"] == ["mallory"]
            await host.revoke(invite)
            assert await alice.to_host.list_versions(HOST) == []

    run_story(story())


def test_a_peer_sends_one_version_at_a_time_and_a_broken_one_leaves_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        run = new_run(tmp_path)
        async with hosted(run, with_storage_peer=True) as host:
            mallory = await host.enter(host.invite(), "mallory")
            packets = packets_of(run)
            version = signed(run, mallory.key, "mallory", packets)
            sizes = tuple((fragment, len(packet)) for fragment, packet in packets.items())
            first = next(iter(packets.values()))
            store = host.storage_peer.ports.store

            exchange = mallory.to_host
            stream = await exchange.open_stream(HOST)
            await exchange.framer.send(stream, HandIn(version, sizes), first)
            await until(lambda: store.has(digest_of(first)))
            with pytest.raises(Refused, match="personalised weights at a time"):
                await exchange.hand_in(HOST, version, packets)
            stream.abort()
            await until(lambda: not store.has(digest_of(first)))
            await exchange.hand_in(HOST, version, packets)

    run_story(story())


def test_the_holder_of_one_invite_cannot_push_out_the_versions_of_others(tmp_path: Path) -> None:
    kept = PersonalisedStore(Folder(tmp_path), Blobs(tmp_path / "blobs"))
    kept.take(PeerId("anna"), "her invite", b"signed", [])
    for number in range(personalised.MOST + 1):
        kept.take(PeerId(f"mallory-{number}"), "his invite", b"signed", [])
    assert len(kept.all()) == personalised.MOST
    assert "anna" in kept.all()
