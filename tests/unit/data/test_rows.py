"""The user's data is read in every format, and a bad file or row does not affect the others."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from datasets import Dataset, DatasetDict

from decentra.data.files import PASSAGE_CHARACTERS, find_files
from decentra.data.rows import read_rows, read_text
from decentra.errors import DataError

QUESTION = {"role": "user", "content": "1+1?"}
ANSWER = {"role": "assistant", "content": "2"}
CHAT = [QUESTION, ANSWER]
SYSTEM_PROMPT = {"role": "system", "content": "Be brief."}


def write_jsonl(path: Path, *rows: Any) -> Path:
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def read_dicts(*locations: Path) -> list[dict[str, Any]]:
    return [dict(row) for row in read_rows(locations)]


def read_column(column: str, *locations: Path) -> list[Any]:
    return [row[column] for row in read_rows(locations)]


# ---------------------------------------------------------------- formats


def test_all_formats_give_the_same_rows(tmp_path: Path) -> None:
    rows = Dataset.from_dict({"text": ["one", "two"]})
    rows.to_parquet(tmp_path / "a.parquet")
    rows.to_csv(tmp_path / "a.csv")
    rows.to_json(tmp_path / "a.jsonl.gz", compression="gzip")
    (tmp_path / "a.json").write_text(json.dumps([{"text": "one"}, {"text": "two"}]))
    rows.save_to_disk(tmp_path / "saved")
    DatasetDict(train=rows, test=rows.select([0])).save_to_disk(tmp_path / "split")

    for name in ("a.parquet", "a.csv", "a.jsonl.gz", "a.json", "saved", "split"):
        assert read_column("text", tmp_path / name) == ["one", "two"], name
        assert read_text([tmp_path / name]) == b"one\ntwo\n", name


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_the_delimiter_of_a_table_is_detected(delimiter: str, tmp_path: Path) -> None:
    table = '"completion","prompt","source"\n2,01,web\n"a\n""b""",c,web\n'
    (tmp_path / "a.tsv").write_text(table.replace(",", delimiter), encoding="utf-8-sig")
    assert read_dicts(tmp_path) == [
        {"prompt": "01", "completion": "2"},
        {"prompt": "c", "completion": 'a\n"b"'},
    ]


def test_a_damaged_json_array_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('[{"text": "a"}, {"text": "b" "x": 1}, {"text": "c"}]')
    with pytest.raises(DataError, match=r"a\.json: .*damaged after 1 rows"):
        read_rows([tmp_path / "a.json"])


def test_cache_files_in_a_saved_data_set_are_ignored(tmp_path: Path) -> None:
    Dataset.from_dict({"text": ["one", "two"]}).save_to_disk(tmp_path)
    data_set = Dataset.load_from_disk(str(tmp_path))
    data_set.map(lambda row: {"length": len(row["text"])}).shuffle(seed=1)
    assert list(tmp_path.glob("cache-*")), "`map` and `shuffle` leave files beside the data"
    assert sorted(read_column("text", tmp_path)) == ["one", "two"]


def test_a_data_set_that_is_saved_again_gives_its_new_rows(tmp_path: Path) -> None:
    folder = tmp_path / "saved"
    for text in ("old", "new"):
        shutil.rmtree(folder, ignore_errors=True)
        Dataset.from_dict({"text": [text]}).save_to_disk(folder)
        assert read_column("text", folder) == [text]


