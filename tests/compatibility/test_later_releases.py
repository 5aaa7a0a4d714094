"""What a later release may write is either ignored safely, or stops this one without any change."""

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any

import msgpack
import pytest

from decentra.config import manifest_from_bytes
from decentra.config.formats import (
    CURRENT_FORMAT,
    SUPPORTED_FORMATS,
    check_protocol,
    protocol_number,
)
from decentra.errors import ExitCode, VersionMismatch
from decentra.ids import compute_digest
from decentra.protocol.auth import invite as invites
from decentra.protocol.auth.credentials import TOKEN_KIND, get_token, signature_purpose
from decentra.protocol.auth.keys import load_key
from decentra.protocol.auth.signed_log import LOG_KIND
from decentra.protocol.log_encoding import parse_link, without_signature
from decentra.runs.run_dir import RunDir
from decentra.storage.files import Folder
from decentra.storage.log_store import LogStore
from decentra.storage.replica_state import read_replica_state
from tests.compatibility.releases import open_example
from tests.support.command_line import loopback_options
from tests.support.in_process import decentra
from tests.support.owners import contents_of
from tests.support.processes import LocalCluster

Json = dict[str, Any]
NEXT_FORMAT = CURRENT_FORMAT + 1


def edit_json(path: Path, change: Callable[[Json], object], header: bytes = b"") -> None:
    fields = json.loads(path.read_bytes().removeprefix(header))
    change(fields)
    path.write_bytes(header + json.dumps(fields).encode())


def edit_state(root: Path, change: Callable[[Json], object]) -> None:
    edit_json(root / "state", change, b"decentra state 2\n")


def with_newer_header(root: Path) -> None:
    (root / "state").write_bytes(b"decentra state 3\nanything")


def with_new_field(root: Path) -> None:
    edit_state(root, lambda state: state.update(momentum=["0" * 64]))


def without_a_field(root: Path) -> None:
    edit_state(root, lambda state: state["files"][0].pop("fragment"))


def with_newer_manifest(root: Path) -> None:
    edit_json(root / "manifest.json", lambda manifest: manifest.update(format=NEXT_FORMAT))


def with_newer_optimizer_index(root: Path) -> None:
    edit_json(next(root.glob("optimizer-*.json")), lambda index: index.update(more_states=[]))


def with_newer_checkpoint_index(root: Path) -> None:
    blob = b'{"fragments":[],"buffers":[]}'
    (root / "blobs" / compute_digest(blob)).write_bytes(blob)
    edit_state(root, lambda state: state["checkpoints"][0].update(index=compute_digest(blob)))


def with_newer_slice(root: Path) -> None:
    (root / "slice-0").write_bytes(compute_digest(b'{"parts":[]}').encode() + b'\n{"parts":[]}')


def with_newer_tables(root: Path) -> None:
    with closing(sqlite3.connect(root / "log.db")) as database:
        database.execute("PRAGMA user_version = 22")


def with_new_entry_type(root: Path) -> None:
    run_id = RunDir(root.parent).manifest().run_id()
    with closing(LogStore(root / "log.db")) as store:
        last = without_signature(store.newest()[1][-1])
        encoded = f"{parse_link(last)[0] + 1} {compute_digest(last)} forked {{}}".encode()
        key = load_key(root / "service.key")
        store.append(
            [
                key.sign(signature_purpose(LOG_KIND, run_id), compute_digest(encoded).encode())
                + encoded
            ]
        )


STATE_CHANGES = [with_newer_header, with_new_field, without_a_field, with_newer_manifest]
HOST_CHANGES = [
    with_newer_optimizer_index,
    with_newer_checkpoint_index,
    with_newer_slice,
    with_newer_tables,
    with_new_entry_type,
]


