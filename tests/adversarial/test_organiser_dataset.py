"""The dataset that an organiser names reads no local file, gets no token, and exhausts nothing."""

import os
import pty
import socket
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil
import pyarrow
import pyarrow.parquet
import pytest

from decentra.cli.joining.dataset import confirm_dataset
from decentra.config import DatasetSpec, Manifest, PeerConfig, parse_config
from decentra.data.public import DatasetReader, locate
from decentra.data.remote_file import RemoteFile
from decentra.errors import ConfigError, DataError
from decentra.runs.creating.dataset_listing import list_dataset
from tests.support.public_data import COMMIT, FileServer, numbered_text, serve_files, write_parquet

FILE = {"name": "a.parquet", "num_bytes": 100, "num_rows": 100}
FIELDS = {"source": "https://example.org/", "columns": ["text"], "num_shards": 4, "files": [FILE]}
NOT_SOURCES = [
    "/etc/",
    "../data/",
    "~/data/",
    "owner/name",
    "owner/name@main",
    f"../name@{COMMIT}",
    "file:///etc/",
    "s3://bucket/",
    "ftp://example.org/",
    "hf://datasets/owner/name/",
    "zip://a/::https://example.org/",
    "https://example.org/::file:///etc/",
    "https://example.org@127.0.0.1/",
    "https://example.org/a/../",
    "https://example.org/%2e%2e/",
    "https://example.org/?a=/",
    "https://example.org/\n",
]
NOT_FILE_NAMES = [
    "../a.parquet",
    "a/../../b.parquet",
    "/etc/a.parquet",
    "a.py",
    "..\\a.parquet",
    "C:a.parquet",
    ".. /a.parquet",
    "%2e%2e/a.parquet",
    "a%2f..%2f..%2fb.parquet",
    "a\n.parquet",
    "a::file://b.parquet",
    "//other.example/a.parquet",
    "a" * 200 + ".parquet",
]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FileServer]:
    write_parquet(tmp_path / "files", [{"text": numbered_text(number)} for number in range(100)])
    with serve_files(tmp_path / "files") as files:
        yield files


def listed(server: FileServer) -> DatasetSpec:
    return list_dataset([server.url], None, None, needs_text=True)


@pytest.mark.parametrize(
    "change",
    [
        *({"source": source} for source in NOT_SOURCES),
        *({"files": [FILE | {"name": name}]} for name in NOT_FILE_NAMES),
        {"files": [FILE] * 5000},
        {"files": [FILE | {"num_rows": 1 << 60}]},
        {"num_shards": 101},
        {"num_held_out_rows": 99},
        {"columns": ["x" * 1000]},
        {"num_held_out_places": 0},
        {"config": "../x"},
    ],
)
def test_a_manifest_names_only_plain_public_files(change: dict[str, Any]) -> None:
    parse_config(Manifest, {"name": "x", "dataset": FIELDS}, "manifest")
    with pytest.raises(ConfigError):
        parse_config(Manifest, {"name": "x", "dataset": FIELDS | change}, "manifest")


def test_init_takes_no_local_path(server: FileServer) -> None:
    for name in (str(server.folder), f"file://{server.folder}/train-0.parquet", "s3://a/b"):
        with pytest.raises(ConfigError, match="join --data"):
            list_dataset([name], None, None, needs_text=True)


def test_own_data_replaces_the_dataset_only_where_the_run_allows_it() -> None:
    own = PeerConfig(data=("mine.txt",))
    manifest = parse_config(Manifest, {"name": "x", "dataset": FIELDS}, "manifest")
    with pytest.raises(ConfigError, match="join without --data"):
        confirm_dataset(manifest, own)
    for change in ({"allow_own_data": True}, {"format": 14}):
        assert confirm_dataset(manifest.model_copy(update=change), own).dataset is None


