"""The user's data is read in every format, and a bad file or row does not affect the others."""

import gzip
import json
import os
import shutil
from pathlib import Path
from typing import Any

import datasets
import pytest
from datasets import Dataset, DatasetDict
from hypothesis import given
from hypothesis import strategies as st

from decentra.config import ColumnMap
from decentra.data.chats.schemas import CONVERTED_KEYS
from decentra.data.normalize import KNOWN_COLUMNS, normalize_row
from decentra.data.readers import PASSAGE_CHARACTERS
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.data.values import MEDIA_REASON
from decentra.errors import DataError

QUESTION = {"role": "user", "content": "1+1?"}
ANSWER = {"role": "assistant", "content": "2"}
CHAT = [QUESTION, ANSWER]
SYSTEM_PROMPT = {"role": "system", "content": "Be brief."}


def write_jsonl(path: Path, *rows: Any) -> Path:
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


def read_dicts(*locations: Path | str) -> list[dict[str, Any]]:
    return [row.values for row in read_rows(locations, RowReport()) if row.values]


def read_column(column: str, *locations: Path) -> list[Any]:
    return [row[column] for row in read_dicts(*locations)]


def report_of(*locations: Path) -> str:
    report = RowReport()
    for row in read_rows(locations, report):
        report.add(row.origin, skip_reason=row.skip_reason, notes=row.notes)
    return str(report)


# ---------------------------------------------------------------- formats


def test_all_formats_give_the_same_rows_without_a_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = ["007", "NA", "null", "1.50", "2024-01-01", "TRUE", "a\u2028b"]
    rows = Dataset.from_dict({"text": texts})
    rows.to_parquet(tmp_path / "a.parquet")
    rows.to_csv(tmp_path / "a.csv")
    rows.to_json(tmp_path / "a.jsonl.gz", compression="gzip")
    (tmp_path / "a.json").write_text(json.dumps(rows.to_list()))
    rows.save_to_disk(tmp_path / "saved")
    shutil.copy(next(tmp_path.glob("saved/*.arrow")), tmp_path / "a.arrow")
    DatasetDict(train=rows, test=rows.select([0])).save_to_disk(tmp_path / "nested/split")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    paths_before = set(tmp_path.rglob("*"))

    for path in tmp_path.iterdir():
        assert read_column("text", path) == texts, path
    assert "split:test: another split" in report_of(tmp_path / "nested")
    assert set(tmp_path.rglob("*")) == paths_before


@pytest.mark.parametrize("is_json", [False, True])
def test_a_call_in_parquet_gets_no_arguments_of_other_calls(is_json: bool, tmp_path: Path) -> None:
    rows = []
    for arguments in ({"farm": "north"}, {"hive": 7}):
        call = {"type": "function", "function": {"name": "count", "arguments": arguments}}
        rows.append({"messages": [QUESTION, {"role": "assistant", "tool_calls": [call]}]})
    features = datasets.Features(messages=datasets.List(datasets.Json())) if is_json else None
    Dataset.from_list(rows, features).to_parquet(tmp_path / "a.parquet")
    assert read_dicts(tmp_path) == rows


def test_a_long_json_array_is_read_in_parts(tmp_path: Path) -> None:
    texts = [" [a], " * size for size in (1, PASSAGE_CHARACTERS, *range(1, 200))]
    (tmp_path / "a.json").write_text(json.dumps(texts))
    assert read_column("text", tmp_path) == texts


def test_a_file_with_the_same_name_size_and_time_is_read_anew(tmp_path: Path) -> None:
    for text in ("old", "new"):
        write_jsonl(tmp_path / "a.jsonl", {"text": text})
        Dataset.from_dict({"text": [text]}).to_parquet(tmp_path / "a.parquet")
        for path in tmp_path.iterdir():
            os.utime(path, (1, 1))
        assert read_column("text", tmp_path) == [text, text]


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
    with pytest.raises(DataError, match=r"a\.json: .*invalid JSON after 1 rows"):
        read_dicts(tmp_path / "a.json")


def test_cache_files_in_a_saved_dataset_are_ignored(tmp_path: Path) -> None:
    Dataset.from_dict({"text": ["one", "two"]}).save_to_disk(tmp_path)
    dataset = Dataset.load_from_disk(str(tmp_path))
    dataset.map(lambda row: {"length": len(row["text"])}).shuffle(seed=1)
    assert list(tmp_path.glob("cache-*")), "`map` and `shuffle` leave files beside the data"
    assert sorted(read_column("text", tmp_path)) == ["one", "two"]


