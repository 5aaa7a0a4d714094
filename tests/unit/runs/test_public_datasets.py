"""`init --dataset` lists and pins Parquet files, and peers read rows of them by number."""

import random
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import datasets
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import ColumnMap, DatasetFile, DatasetSpec, Manifest, load_toml
from decentra.data.normalize import DataRow
from decentra.data.parquet_worker import MAX_ROW_CHARS, PIECE_BYTES
from decentra.data.public import DatasetReader, locate
from decentra.data.remote_file import RemoteFile
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import ConfigError, DataError
from decentra.runs.creating.dataset_listing import list_dataset
from decentra.runs.run_dir import RunDir
from decentra.train.rows.encoding import EncodedRow
from decentra.train.rows.prefetching import EncodedPiece
from decentra.train.rows.public import PublicRows, skip_long_rows
from tests.support.cli_lines import commands_in_comments
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained
from tests.support.public_data import (
    COMMIT,
    FileServer,
    numbered_text,
    serve_files,
    use_as_hub,
    write_parquet,
)
from tests.support.without_host import fetch, finetuning_run, with_dataset

RECIPE = Path(__file__).parents[3] / "peers" / "fineweb-edu.toml"
TEXTS = [numbered_text(number) for number in range(300)]
# The layout of FineWeb-Edu: several configurations, each with one split.
CARD = """---
configs:
- config_name: default
  data_files:
  - split: train
    path: data/*/*
- config_name: sample-10BT
  data_files:
  - split: train
    path: sample/10BT/*
---
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FileServer]:
    rows = [{"text": text, "id": "unused", "score": 3.5} for text in TEXTS]
    write_parquet(tmp_path / "files/sample/10BT", rows, num_files=3, group_rows=40)
    write_parquet(tmp_path / "files/data/2024", rows[:10])
    (tmp_path / "files/README.md").write_text(CARD)
    with serve_files(tmp_path / "files") as files:
        yield files


@pytest.fixture
def hub(server: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FileServer:
    use_as_hub(server, tmp_path / "cache", monkeypatch)
    return server


def read_texts(dataset: DatasetSpec, own_choice: str | None) -> list[str]:
    with closing(DatasetReader(dataset, locate(dataset, own_choice))) as reader:
        return sorted(row.values["text"] for row in reader.read_all(range(dataset.num_rows)))


@pytest.mark.slow
@pytest.mark.parametrize("has_ranges", [True, False])
def test_each_row_comes_once_from_any_server(server: FileServer, has_ranges: bool) -> None:
    server.has_ranges = has_ranges
    dataset = list_dataset([f"{server.url}sample"], "10BT", "train", needs_text=True)
    assert dataset.source == f"{server.url}sample/10BT/"
    assert dataset.columns == ("text",)
    assert dataset.held_out_rows == range(270, 300)
    assert read_texts(dataset, dataset.source) == TEXTS
    large = dataset.model_copy(update={"is_shuffled": False, "num_held_out_places": 4})
    assert read_texts(large, dataset.source) == TEXTS


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_sorted", [True, False])
def test_labels_are_named_mixed_and_held_out_evenly(server: FileServer, is_sorted: bool) -> None:
    names = [f"topic {number}" for number in range(10)]
    labels = list(range(10)) * 60
    table = datasets.Dataset.from_dict(
        {"text": ["Why?"] * 600, "Label": sorted(labels) if is_sorted else labels}
    )
    table = table.cast_column("Label", datasets.ClassLabel(names=names))
    table.to_parquet(server.folder / "topics.parquet")
    urls = [f"{server.url}topics.parquet"]
    with pytest.raises(DataError, match="--columns prompt=text,answer=Label"):
        list_dataset(urls, None, None, needs_text=False)

    columns = ColumnMap(prompt=("text",), answer="label")
    dataset = list_dataset(urls, None, None, columns, needs_text=False)
    with closing(DatasetReader(dataset, dataset.source)) as reader:
        for numbers in (dataset.held_out_rows, dataset.shard_range(0)):
            answers = {row.values["messages"][1]["content"] for row in reader.read_all(numbers)}
            assert answers <= set(names)
            assert len(answers) >= 7


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("table", "answers"),
    [
        ({"chosen": ["a", "b", "c"], "rejected": ["x", "y", "z"]}, ["a", "b", "c"]),
        ({"completion": ["a", "x", "c"], "label": [True, False, True]}, ["a", "c"]),
        ({"completion": ["a", "b", "c"], "label": [0, 1, 2]}, ["a", "b", "c"]),
    ],
)
def test_only_good_answers_are_read(
    server: FileServer, table: dict[str, list[object]], answers: list[str]
) -> None:
    stored = datasets.Dataset.from_dict({"prompt": ["Who?"] * 3, **table})
    stored.to_parquet(server.folder / "rated.parquet")
    dataset = list_dataset([f"{server.url}rated.parquet"], None, None, needs_text=False)
    with closing(DatasetReader(dataset, dataset.source)) as reader:
        assert sorted(row.answer for row in reader.read_all(range(3)) if row.values) == answers


@given(st.integers(1, 200), st.integers(0, 64), st.integers(1, 64), st.booleans())
def test_each_stored_row_has_one_number(
    num_trained: int, num_held_out: int, num_places: int, is_shuffled: bool
) -> None:
    numbers = range(num_trained + num_held_out)
    dataset = DatasetSpec(
        source="http://example.org/",
        columns=("text",),
        is_shuffled=is_shuffled,
        num_held_out_rows=num_held_out,
        num_held_out_places=num_places,
        num_shards=1,
        files=(DatasetFile(name="a.parquet", num_bytes=1, num_rows=len(numbers)),),
    )
    assert sorted(map(dataset.stored_row, numbers)) == list(numbers)


def test_a_peer_may_read_a_copy_of_its_own(server: FileServer) -> None:
    urls = [f"{server.url}sample/10BT/train-{index}.parquet" for index in range(2)]
    dataset = list_dataset(urls, None, None, needs_text=True)
    server.redirect = "http://127.0.0.1:1/"
    assert read_texts(dataset, str(server.folder / "sample/10BT")) == TEXTS[:200]


def test_a_fault_of_the_server_is_waited_out(server: FileServer) -> None:
    server.faults = {"README.md": [(503, {})]}
    with RemoteFile(f"{server.url}README.md", None) as file:
        assert file.read() == CARD.encode()
    with pytest.raises(DataError, match="404"):
        RemoteFile(f"{server.url}missing", None)


def test_chats_are_normalised_and_bad_rows_have_a_reason(server: FileServer) -> None:
    outputs = ["b", None, "b" * MAX_ROW_CHARS]
    write_parquet(
        server.folder / "chats", [{"instruction": "a", "output": text} for text in outputs]
    )
    with pytest.raises(DataError, match="expected text"):
        list_dataset([f"{server.url}chats/"], None, None, needs_text=True)
    dataset = list_dataset([f"{server.url}chats/*.parquet"], None, None, needs_text=False)
    with closing(DatasetReader(dataset, dataset.source)) as reader:
        chat, empty, long = sorted(reader.read_all(range(3)), key=lambda row: row.origin)
    assert [turn["content"] for turn in chat.values["messages"]] == ["a", "b"]
    assert empty.skip_reason == "no instruction or no output"
    assert long.skip_reason == f"longer than {MAX_ROW_CHARS} characters"


def test_a_test_split_and_unused_columns_are_named(
    server: FileServer, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = server.folder / "sample/10BT"
    (folder / "train-2.parquet").rename(folder / "test-0.parquet")
    dataset = list_dataset([f"{server.url}sample/10BT"], None, None, needs_text=True)
    assert dataset.num_rows == 200
    printed = capfd.readouterr().err
    assert "test-0.parquet" in printed
    assert "unused columns: 'id, score'" in printed


def unpacked(sequences: Iterable[dict[str, list[int]]]) -> list[list[tuple[int, int]]]:
    """Returns the tokens and labels of each row. Own rows are packed in another order."""
    rows = []
    for sequence in sequences:
        pairs = zip(sequence["input_ids"], sequence["labels"], strict=True)
        rows += [list(islice(pairs, length)) for length in sequence["seq_lengths"]]
    return sorted(rows)


@pytest.mark.slow
def test_public_rows_are_prepared_like_own_rows(server: FileServer, tmp_path: Path) -> None:
    row = {"system_prompt": "Be brief.", "instruction": "Who?"}
    write_parquet(server.folder / "chats", [row | {"output": "a " * size} for size in (1, 2, 300)])
    dataset = list_dataset([f"{server.url}chats/"], None, None, needs_text=False)
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "model")))
    run = with_dataset(run, dataset)
    overrides = {"packing": True, "max_length": 128}

    public = PublicRows(run, overrides, dataset.source)
    assert public.held_out is None
    own = run.prepare_rows([server.folder / "chats"], overrides).train
    assert unpacked(public.sample) == unpacked(own)
    assert max(map(len, public.sample["input_ids"])) == 128


@pytest.mark.slow
def test_the_length_of_a_stream_follows_its_sample(server: FileServer, tmp_path: Path) -> None:
    rows = [{"instruction": "Who?", "output": "x y " * size} for size in (1, 2, 400)]
    write_parquet(server.folder / "chats", rows)
    dataset = list_dataset([f"{server.url}chats/"], None, None, needs_text=False)
    base = pretrained(tmp_path / "model", max_position_embeddings=8192)
    run = with_dataset(fetch(finetuning_run(tmp_path, base)), dataset)

    public = PublicRows(run, {}, dataset.source)

    longest = max(map(len, public.sample["input_ids"]))
    assert longest > 1024
    assert public.overrides == {"max_length": 2 * longest}


def test_a_stream_skips_rare_long_rows_and_stops_at_many(tmp_path: Path) -> None:
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "model")))
    encoder = run.row_encoder({})

    def stream(sizes: list[int], max_tokens: int | None) -> list[EncodedRow]:
        rows = [DataRow("row 1", {"prompt": "Who?", "completion": "x y " * size}) for size in sizes]
        pieces = [EncodedPiece(row.origin, encoder.encode(row), ends_row=True) for row in rows]
        return [piece.encoded for piece in skip_long_rows(pieces, encoder, max_tokens)]

    assert all(len(row.sequences[0]["labels"]) > 1024 for row in stream([400] * 6, None))
    assert [len(row.sequences) for row in stream([1, 400, 5000, 1], 1024)] == [1, 0, 0, 1]
    with pytest.raises(DataError, match=r"6 of 6 .* memory.*--sft max_length=N"):
        stream([400] * 6, 1024)
    with pytest.raises(DataError, match=r"6 of 6 .* context.*--sft max_length=N"):
        stream([5000] * 6, None)


@pytest.mark.slow
def test_a_stage_refuses_chats_that_the_run_forbids(server: FileServer, tmp_path: Path) -> None:
    write_parquet(server.folder / "chats", [{"instruction": "Who?", "output": "Marta."}])
    settings = {"mode": "async", "allow_chats": False}
    run = finetuning_run(tmp_path, pretrained(tmp_path / "model"), settings=settings)
    result = decentra("stage", str(run.root), "--dataset", f"{server.url}chats/")
    assert "the data contains chats" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("is_text", [False, True])
def test_rows_with_a_private_key_are_skipped(server: FileServer, is_text: bool) -> None:
    key = "-----BEGIN PRIVATE KEY-----\n" + b64encode(random.Random(0).randbytes(48)).decode()
    spanning = "x" * (PIECE_BYTES - 20) + key  # its header is split between two chunks
    texts = ["bees", key, spanning, "x " * PIECE_BYTES + key]
    rows = [{"text": text} if is_text else {"prompt": "?", "completion": text} for text in texts]
    write_parquet(server.folder / "keys", rows)
    dataset = list_dataset([f"{server.url}keys/"], None, None, needs_text=is_text)
    with closing(DatasetReader(dataset, dataset.source)) as reader:
        read = reader.read_all(range(len(texts)))
    assert sum("a private key" in (row.skip_reason or "") for row in read) == 3
    assert sum(bool(row.values) for row in read) == 1


def test_a_peer_streams_its_own_hub_dataset_past_the_cache(hub: FileServer, tmp_path: Path) -> None:
    rows = read_rows(["HuggingFaceFW/fineweb-edu"], RowReport(), ColumnMap(text="text"))
    assert [row.values["text"] for row in rows] == TEXTS[:10]
    assert {path.suffix for path in (tmp_path / "cache").rglob("*")}.isdisjoint(
        {".arrow", ".parquet"}
    )


@pytest.mark.slow
def test_the_recipe_makes_a_run_on_a_pinned_hub_dataset(
    hub: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recipe's own command, with a stand-in for the Hub, a tiny tokenizer and one layer."""
    monkeypatch.chdir(pretrained(tmp_path / "model"))  # it has a tokenizer.json
    command = next(line for line in commands_in_comments(RECIPE.read_text()) if "init" in line)
    words = command.replace("peers/", f"{RECIPE.parent}/").split()[1:]
    result = decentra(*words, "--set", "model.config.num_hidden_layers=1")
    assert result.code == 0, result.err

    run = RunDir(Path(words[1]))
    dataset = run.manifest().dataset
    assert dataset is not None
    assert dataset.source == f"HuggingFaceFW/fineweb-edu@{COMMIT}"
    assert (dataset.config, dataset.split) == ("sample-10BT", "train")
    assert load_toml(Manifest, run.toml).dataset == dataset
    assert read_texts(dataset, None) == TEXTS
    with pytest.raises(ConfigError, match="has no split test"):
        list_dataset(["HuggingFaceFW/fineweb-edu"], None, "test", needs_text=True)
