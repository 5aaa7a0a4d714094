"""The SQLite journal: order, atomicity, exclusivity, a full disk, damage, and survival of kill -9."""

from __future__ import annotations

import errno
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import zlib
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.errors import ConfigError, IntegrityError, VersionMismatch
from decentra.ids import RunId
from decentra.protocol import log
from decentra.storage.log_store import LogStore

ROOT = Path(__file__).parents[3]
ALL = 1 << 30


def signed(*entries: log.Entry, number: int = 1) -> list[bytes]:
    """Lines as a service writes them, from this number on."""
    book = log.HashChain(number - 1)
    return [bytes(log.SIGNATURE_BYTES) + book.append(entry) for entry in entries]


@given(st.lists(st.lists(st.binary(max_size=50), max_size=4), max_size=8))
@settings(max_examples=20)
def test_what_is_appended_is_loaded_in_order(batches: list[list[bytes]]) -> None:
    import tempfile

    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "log.db"
        expected: list[bytes] = []
        for batch in batches:
            journal = LogStore(path)
            journal.append(batch)
            expected += batch
            assert journal.read(0, ALL) == expected
            assert journal.read(1, 2) == expected[1:3]
            journal.close()


def test_a_start_reads_from_the_newest_checkpoint_on(tmp_path: Path) -> None:
    journal = LogStore(tmp_path / "log.db")
    assert journal.newest() == (1, [])
    checkpoint, stop = log.Checkpoint(RunId("r"), (), 0), log.Stopping("")
    lines = signed(log.Started(RunId("r"), ()), stop, checkpoint, stop, checkpoint, stop)
    for number, first in enumerate((1, 1, 3, 3, 5, 5)):
        journal.append(lines[number : number + 1], {"anna": bytes([number])})
        assert journal.newest() == (first, lines[first - 1 : number + 1])
        assert journal.row("anna") == bytes([number])
    assert journal.row("ben") is None
    journal.close()


def test_a_peers_copy_may_skip_lines_and_follows_another_log(tmp_path: Path) -> None:
    journal = LogStore(tmp_path / "copy.db", is_copy=True)
    checkpoint, stop = log.Checkpoint(RunId("r"), (), 0), log.Stopping("")
    journal.append([b"a", b"b", b"c"], first=1)
    journal.append(later := signed(checkpoint, stop, number=9), first=9)
    assert journal.read(0, ALL) == [b"a", b"b", b"c"], "up to the first one that is missing"
    assert journal.newest() == (9, later)
    journal.append([b"d"], first=3)
    assert journal.read(0, ALL) == [b"a", b"b", b"d"], "what followed is of the other log"
    journal.append(newest := signed(checkpoint, number=100_003), first=100_003)
    assert journal.read(0, ALL) == [], "it has an end"
    assert journal.read(2, ALL) == [b"d"]
    assert journal.newest() == (100_003, newest)
    journal.close()


def test_a_full_disk_stores_nothing_and_loses_nothing(tmp_path: Path) -> None:
    journal = LogStore(tmp_path / "log.db")
    journal.append([b"a"], {"anna": b"1"})
    journal._db.execute("PRAGMA max_page_count = 1")  # no less than there are
    with pytest.raises(OSError, match="cannot be written") as caught:
        journal.append([b"b", os.urandom(100_000)], {"anna": b"2"})
    assert caught.value.errno == errno.ENOSPC
    assert (journal.read(0, ALL), journal.row("anna")) == ([b"a"], b"1")
    journal._db.execute("PRAGMA max_page_count = 1000000")
    journal.append([b"b"], {"anna": b"2"})
    assert (journal.read(0, ALL), journal.row("anna")) == ([b"a", b"b"], b"2")
    journal.close()


def test_it_is_durable_by_settings(tmp_path: Path) -> None:
    journal = LogStore(tmp_path / "log.db")
    assert journal._db.execute("PRAGMA journal_mode").fetchone()[0] == "wal"
    assert journal._db.execute("PRAGMA synchronous").fetchone()[0] == 2  # FULL
    journal.close()


