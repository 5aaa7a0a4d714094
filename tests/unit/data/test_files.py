"""Text that people have lying around: every kind that the datasets library reads, and folders in
which something is wrong.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from datasets import Dataset, DatasetDict

from decentra.data.files import PASSAGE_CHARACTERS
from decentra.data.rows import read_rows, read_texts
from decentra.errors import DataError

CHAT = [{"role": "user", "content": "1+1?"}, {"role": "assistant", "content": "2"}]


def lines(path: Path, *rows: dict[str, Any]) -> Path:
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
        {"prompt": "1+1=", "completion": "2"},
        {"text": "two"},
    ],
    ids=lambda row: "-".join(row),
)
def test_rows_reach_trl_as_they_are(row: dict[str, Any], tmp_path: Path) -> None:
    rows = read_rows([lines(tmp_path / "a.jsonl", row | {"source": "the web"}, row)])
    assert [dict(one) for one in rows] == [row, row]


def test_every_format(tmp_path: Path) -> None:
    rows = Dataset.from_dict({"text": ["one", "two"]})
    rows.to_parquet(tmp_path / "a.parquet")
    rows.to_csv(tmp_path / "a.csv")
    rows.to_json(tmp_path / "a.jsonl.gz", compression="gzip")
    (tmp_path / "a.json").write_text(json.dumps([{"text": "one"}, {"text": "two"}]))
    rows.save_to_disk(tmp_path / "saved")
    DatasetDict(train=rows, test=rows.select([0])).save_to_disk(tmp_path / "split")
    for name in ("a.parquet", "a.csv", "a.jsonl.gz", "a.json", "saved", "split"):
        assert read_rows([tmp_path / name])["text"][:] == ["one", "two"], name
        assert read_texts([tmp_path / name]).data == b"one\ntwo\n", name


def test_a_saved_data_set_in_use(tmp_path: Path) -> None:
    """``map`` and ``shuffle`` leave files beside the data."""
    Dataset.from_dict({"text": ["one", "two"]}).save_to_disk(tmp_path)
    saved = Dataset.load_from_disk(str(tmp_path))
    saved.map(lambda row: {"length": len(row["text"])}).shuffle(seed=1)[0]
    assert list(tmp_path.glob("cache-*")), "there is something to leave out"
    assert sorted(read_rows([tmp_path])["text"]) == ["one", "two"]


def test_a_folder_with_things_that_are_no_text(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text\n")
    (tmp_path / "b.txt").symlink_to("/nowhere/b.txt")
    (tmp_path / "c.png").write_bytes(b"\x89PNG\0\0")
    (tmp_path / "d.txt").touch()
    (tmp_path / ".hidden").write_text("secret")
    os.mkfifo(tmp_path / "pipe")
    found = read_texts([tmp_path])
    assert found.data == b"text\n"
    assert "skipped 4" in found.origin
    (tmp_path / "e.json").write_text('{"broken": ')
    (tmp_path / "package.json").write_text('{"name": "a program", "version": 1}')
    assert read_rows([tmp_path])["text"][:] == ["text\n"]


def test_sharegpt_rows_have_the_roles_of_a_chat_template(tmp_path: Path) -> None:
    chat = [
        {"from": "system", "value": "Be brief."},
        {"from": "human", "value": "1+1?"},
        {"from": "gpt", "value": "2"},
    ]
    rows = read_rows(
        [
            lines(tmp_path / "a.jsonl", {"conversations": chat}),
            lines(tmp_path / "b.jsonl", {"messages": CHAT}),
        ]
    )
    assert [[one["role"] for one in row["messages"]] for row in rows] == [
        ["system", "user", "assistant"],
        ["user", "assistant"],
    ]
    assert rows[0]["messages"][2]["content"] == "2"


def test_a_folder_laid_out_like_a_data_set_of_the_hub(tmp_path: Path) -> None:
    lines(tmp_path / "train.jsonl", {"messages": CHAT})
    lines(tmp_path / "test.jsonl", {"messages": CHAT})
    (tmp_path / "README.md").write_text("A data set of sums.")
    assert len(read_rows([tmp_path])) == 1, "the other split is for evaluation"
    assert len(read_rows([tmp_path / "test.jsonl"])) == 1, "unless it is named"


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_tables(separator: str, tmp_path: Path) -> None:
    table = '"completion","prompt","source"\n2,01,web\n"a\n""b""",c,web\n'.replace(",", separator)
    (tmp_path / "a.tsv").write_text(table, encoding="utf-8-sig")
    assert [dict(row) for row in read_rows([tmp_path])] == [
        {"prompt": "01", "completion": "2"},
        {"prompt": "c", "completion": 'a\n"b"'},
    ]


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
def test_a_path_that_exists_is_no_pattern(name: str, tmp_path: Path) -> None:
    (tmp_path / "a 1.jsonl").write_text('{"text": "of somebody else"}')
    rows = Dataset.from_dict({"text": ["mine"]})
    if name.endswith("parquet"):
        rows.to_parquet(tmp_path / name)
    else:
        (tmp_path / name).write_text(
            {".txt": "mine\n", ".csv": "text\nmine"}.get(Path(name).suffix, '{"text": "mine"}')
        )
    assert [row["text"].strip() for row in read_rows([tmp_path / name])] == ["mine"]


