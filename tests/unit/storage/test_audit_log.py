"""The audit log keeps every record through rotation and a full disk, within its size limit."""

import gzip
import json
import resource
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from decentra.storage import audit_log
from decentra.storage.audit_log import AUDIT_DIR, AuditLog


def numbers_in(root: Path) -> list[int]:
    lines = []
    for path in sorted((root / AUDIT_DIR).iterdir()):
        data = path.read_bytes()
        lines += (gzip.decompress(data) if path.suffix == ".gz" else data).splitlines()
    return [json.loads(line)["number"] for line in lines]


@contextmanager
def files_limited_to(num_bytes: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


def test_records_survive_rotation_and_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "MAX_FILE_BYTES", 100)
    for number in range(100):
        AuditLog(tmp_path).write({"number": number})

    assert numbers_in(tmp_path) == list(range(100))
    assert len(list((tmp_path / AUDIT_DIR).glob("*.gz"))) > 10


def test_only_the_oldest_archives_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "MAX_FILE_BYTES", 100)
    monkeypatch.setattr(audit_log, "MAX_ARCHIVED_BYTES", 300)
    log = AuditLog(tmp_path)
    for number in range(100):
        log.write({"number": number})

    kept = numbers_in(tmp_path)
    assert kept == list(range(kept[0], 100))
    assert 150 < sum(path.stat().st_size for path in log.path.parent.glob("*.gz")) <= 300


def test_a_full_disk_leaves_no_torn_line_and_loses_no_deferred_record(tmp_path: Path) -> None:
    log = AuditLog(tmp_path)
    log.write({"number": 0})
    with files_limited_to(log.path.stat().st_size + 5):
        with pytest.raises(OSError):
            log.write({"number": 1}, may_defer=True)
        with pytest.raises(OSError):
            log.write({"number": 2})
    log.write({"number": 3})

    assert numbers_in(tmp_path) == [0, 1, 3]


@pytest.mark.parametrize("torn_end", [b'{"numb', bytes(100)])
def test_a_line_that_a_power_failure_cut_off_hides_no_later_one(tmp_path, torn_end) -> None:
    first = AuditLog(tmp_path)
    first.write({"number": 0})
    with first.path.open("ab") as file:
        file.write(torn_end)
    AuditLog(tmp_path).write({"number": 1})
    assert numbers_in(tmp_path) == [0, 1]