def test_a_dataset_that_is_saved_again_gives_its_new_rows(tmp_path: Path) -> None:
    folder = tmp_path / "saved"
    for text in ("old", "new"):
        shutil.rmtree(folder, ignore_errors=True)
        Dataset.from_dict({"text": [text]}).save_to_disk(folder)
        assert read_column("text", folder) == [text]


# ---------------------------------------------------------------- plain text


WORD = "\u041c\u0430\u0440\u0442\u0430"
TEXT_FILES = {
    "a.txt": f"\n{WORD}",
    "a.csv": f"text\r\n{WORD}",
    "a.json": f'[\n"{WORD}"]',
    "a.jsonl.gz": f'\n{{"text": "{WORD}"}}',
}


def write_encoded(path: Path, encoding: str) -> Path:
    contents = TEXT_FILES[path.name].encode(encoding)
    path.write_bytes(gzip.compress(contents) if path.suffix == ".gz" else contents)
    return path


@pytest.mark.parametrize("name", TEXT_FILES)
def test_an_encoding_is_declared_or_refused(name: str, tmp_path: Path) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        (text,) = read_column("text", write_encoded(tmp_path / name, encoding))
        assert text.strip() == WORD
    for encoding, line in {"cp1251": 2, "gbk": 2, "utf-16-be": 1, "utf-32": 1}.items():
        with pytest.raises(DataError, match=f"{name}: line {line} .* UTF-8"):
            read_dicts(write_encoded(tmp_path / name, encoding))


def test_a_late_byte_of_another_encoding_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"a" * 99_000 + b"\n\xe9t\xe9")
    with pytest.raises(DataError, match="line 2 "):
        read_dicts(tmp_path)


def test_a_long_text_is_split_into_rows_without_loss(tmp_path: Path) -> None:
    text = "a line\n" * PASSAGE_CHARACTERS + "x" * 3 * PASSAGE_CHARACTERS + "\nend\n"
    (tmp_path / "a.txt").write_text(text)
    passages = read_column("text", tmp_path)
    assert "".join(passages) == text
    assert max(map(len, passages)) <= 2 * PASSAGE_CHARACTERS


# ---------------------------------------------------------------- paths and folders


def test_files_without_text_in_a_folder_are_named(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text\n")
    (tmp_path / "b.txt").symlink_to("/nowhere/b.txt")
    (tmp_path / "c.png").write_bytes(b"\x89PNG\0\0")
    (tmp_path / "d.txt").touch()
    (tmp_path / ".hidden").write_text("secret")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "loop").symlink_to(tmp_path)
    (tmp_path / "e.json").write_text('{"broken": ')
    (tmp_path / "package.json").write_text('{"name": "a program", "version": 1}')
    assert read_column("text", tmp_path) == ["text\n"]
    report = report_of(tmp_path)
    assert [path.name for path in tmp_path.iterdir() if str(path) not in report] == ["a.txt"]


@pytest.mark.parametrize(
    "name",
    [
        "a.txt:Zone.Identifier",
        "a.txt\uf03aZone.Identifier",
        "a.txt:com.dropbox.attrs",
        "Desktop.ini",
        "__MACOSX/a.txt",
        "$RECYCLE.BIN/old.txt",
        "~$a.docx",
        "a.txt~",
        "Intranet.url",
    ],
)
def test_what_a_system_leaves_in_a_folder_is_named_and_not_read(name: str, tmp_path: Path) -> None:
    (tmp_path / "10:30.txt").write_text("text\n")
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("HostUrl=private")
    assert read_column("text", tmp_path) == ["text\n"]
    assert name.partition("/")[0] in report_of(tmp_path)


@pytest.mark.parametrize(
    ("trained", "unread"),
    [
        ("train.jsonl", "test.jsonl valid.jsonl README.md"),
        ("chats.jsonl", "test.jsonl"),
        ("qa_train.jsonl", "qa_dev.jsonl"),
        ("wiki.train.txt", "wiki.test.txt"),
        ("train/0.jsonl", "test/1.jsonl validation/0.jsonl"),
        ("data/train_sft-00000-of-00002-3f.jsonl", "data/test_sft-00000-of-00001-a9.jsonl"),
        ("blood-test.jsonl dev-diary.jsonl dev/a.jsonl puppy-training.jsonl", ""),
    ],
)
def test_only_splits_are_left_out_and_named(trained: str, unread: str, tmp_path: Path) -> None:
    for name in f"{trained} {unread}".split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        write_jsonl(tmp_path / name, {"text": name} if name.endswith(".jsonl") else name)
    origins = {row.origin for row in read_rows([tmp_path], RowReport())}
    assert origins == {f"{tmp_path / name}, line 1" for name in trained.split()}
    for name in unread.split():
        assert name in report_of(tmp_path)
        assert len(read_dicts(tmp_path, tmp_path / name)) == len(origins) + 1


