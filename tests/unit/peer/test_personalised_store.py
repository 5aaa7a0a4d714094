"""The peers' personalised weights on the host's disk."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from decentra.ids import PeerId, digest_of
from decentra.storage import personalised
from decentra.storage.files import BlobStore, Folder
from decentra.storage.personalised import PersonalisedStore

ANNA = PeerId("anna")
BEN = PeerId("ben")


class HostFolder:
    """The store of one process of the host, and its files."""

    def __init__(self, root: Path) -> None:
        self.blobs = BlobStore(root / "blobs")
        self.store = PersonalisedStore(Folder(root), self.blobs)

    def upload(self, peer: PeerId, statement: bytes, *packets: bytes) -> None:
        for packet in packets:
            self.blobs.put(digest_of(packet), packet)
        self.store.replace(peer, "", statement, [digest_of(packet) for packet in packets])

    def files(self) -> set[str]:
        return {path.name for path in self.blobs.root.iterdir()}


def test_the_newest_upload_of_each_peer_stays(tmp_path: Path) -> None:
    host = HostFolder(tmp_path)
    host.upload(ANNA, b"first", b"1", b"common")
    host.upload(BEN, b"other", b"common")
    host.upload(ANNA, b"second", b"2")
    assert host.files() == {digest_of(b"2"), digest_of(b"common")}

    expected = {ANNA: b"second", BEN: b"other"}
    assert host.store.statements() == expected
    assert HostFolder(tmp_path).store.statements() == expected, "also after a restart"
    (tmp_path / personalised.INDEX_FILE).write_text("damaged")
    assert HostFolder(tmp_path).store.statements() == {}


def test_a_host_keeps_the_uploads_of_a_limited_number_of_peers(tmp_path: Path) -> None:
    host = HostFolder(tmp_path)
    for number in range(personalised.MAX_STORED_PEERS + 3):
        host.upload(PeerId(str(number)), b"%d" % number, b"packet %d" % number)
    assert len(host.store.statements()) == personalised.MAX_STORED_PEERS
    assert len(host.files()) == personalised.MAX_STORED_PEERS
    assert PeerId("0") not in host.store.statements()


def test_a_full_disk_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = HostFolder(tmp_path)
    host.upload(ANNA, b"first", b"1")

    def fail(*_args: object) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "replace", fail)
    with pytest.raises(OSError, match="no space"):
        host.store.replace(ANNA, "", b"second", [digest_of(b"1")])
    assert host.store.statements() == {ANNA: b"first"}
    assert host.files() == {digest_of(b"1")}
