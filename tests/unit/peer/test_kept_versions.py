"""Peers' versions on a host's disk."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from decentra.ids import PeerId, digest_of
from decentra.storage import personalised
from decentra.storage.files import Blobs, Folder
from decentra.storage.personalised import PersonalisedStore

A, B = PeerId("a"), PeerId("b")


def files(folder: Path) -> set[str]:
    return {path.name for path in (folder / "blobs").iterdir()}


def take(
    kept: PersonalisedStore, store: Blobs, peer: PeerId, signed: bytes, *packets: bytes
) -> None:
    for packet in packets:
        store.put(digest_of(packet), packet)
    kept.take(peer, "", signed, [digest_of(packet) for packet in packets])


def test_the_newest_version_of_each_peer_stays(tmp_path: Path) -> None:
    disk, store = Folder(tmp_path), Blobs(tmp_path / "blobs")
    kept = PersonalisedStore(disk, store)
    take(kept, store, A, b"first", b"1", b"common")
    take(kept, store, B, b"other", b"common")
    take(kept, store, A, b"second", b"2")
    assert files(tmp_path) == {digest_of(b"2"), digest_of(b"common")}, (
        "what one still needs is there"
    )
    assert (
        kept.all()
        == PersonalisedStore(disk, Blobs(tmp_path / "blobs")).all()
        == {A: b"second", B: b"other"}
    ), "after a restart too"
    (tmp_path / personalised.FILE).write_text("damaged")
    assert PersonalisedStore(disk, store).all() == {}


def test_a_host_does_not_keep_those_of_all_that_ever_came(tmp_path: Path) -> None:
    store = Blobs(tmp_path / "blobs")
    kept = PersonalisedStore(Folder(tmp_path), store)
    for number in range(personalised.MOST + 3):
        take(kept, store, PeerId(str(number)), b"%d" % number, b"packet %d" % number)
    assert len(kept.all()) == len(files(tmp_path)) == personalised.MOST
    assert PeerId("0") not in kept.all()


def test_a_full_disk_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, store = Folder(tmp_path), Blobs(tmp_path / "blobs")
    kept = PersonalisedStore(disk, store)
    take(kept, store, A, b"first", b"1")

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "replace", full)
    with pytest.raises(OSError, match="no space"):
        kept.take(A, "", b"second", [digest_of(b"1")])
    assert kept.all() == {A: b"first"}
    assert files(tmp_path) == {digest_of(b"1")}