def test_a_dataset_card_declares_the_splits(tmp_path: Path) -> None:
    files = [{"split": "train", "path": "a.jsonl"}, {"split": "test", "path": "b.jsonl"}]
    configs = [{"config_name": "default", "data_files": files}]
    (tmp_path / "README.md").write_text(f"---\nconfigs: {json.dumps(configs)}\n---\n")
    for name in "ab":
        write_jsonl(tmp_path / f"{name}.jsonl", {"text": name})
    assert read_dicts(tmp_path) == [{"text": "a"}]
    assert "b.jsonl" in report_of(tmp_path)
    assert read_dicts(f"{tmp_path}:test") == [{"text": "b"}]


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
    assert "1 noted: unused columns: source" in report_of(path)


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"messages": [SYSTEM_PROMPT, *CHAT]},
        {"prompt": [QUESTION], "completion": [ANSWER]},
        {"prompt": "1+1=", "completion": "2"},
        {"instruction": "Add.", "input": "1+1", "output": "2"},
        {"text": "two"},
    ],
    ids="-".join,
)
def test_each_column_is_either_used_or_named(row: dict[str, Any]) -> None:
    extras: dict[str, Any] = {"history": [["marker", "!"]], "tools": [{"name": "marker"}]}
    for column in ("system", "system_prompt", "input", "context", "response", "reasoning", "text"):
        extras[column] = "marker"
    for column, value in extras.items():
        normalized = normalize_row(row | {column: value}, "a row")
        is_used = "marker" in str(normalized.values)
        if "text" in row and column in ("history", "tools"):
            assert "plain text has no place" in str(normalized.skip_reason)
            continue
        assert normalized.notes == ([] if is_used else [f"unused columns: {column}"])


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
        {"instruction": "1+1?", "input": float("nan"), "response": "2", "history": [["1+1?", "2"]]},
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
    with pytest.raises(DataError, match="has no split dev; available splits: test_sft, train_sft"):
        read_dicts(tmp_path / "one:dev")

    DatasetDict(splits | {"train_gen": splits["test_sft"]}).save_to_disk(tmp_path / "two")
    with pytest.raises(DataError, match=r"choose one with --data .*two:SPLIT"):
        read_dicts(tmp_path / "two")


def test_late_rows_may_have_other_fields_than_the_first(
    tmp_path: Path,
) -> None:
    function = {"name": "add", "arguments": {"a": 1}}
    tool_call = {"role": "assistant", "tool_calls": [{"type": "function", "function": function}]}
    text_parts = [{"type": "text", "text": "1+"}, {"type": "text", "text": "1?"}]
    plain_rows = [{"messages": CHAT}] * 1001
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

    report = report_of(tmp_path)
    assert "rows: 1012 read, 6 left out" in report
    assert f"1 left out: {MEDIA_REASON} (in 'images')" in report
    assert f"1 left out: {MEDIA_REASON} ({path}, line 1005)" in report
    assert f"not valid JSON ({path}, line 1009)" in report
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
) -> None:
    good = {"messages": CHAT}
    path = write_jsonl(tmp_path / "a.jsonl", {"about": "the first line"}, good, malformed, good)
    assert len(read_dicts(path, tmp_path)) == 2, "a file that is given twice is read once"
    assert "4 read, 2 left out" in report_of(tmp_path)


@pytest.mark.parametrize(
    "answer", [{"who": WORD, "hives": None}, [{"text": "Marta", "label": "person"}], {}], ids=ascii
)
def test_an_answer_that_is_an_object_becomes_json(answer: Any) -> None:
    rows = [
        normalize_row({"instruction": "Who?", "output": answer}, ""),
        normalize_row({"prompt": "Who?", "completion": answer}, ""),
        normalize_row({"messages": [QUESTION, ANSWER | {"content": answer}]}, ""),
        normalize_row({"q": "Who?", "a": answer}, "", ColumnMap(prompt=("q",), answer="a")),
    ]
    assert {row.answer for row in rows} == {json.dumps(answer, ensure_ascii=False)}


@pytest.mark.parametrize("key", ["text", "value", "content"])
def test_a_part_may_have_its_text_under_other_keys(key: str) -> None:
    answer = {"role": "assistant", "content": [{"type": "text", key: "2"}]}
    assert normalize_row({"messages": [QUESTION, answer]}, "").values == {"messages": CHAT}