# ---------------------------------------------------------------- plain text


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("latin-1", "Gr\u00fc\u00dfe\n"),
        ("utf-16", "Gr\u00fc\u00dfe\n"),
        ("utf-8-sig", "Gr\u00fc\u00dfe\n"),
        ("cp1252", "\u201eja\u201c\n"),
    ],
)
def test_the_encoding_is_detected(encoding: str, text: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    assert read_text([tmp_path / "a.txt"]).decode() == text


def test_the_first_character_beyond_ascii_decides_the_encoding(tmp_path: Path) -> None:
    word = "\u00e9t\u00e9"
    (tmp_path / "late.txt").write_bytes(b"a" * 99_000 + f"{word}\n".encode("latin-1"))
    assert read_text([tmp_path / "late.txt"]).decode().endswith(f"a{word}\n")

    (tmp_path / "damaged.txt").write_bytes(f"{word} \n".encode() + b"\xff\n")
    assert read_text([tmp_path / "damaged.txt"]).decode() == f"{word} \n\ufffd\n"


def test_a_long_text_is_split_into_rows_without_loss(tmp_path: Path) -> None:
    text = "a line\n" * PASSAGE_CHARACTERS + "x" * 3 * PASSAGE_CHARACTERS + "\nend\n"
    (tmp_path / "a.txt").write_text(text)
    passages = read_column("text", tmp_path)
    assert "".join(passages) == text
    assert max(map(len, passages)) <= 2 * PASSAGE_CHARACTERS

    (tmp_path / "a.txt").write_text("changed\n")
    assert read_column("text", tmp_path) == ["changed\n"], "the cache gave the old rows"


# ---------------------------------------------------------------- paths and folders


def test_files_without_text_in_a_folder_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text\n")
    (tmp_path / "b.txt").symlink_to("/nowhere/b.txt")
    (tmp_path / "c.png").write_bytes(b"\x89PNG\0\0")
    (tmp_path / "d.txt").touch()
    (tmp_path / ".hidden").write_text("secret")
    os.mkfifo(tmp_path / "pipe")
    assert read_text([tmp_path]) == b"text\n"
    assert "skipped 4" in str(find_files([tmp_path]))

    (tmp_path / "e.json").write_text('{"broken": ')
    (tmp_path / "package.json").write_text('{"name": "a program", "version": 1}')
    assert read_column("text", tmp_path) == ["text\n"]


def test_the_test_split_is_read_only_when_it_is_named(tmp_path: Path) -> None:
    write_jsonl(tmp_path / "train.jsonl", {"messages": CHAT})
    write_jsonl(tmp_path / "test.jsonl", {"messages": CHAT})
    (tmp_path / "README.md").write_text("A data set of sums.")
    assert len(read_rows([tmp_path])) == 1
    assert len(read_rows([tmp_path / "test.jsonl"])) == 1


@pytest.mark.parametrize(
    "name",
    [
        "a [1].jsonl",
        "a [1].parquet",
        "a*?.json",
        "[!a]{b,c}.csv",
        "a::b#c%20.jsonl",
        "\u00e4 '$x'.txt",
    ],
)
def test_an_existing_path_is_not_read_as_a_pattern(name: str, tmp_path: Path) -> None:
    (tmp_path / "a 1.jsonl").write_text('{"text": "of somebody else"}')
    path = tmp_path / name
    if path.suffix == ".parquet":
        Dataset.from_dict({"text": ["mine"]}).to_parquet(path)
    elif path.suffix == ".txt":
        path.write_text("mine\n")
    elif path.suffix == ".csv":
        path.write_text("text\nmine")
    else:
        path.write_text('{"text": "mine"}')
    assert [text.strip() for text in read_column("text", path)] == ["mine"]


# ---------------------------------------------------------------- rows


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"prompt": [QUESTION], "completion": [ANSWER]},
        {"prompt": "1+1=", "completion": "2"},
        {"text": "two"},
    ],
    ids="-".join,
)
def test_rows_in_a_format_of_trl_lose_only_unknown_columns(
    row: dict[str, Any],
    tmp_path: Path,
) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", row | {"source": "the web"}, row)
    assert read_dicts(path) == [row, row]


def test_sharegpt_rows_get_the_roles_of_a_chat_template(tmp_path: Path) -> None:
    conversation = [
        {"from": "system", "value": "Be brief."},
        {"from": "human", "value": "1+1?"},
        {"from": "gpt", "value": "2"},
    ]
    sharegpt = write_jsonl(tmp_path / "a.jsonl", {"conversations": conversation})
    messages = write_jsonl(tmp_path / "b.jsonl", {"messages": CHAT})
    assert read_column("messages", sharegpt, messages) == [[SYSTEM_PROMPT, *CHAT], CHAT]