@pytest.mark.parametrize("change", STATE_CHANGES + HOST_CHANGES)
def test_a_host_stops_at_what_it_does_not_understand(
    change: Callable[[Path], None], tmp_path: Path
) -> None:
    open_example(13, "loop", tmp_path)
    run = tmp_path / "run"
    change(run / "host")
    stored = contents_of(run)
    decentra("host", run, *loopback_options()).refused(ExitCode.VERSION, "newer")
    decentra("resume", run).refused(ExitCode.VERSION, "newer")
    assert contents_of(run) == stored


@pytest.mark.parametrize("change", STATE_CHANGES)
def test_a_peer_stops_at_what_it_does_not_understand(
    change: Callable[[Path], None], tmp_path: Path
) -> None:
    invite = open_example(13, "loop", tmp_path)["invite"]
    peer = tmp_path / "anna"
    change(peer)
    stored = contents_of(peer)
    decentra("store", invite, "--dir", peer).refused(ExitCode.VERSION, "newer")
    decentra("pull", peer, tmp_path / "model").refused(ExitCode.VERSION, "newer")
    assert contents_of(peer) == stored


@pytest.mark.slow
def test_the_weights_outlive_a_damaged_state_file(tmp_path: Path) -> None:
    open_example(13, "loop", tmp_path)
    run = RunDir(tmp_path / "run")
    blobs = contents_of(run.host / "blobs")
    intact = (run.host / "state").read_bytes()
    (run.host / "state").write_bytes(intact[:-1])
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(run).start()
        (event,) = cluster.wait_for("the report", lambda: host.events("damaged-file"))
        host.interrupt()

    (backup,) = run.host.glob("rescued/damaged-*")
    assert str(backup) in event["reason"]
    (backup / "state").write_bytes(intact)
    needed = {
        digest for files in read_replica_state(Folder(backup)).files for digest in files.digests
    }
    kept = contents_of(backup / "blobs")
    assert needed <= {path.name for path in kept}
    assert kept.items() >= blobs.items()


def test_an_optional_setting_changes_no_identifier(tmp_path: Path) -> None:
    open_example(13, "pretraining", tmp_path)
    known = RunDir(tmp_path / "run").manifest()
    fields = json.loads(known.to_bytes()) | {"format": 14, "later": 1}
    for table in (fields["inner"], fields["dataset"], fields["dataset"]["files"][0]):
        table["later"] = 1
    written = json.dumps(fields).encode()

    manifest = manifest_from_bytes(written)
    assert manifest.run_id() == compute_digest(written)
    assert manifest.dataset.id == known.dataset.id
    assert manifest.inner == known.inner


def test_an_invite_may_have_more_fields(tmp_path: Path) -> None:
    invite = invites.parse_invite(open_example(13, "loop", tmp_path)["invite"])
    body = msgpack.packb((*astuple(get_token(invite)), "later"))
    signature = (
        RunDir(tmp_path / "run").run_key().sign(signature_purpose(TOKEN_KIND, invite.run_id), body)
    )
    assert get_token(replace(invite, token=signature + body)) == get_token(invite)

    known = (bytes.fromhex(invite.run_id), *astuple(invite)[1:])
    payload = msgpack.packb((*known, "later"))
    text = invites.PREFIX + invites._to_base64(payload + invites._checksum(payload))
    assert invites.parse_invite(text) == invite


def test_the_handshake_asks_for_the_format_of_the_run() -> None:
    assert protocol_number(13) == 56, "the peers of 0c571db1 accept no other number"
    for run_format in SUPPORTED_FORMATS:
        check_protocol(protocol_number(run_format), "the host")
        assert run_format == 13 or protocol_number(run_format) > 56, (
            "0c571db1 must be told to upgrade"
        )
    with pytest.raises(
        VersionMismatch, match=rf"format {NEXT_FORMAT}.*formats 11, 13.*pip install"
    ):
        check_protocol(protocol_number(NEXT_FORMAT), "the host")
    with pytest.raises(VersionMismatch, match=r"older decentra.*the organiser has to"):
        check_protocol(53, "the host")