@pytest.mark.parametrize(
    ("raw", "reason"),
    [
        (CHAT, "not an object"),
        ({"messages": "Hello"}, "the chat is not a JSON list"),
        ({"messages": repr(CHAT)}, "Python's notation"),
        ({"messages": [{"speaker": "user", "text": "Hi"}]}, "with role and content"),
        ({"messages": [{"role": "user", "text": "Hi"}]}, "under 'content'"),
        ({"messages": [{"role": "user", "content": [{"type": "text"}]}]}, "under 'text'"),
        ({"messages": CHAT, "tools": "add"}, "'tools' is not a JSON list"),
        ({"messages": CHAT, "audios": ["a.wav"]}, MEDIA_REASON),
        ({"instruction": "Draw.", "output": {"bytes": b"PNG"}}, MEDIA_REASON),
    ],
)
def test_a_reason_says_what_was_expected(raw: Any, reason: str) -> None:
    assert reason in str(normalize_row(raw, "").skip_reason)


WORDS = st.sampled_from(["", "[]", "role", "user", "content", "parts", "type", "text", "messages"])
JSON_VALUES = st.recursive(
    st.none() | st.integers() | WORDS | st.sampled_from([QUESTION, ANSWER]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=4,
)


@pytest.mark.slow
@given(JSON_VALUES)
def test_any_value_in_any_place_is_read_or_gets_a_reason(value: Any) -> None:
    sound_rows: list[dict[str, Any]] = [
        {"messages": CHAT},
        {"prompt": "a", "completion": "b"},
        {"instruction": "a", "output": "b"},
        {"chosen": "a b", "rejected": "a c"},
    ]
    names = (*KNOWN_COLUMNS, "chosen", "rejected", "label")
    raws = [sound | {name: value} for sound in sound_rows for name in names]
    raws += [
        {"messages": [QUESTION, ANSWER | {key: value}]}
        for key in (*CONVERTED_KEYS, "weight", "status")
    ]
    for raw in raws:
        for columns in (None, ColumnMap(prompt=("prompt",), answer="completion")):
            row = normalize_row(raw, "", columns)
            assert bool(row.values) != bool(row.skip_reason)
            assert isinstance(row.answer, str)


@pytest.mark.parametrize("name", ["a.json", "a.jsonl"])
@pytest.mark.parametrize("indent", [None, 2])
def test_rows_may_be_one_array_or_inside_one_object(
    name: str, indent: int | None, tmp_path: Path
) -> None:
    rows = [{"messages": CHAT}] * 3
    for contents in (rows, {"version": 1, "data": rows}):
        (tmp_path / name).write_text(json.dumps(contents, indent=indent) + "\n")
        assert read_dicts(tmp_path) == rows
    assert "unused keys beside 'data': version" in report_of(tmp_path)


def test_each_row_has_its_own_format(tmp_path: Path) -> None:
    rows = [{"prompt": "1+1?", "completion": "2"}, {"messages": CHAT}, {"text": "two"}]
    assert read_dicts(write_jsonl(tmp_path / "a.jsonl", *rows)) == rows


# ---------------------------------------------------------------- errors


def test_unknown_columns_are_refused(tmp_path: Path) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", {"question": "1+1?", "answer": "2"})
    with pytest.raises(DataError, match="found the columns question, answer; expected messages"):
        read_dicts(path)


def test_a_named_file_without_rows_is_refused(tmp_path: Path) -> None:
    chats = write_jsonl(tmp_path / "chats.jsonl", {"messages": CHAT})
    (tmp_path / "broken.jsonl").write_text('{"text": ')
    with pytest.raises(DataError, match="no rows can be read"):
        read_dicts(chats, tmp_path / "broken.jsonl")


@pytest.mark.parametrize(
    ("name", "contents", "message"),
    [
        ("empty.txt", b"", "the file is empty"),
        ("a.txt.gz", b"\x1f\x8b", "cannot be read"),
        ("a.csv", b'text\n"open\nnext\n', "check its quotation marks"),
        ("a.csv", b'prompt,completion\n"Hi" he said,b', "line 2: "),
        ("a.csv", b"text,Text\na,b", "the same name"),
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
        read_dicts(tmp_path / name)


def test_a_missing_location_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with pytest.raises(DataError, match="no such file or folder"):
        read_dicts(tmp_path / "nothing")
    with pytest.raises(DataError, match="no such file or folder, and no dataset"):
        read_dicts("somebody/nothing")