def test_variants_of_the_chat_format_are_normalized(tmp_path: Path) -> None:
    content_parts = [{"type": "text", "text": "1+"}, "1?"]
    write_jsonl(
        tmp_path / "a.jsonl",
        {"messages": json.dumps(CHAT)},
        {"messages": [QUESTION | {"content": content_parts}, ANSWER]},
        {"conversations": CHAT, "system": "Be brief."},
        {"messages": [QUESTION, ANSWER | {"content": "\ud83d2"}]},  # half a surrogate pair
    )
    assert read_column("messages", tmp_path) == [
        CHAT,
        CHAT,
        [SYSTEM_PROMPT, *CHAT],
        [QUESTION, ANSWER | {"content": "?2"}],
    ]


def test_alpaca_rows_become_chats(tmp_path: Path) -> None:
    write_jsonl(
        tmp_path / "a.jsonl",
        {"instruction": "1+1?", "input": "", "output": 2, "text": "### Instruction"},
        {"instruction": "Add.", "input": "1+1?", "output": "2", "system": "Be brief."},
        {"instruction": "1+1?", "response": "2", "history": [["1+1?", "2"]]},
    )
    with_input = [SYSTEM_PROMPT, QUESTION | {"content": "Add.\n\n1+1?"}, ANSWER]
    assert read_column("messages", tmp_path) == [CHAT, with_input, CHAT * 2]


def test_roles_of_openai_and_gemini_are_converted(tmp_path: Path) -> None:
    contents = [{"role": "user", "parts": [{"text": "1+1?"}]}, {"role": "model", "parts": ["2"]}]
    write_jsonl(
        tmp_path / "a.jsonl",
        {"messages": [SYSTEM_PROMPT | {"role": "developer"}, QUESTION, ANSWER | {"role": "model"}]},
        {"contents": contents, "systemInstruction": {"parts": [{"text": "Be brief."}]}},
    )
    assert read_column("messages", tmp_path) == [[SYSTEM_PROMPT, *CHAT]] * 2


def test_a_named_split_is_found_or_chosen(tmp_path: Path) -> None:
    splits = {name: Dataset.from_dict({"text": [name]}) for name in ("test_sft", "train_sft")}
    DatasetDict(splits).save_to_disk(tmp_path / "one")
    assert read_column("text", tmp_path / "one") == ["train_sft"]
    assert read_column("text", tmp_path / "one:test_sft") == ["test_sft"]
    with pytest.raises(DataError, match="has no split dev; it has test_sft, train_sft"):
        read_rows([tmp_path / "one:dev"])

    DatasetDict(splits | {"train_gen": splits["test_sft"]}).save_to_disk(tmp_path / "two")
    with pytest.raises(DataError, match=r"choose one, as in --data .*two:train_sft"):
        read_rows([tmp_path / "two"])