def test_calls_from_other_threads(tmp_path: Path) -> None:
    journal = LogStore(tmp_path / "log.db")
    threads = [threading.Thread(target=journal.append, args=([bytes([i])] * 10,)) for i in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    loaded = journal.read(0, ALL)
    assert len(loaded) == 80
    assert all(len(set(loaded[i : i + 10])) == 1 for i in range(0, 80, 10))  # batches are not mixed
    journal.close()


def test_a_second_opener_is_told_that_it_is_in_use(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    journal = LogStore(path)
    journal.append([b"a"])
    with pytest.raises(ConfigError, match="in use by another process"):
        LogStore(path)
    code = f"from pathlib import Path; from decentra.storage.log_store import LogStore; LogStore(Path({str(path)!r}))"
    other = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60
    )
    assert other.returncode != 0
    assert "in use by another process" in other.stderr
    journal.append([b"b"])
    journal.close()
    again = LogStore(path)
    assert again.read(0, ALL) == [b"a", b"b"]
    again.close()


WRITER = """
import sys
from pathlib import Path
from decentra.storage.log_store import LogStore
journal = LogStore(Path(sys.argv[1]))
seq = len(journal.read(0, 1 << 30))
while True:
    journal.append([b"%d" % seq, b"%d" % (seq + 1)])
    seq += 2
    print(seq, flush=True)
"""


def test_it_survives_kill_9(tmp_path: Path) -> None:
    path, told = tmp_path / "log.db", 0
    for num_lines in (1, 7, 30):
        writer = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(path)], cwd=ROOT, stdout=subprocess.PIPE, text=True
        )
        assert writer.stdout is not None
        for _ in range(num_lines):
            told = int(writer.stdout.readline())
        os.kill(writer.pid, signal.SIGKILL)
        told = max([told, *(int(line) for line in writer.stdout if line.endswith("\n"))])
        writer.wait()
        journal = LogStore(path)
        loaded = journal.read(0, ALL)
        assert len(loaded) >= told  # everything that was acknowledged, maybe one batch more
        assert len(loaded) % 2 == 0  # never half a batch
        assert loaded == [b"%d" % i for i in range(len(loaded))]
        journal.close()


@pytest.mark.parametrize("damage", ["no database", "a page overwritten", "cut off"])
def test_damage_is_an_integrity_error(damage: str, tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    journal = LogStore(path)
    journal.append([os.urandom(500) for _ in range(200)])
    journal.close()
    whole = path.read_bytes()
    damaged = {
        "no database": b"rubbish" * 1000,
        "a page overwritten": whole[:8192] + b"\xa5" * 4096 + whole[12288:],
        "cut off": whole[: len(whole) // 2],
    }
    path.write_bytes(damaged[damage])
    with pytest.raises(IntegrityError, match="restore the file from your backup"):
        LogStore(path)
    path.write_bytes(whole)
    healthy = LogStore(path)
    assert len(healthy.read(0, ALL)) == 200
    healthy.close()


def test_a_missing_record_is_an_integrity_error(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    journal = LogStore(path)
    journal.append((b"a", b"b", b"c"))
    journal.close()
    with sqlite3.connect(path) as db:
        db.execute("DELETE FROM line WHERE number = 2")
    db.close()
    journal = LogStore(path)
    with pytest.raises(IntegrityError, match="a line is missing"):
        journal.newest()
    journal.close()


def test_other_files_are_told_apart(tmp_path: Path) -> None:
    path = tmp_path / "other.db"
    with sqlite3.connect(path) as db:
        db.execute("CREATE TABLE bookmarks(url)")
        db.execute("PRAGMA application_id = 7")
    db.close()
    with pytest.raises(ConfigError, match="another program"):
        LogStore(path)
    newer = tmp_path / "newer.db"
    LogStore(newer).close()
    with sqlite3.connect(newer) as db:
        db.execute("PRAGMA user_version = 9")
    db.close()
    with pytest.raises(VersionMismatch, match="format 9"):
        LogStore(newer)
    with pytest.raises(ConfigError):
        LogStore(tmp_path)  # a folder
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError):
        LogStore(tmp_path / "file" / "log.db")


def test_a_run_of_an_older_version_is_refused_with_the_way_on(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    with sqlite3.connect(path) as db:
        db.execute("CREATE TABLE record(seq INTEGER PRIMARY KEY, body BLOB NOT NULL) STRICT")
        db.execute(f"PRAGMA application_id = {0x44454354}")
        db.execute("PRAGMA user_version = 2")
    db.close()
    with pytest.raises(
        VersionMismatch, match="begin a run here with 'decentra init NEW --model FOLDER'"
    ):
        LogStore(path)


def test_a_record_that_does_not_inflate_is_an_integrity_error(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    for spoil in (b"\x00" * 20, b"", zlib.compress(b"a" * 1000)[:-6], b"rubbish"):
        journal = LogStore(path)
        journal.append([b"a" * 1000])
        journal._db.execute("UPDATE line SET body = ? WHERE number = 1", (spoil,))
        with pytest.raises(IntegrityError, match="restore the file from your backup"):
            journal.newest()
        journal.close()