def test_rows_that_differ(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Chats of one file, or of several: types of the first rows say nothing about those that come
    later.
    """
    call = {
        "role": "assistant",
        "tool_calls": [{"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}],
    }
    parts = [{"type": "text", "text": "1+"}, {"type": "text", "text": "1?"}]
    rows: list[Any] = [{"messages": CHAT}] * 1001  # the library writes a thousand at a time
    rows += [
        {"messages": [CHAT[0], call], "tools": [{"name": "add"}]},
        {"messages": [{"role": "user", "content": parts}, CHAT[1] | {"weight": 1}]},
    ]
    pictures = [
        {"messages": CHAT, "images": ["a.png"]},
        {"messages": [{"role": "user", "content": [*parts, {"type": "image"}]}]},
    ]
    useless = [{"messages": []}, {"messages": [{"role": "user"}]}, {"source": "the web"}]
    lines(tmp_path / "a.jsonl", *rows, *pictures, *useless)
    (tmp_path / "a.jsonl").open("a").write('\n{"messages": [')
    (tmp_path / "b.json").write_text(json.dumps([{"conversations": CHAT}] * 3, indent=2))
    read = list(read_rows([tmp_path]))
    said = "6 of 1012 rows are left out (pictures or sound: 2, no messages: 2, an empty message: 1, damaged: 1)"
    assert said in capfd.readouterr().err
    assert len(read) == 1003 + 3
    assert (read[1001]["messages"], read[1001]["tools"]) == ([CHAT[0], call], [{"name": "add"}])
    assert read[1002]["messages"] == [CHAT[0], CHAT[1] | {"weight": 1}]


@pytest.mark.parametrize(
    "row",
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
def test_an_odd_row_costs_no_other(
    row: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    lines(
        tmp_path / "a.jsonl",
        {"about": "the first line"},
        {"messages": CHAT},
        row,
        {"messages": CHAT},
    )
    assert len(read_rows([tmp_path / "a.jsonl", tmp_path])) == 2, "and none is there twice"
    assert "2 of 4 rows are left out" in capfd.readouterr().err


def test_rows_of_other_programs(tmp_path: Path) -> None:
    texts = [{"type": "text", "text": "1+"}, "1?"]
    lines(
        tmp_path / "a.jsonl",
        {"messages": json.dumps(CHAT)},
        {"messages": [CHAT[0] | {"content": texts}, CHAT[1]]},
        {"conversations": CHAT, "system": "Be brief."},
        {"messages": [CHAT[0], CHAT[1] | {"content": "\ud83d2"}]},
    )
    read = [row["messages"] for row in read_rows([tmp_path])]
    assert read == [
        CHAT,
        CHAT,
        [{"role": "system", "content": "Be brief."}, *CHAT],
        [CHAT[0], CHAT[1] | {"content": "?2"}],
    ]


def test_a_damaged_array_is_no_short_one(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('[{"text": "a"}, {"text": "b" "x": 1}, {"text": "c"}]')
    with pytest.raises(DataError, match=r"a\.json: .*damaged after 1 rows"):
        read_rows([tmp_path / "a.json"])


def test_a_data_set_that_was_saved_anew(tmp_path: Path) -> None:
    for text in ("old", "new"):
        shutil.rmtree(tmp_path / "saved", ignore_errors=True)
        Dataset.from_dict({"text": [text]}).save_to_disk(tmp_path / "saved")
        assert read_rows([tmp_path / "saved"])["text"][:] == [text]


def test_prompts_of_both_kinds(tmp_path: Path) -> None:
    lines(
        tmp_path / "a.jsonl",
        {"prompt": "1+1?", "completion": "2"},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
    )
    assert len(read_rows([tmp_path])) == 1, "in one file the first row decides"
    lines(tmp_path / "b.jsonl", {"prompt": CHAT[:1], "completion": CHAT[1:]})
    assert [dict(row) for row in read_rows([tmp_path])] == [
        {"prompt": CHAT[:1], "completion": CHAT[1:]}
    ] * 3


def test_the_first_character_beyond_ascii_decides_wherever_it_is(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"a" * 99_000 + "\u00e9t\u00e9\n".encode("latin-1"))
    assert read_texts([tmp_path / "a.txt"]).data.decode().endswith("a\u00e9t\u00e9\n")
    (tmp_path / "b.txt").write_bytes("\u00e9t\u00e9 \n".encode() + b"\xff\n")
    assert read_texts([tmp_path / "b.txt"]).data.decode() == "\u00e9t\u00e9 \n\ufffd\n"


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("latin-1", "Gr\u00fc\u00dfe"),
        ("utf-16", "Gr\u00fc\u00dfe"),
        ("utf-8-sig", "Gr\u00fc\u00dfe"),
        ("cp1252", "\u201eja\u201c"),
    ],
)
def test_other_encodings(encoding: str, text: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(f"{text}\n".encode(encoding))
    assert read_texts([tmp_path / "a.txt"]).data.decode() == f"{text}\n"


def test_long_texts_lose_nothing(tmp_path: Path) -> None:
    text = "a line\n" * PASSAGE_CHARACTERS + "x" * 3 * PASSAGE_CHARACTERS + "\nend\n"
    (tmp_path / "a.txt").write_text(text)
    rows = read_rows([tmp_path])["text"][:]
    assert "".join(rows) == text
    assert max(map(len, rows)) <= 2 * PASSAGE_CHARACTERS
    (tmp_path / "a.txt").write_text("changed\n")
    assert read_rows([tmp_path])["text"][:] == ["changed\n"], (
        "the cache is not asked for what was there before"
    )


def test_refusals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    columns = lines(tmp_path / "columns.jsonl", {"question": "1+1?", "answer": "2"})
    with pytest.raises(DataError, match="has the columns question, answer; expected messages"):
        read_rows([columns])
    chats = lines(tmp_path / "chats.jsonl", {"messages": CHAT})
    with pytest.raises(DataError, match="plain text is needed here"):
        read_texts([chats])
    (tmp_path / "broken.jsonl").write_text('{"text": ')
    with pytest.raises(DataError, match="no rows can be read"):
        read_rows([chats, tmp_path / "broken.jsonl"])
    with pytest.raises(DataError, match="all data of a peer has to be of one kind"):
        read_rows([chats, lines(tmp_path / "text.jsonl", {"text": "one"})])
    (tmp_path / "empty.txt").touch()
    with pytest.raises(DataError, match="the file is empty"):
        read_texts([tmp_path / "empty.txt"])
    (tmp_path / "a.txt.gz").write_bytes(b"\x1f\x8b")
    with pytest.raises(DataError, match="unpack it first"):
        read_texts([tmp_path / "a.txt.gz"])
    with pytest.raises(DataError, match="no such file or folder"):
        read_texts([tmp_path / "nothing"])
    with pytest.raises(DataError, match="no such file or folder, and no data set"):
        read_rows(["somebody/nothing"])