def test_late_rows_may_have_other_fields_than_the_first(
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    function = {"name": "add", "arguments": {"a": 1}}
    tool_call = {"role": "assistant", "tool_calls": [{"type": "function", "function": function}]}
    text_parts = [{"type": "text", "text": "1+"}, {"type": "text", "text": "1?"}]
    plain_rows = [{"messages": CHAT}] * 1001  # the library writes a thousand at a time
    late_rows = [
        {"messages": [QUESTION, tool_call], "tools": [{"name": "add"}]},
        {"messages": [{"role": "user", "content": text_parts}, ANSWER | {"weight": 1}]},
    ]
    unusable_rows = [
        {"messages": CHAT, "images": ["a.png"]},
        {"messages": [{"role": "user", "content": [*text_parts, {"type": "image"}]}]},
        {"messages": []},
        {"messages": [{"role": "user"}]},
        {"source": "the web"},
    ]
    path = write_jsonl(tmp_path / "a.jsonl", *plain_rows, *late_rows, *unusable_rows)
    with path.open("a") as file:
        file.write('\n{"messages": [')
    (tmp_path / "b.json").write_text(json.dumps([{"conversations": CHAT}] * 3, indent=2))

    rows = read_dicts(tmp_path)

    report = capfd.readouterr().err
    assert "rows: 1012 read, 6 left out" in report
    assert f"2 left out: pictures or sound ({path}, line 1004; {path}, line 1005)" in report
    assert f"1 left out: damaged ({path}, line 1009)" in report
    assert len(rows) == 1003 + 3
    assert rows[1001]["messages"] == [QUESTION, tool_call]
    assert rows[1001]["tools"] == [{"type": "function", "function": {"name": "add"}}]
    assert rows[1002]["messages"] == [QUESTION, ANSWER | {"weight": 1}]


@pytest.mark.parametrize(
    "malformed",
    [
        {"messages": 5},
        {"messages": "no list"},
        {"messages": [{"role": "user", "content": [{"type": "text"}]}]},
        {"messages": ["hello"]},
        {"messages": [{"content": "of no role"}]},
        [1],
        "text",
    ],
    ids=str,
)
def test_a_malformed_row_does_not_affect_the_others(
    malformed: Any,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    good = {"messages": CHAT}
    path = write_jsonl(tmp_path / "a.jsonl", {"about": "the first line"}, good, malformed, good)
    assert len(read_rows([path, tmp_path])) == 2, "a file that is given twice is read once"
    assert "4 read, 2 left out" in capfd.readouterr().err


def test_prompts_become_chats_if_any_file_starts_with_a_chat(tmp_path: Path) -> None:
    as_strings = {"prompt": "1+1?", "completion": "2"}
    as_chat = {"prompt": [QUESTION], "completion": [ANSWER]}
    write_jsonl(tmp_path / "a.jsonl", as_strings, as_chat)
    assert len(read_rows([tmp_path])) == 1, "within one file the first row decides"

    write_jsonl(tmp_path / "b.jsonl", as_chat)
    assert read_dicts(tmp_path) == [as_chat] * 3


# ---------------------------------------------------------------- errors


def test_unknown_columns_are_refused(tmp_path: Path) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", {"question": "1+1?", "answer": "2"})
    with pytest.raises(DataError, match="has the columns question, answer; expected messages"):
        read_rows([path])


def test_chats_are_refused_where_plain_text_is_needed(tmp_path: Path) -> None:
    chats = write_jsonl(tmp_path / "chats.jsonl", {"messages": CHAT})
    with pytest.raises(DataError, match="plain text is needed here"):
        read_text([chats])


def test_a_named_file_without_rows_is_refused(tmp_path: Path) -> None:
    chats = write_jsonl(tmp_path / "chats.jsonl", {"messages": CHAT})
    (tmp_path / "broken.jsonl").write_text('{"text": ')
    with pytest.raises(DataError, match="no rows can be read"):
        read_rows([chats, tmp_path / "broken.jsonl"])


def test_data_of_two_kinds_is_refused(tmp_path: Path) -> None:
    chats = write_jsonl(tmp_path / "chats.jsonl", {"messages": CHAT})
    texts = write_jsonl(tmp_path / "text.jsonl", {"text": "one"})
    with pytest.raises(DataError, match="all data of a peer has to be of one kind"):
        read_rows([chats, texts])


@pytest.mark.parametrize(
    ("name", "contents", "message"),
    [
        ("empty.txt", b"", "the file is empty"),
        ("a.txt.gz", b"\x1f\x8b", "unpack it first"),
    ],
)
def test_an_unusable_text_file_is_refused(
    name: str,
    contents: bytes,
    message: str,
    tmp_path: Path,
) -> None:
    (tmp_path / name).write_bytes(contents)
    with pytest.raises(DataError, match=message):
        read_text([tmp_path / name])


def test_a_missing_location_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(DataError, match="no such file or folder"):
        read_text([tmp_path / "nothing"])
    with pytest.raises(DataError, match="no such file or folder, and no data set"):
        read_rows(["somebody/nothing"])