def test_a_url_is_read_only_with_consent(monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = parse_config(Manifest, {"name": "x", "dataset": FIELDS}, "manifest")
    assert manifest.dataset is not None
    with pytest.raises(ConfigError, match=r"--dataset https://example\.org/"):
        confirm_dataset(manifest, PeerConfig())
    # Consent to one server is none to another.
    assert locate(manifest.dataset, "https://other.example") == "https://other.example/"

    keyboard, terminal = pty.openpty()
    with open(terminal) as stdin, open(os.dup(terminal), "w") as stderr:
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setattr(sys, "stderr", stderr)
        os.write(keyboard, b"\n")
        with pytest.raises(ConfigError):
            confirm_dataset(manifest, PeerConfig())
        os.write(keyboard, b"y\n")
        assert confirm_dataset(manifest, PeerConfig()).dataset == FIELDS["source"]
        monkeypatch.undo()
    os.close(keyboard)


@pytest.mark.parametrize(
    "target",
    [
        "file:///etc/passwd",
        "ftp://example.org/a.parquet",
        "http://127.0.0.1:1/a.parquet",
        "http://localhost/a.parquet",
        "http://169.254.169.254/a.parquet",
        "http://[::1]/a.parquet",
        "http://[::ffff:127.0.0.1]/a.parquet",
        "http://0x7f.1/a.parquet",
        "http://%31%32%37.0.0.1/a.parquet",
        "http://127.0.0.1:80@8.8.8.8/a.parquet",
        "http://[x/a.parquet",
        f"http://{'a' * 70}.org/a.parquet",
    ],
)
def test_a_redirect_leads_to_no_file_and_no_private_address(
    server: FileServer, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = socket.create_connection

    def connect_to_server(address: tuple[str, int], *args: Any, **kwargs: Any) -> socket.socket:
        assert server.url == f"http://{address[0]}:{address[1]}/", "the redirect was followed"
        return connect(address, *args, **kwargs)

    monkeypatch.setattr(socket, "create_connection", connect_to_server)
    server.redirect = target
    with pytest.raises(DataError, match=r"(?i)redirect"):
        RemoteFile(f"{server.url}train-0.parquet", None)


def test_no_token_is_sent_and_a_changed_file_is_refused(
    server: FileServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    dataset = listed(server)
    write_parquet(server.folder, [{"text": "other"}] * 100)
    reader = DatasetReader(dataset, server.url)
    with closing(reader), pytest.raises(DataError, match="has changed"):
        reader.read(range(10))
    assert server.headers.isdisjoint({"authorization", "cookie"})


def test_a_small_file_that_decodes_to_gigabytes_ends_only_the_worker(server: FileServer) -> None:
    column = pyarrow.DictionaryArray.from_arrays([0] * 2000, ["x" * 1_000_000])
    path = server.folder / "train-0.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"text": column}), path, store_schema=False)
    assert path.stat().st_size < 100_000
    reader = DatasetReader(listed(server), server.url, max_memory_bytes=200 << 20)
    with closing(reader), pytest.raises(DataError, match="more than 200 MiB"):
        reader.read(range(10))


@pytest.mark.slow
def test_a_row_that_grows_in_python_ends_the_worker_early(server: FileServer) -> None:
    """The table is small. Its row becomes 2 GB in one call of pyarrow, which holds the GIL."""
    texts = pyarrow.DictionaryArray.from_arrays([0] * 2000, ["x" * 1_000_000])
    table = pyarrow.table({"messages": pyarrow.ListArray.from_arrays([0, len(texts)], texts)})
    pyarrow.parquet.write_table(table, server.folder / "train-0.parquet")
    others = psutil.Process().children()
    dataset = list_dataset([server.url], None, None, needs_text=False)
    reader = DatasetReader(dataset, server.url, max_memory_bytes=200 << 20)
    with closing(reader), ThreadPoolExecutor() as pool:
        (worker,) = set(psutil.Process().children()) - set(others)
        reading = pool.submit(reader.read, range(1))
        peak_bytes = 0
        while not reading.done():
            with suppress(psutil.NoSuchProcess):
                peak_bytes = max(peak_bytes, worker.memory_info().rss)
        with pytest.raises(DataError, match="more than 200 MiB"):
            reading.result()
    assert peak_bytes < 1 << 30
