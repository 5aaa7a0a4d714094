"""A column with history, tools or media is used, or its rows are not trained on."""

import json
from contextlib import closing, nullcontext

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from decentra.cli.app import parse_columns
from decentra.data.advice import NoSuggestion, suggest_columns
from decentra.data.normalize import normalize_row
from decentra.data.public import DatasetReader
from decentra.data.skipping import UnansweredRow
from decentra.data.values import MEDIA_REASON
from decentra.errors import DataError, UnclearColumns
from decentra.runs.creating.dataset_listing import list_dataset
from decentra.runs.creating.dataset_rows import read_held_out_file
from decentra.train.rows.reasoning import check_is_finished
from tests.support.public_data import serve_files, write_parquet
from tests.unit.data.test_preferences import path, read  # noqa: F401

EARLIER = [{"role": "user", "content": "Hive 3?"}, {"role": "assistant", "content": "By the pear."}]
QUESTION = {"role": "user", "content": "Who keeps it?"}
ANSWER = {"role": "assistant", "content": "Marta."}
PAIRS = [["Hive 3?", "By the pear."]]
EXCHANGES = [{"human": "Hive 3?", "assistant": "By the pear."}]
FUNCTION = {"name": "weigh", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": FUNCTION}]
QA = {"question": "Who keeps it?", "answer": "Marta."}
ROLES = "prompt=question,answer=answer"
LAYOUTS = {
    "roles": (QA, ROLES),
    "chat": ({"messages": [QUESTION, ANSWER]}, None),
    "mapped chat": ({"dialogue": [QUESTION, ANSWER]}, "messages=dialogue"),
    "alpaca": ({"instruction": "Who keeps it?", "output": "Marta."}, None),
    "completion": ({"prompt": "Who keeps it?", "completion": "Marta."}, None),
    "pair": ({"prompt": "Who keeps it?", "chosen": "Marta.", "rejected": "Ben."}, None),
}


def convert(raw, columns=None):
    return normalize_row(raw, "a row", parse_columns(columns))


def turns_of(row):
    return row.values.get("messages") or row.values["prompt"] + row.values["completion"]


@pytest.mark.parametrize(("raw", "columns"), LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize(
    "cells",
    [
        {"chat_history": PAIRS},
        {"Conversation History": json.dumps(EARLIER)},
        {"previous_turns": EXCHANGES},
        {"dialog_history": [*EARLIER, QUESTION]},
    ],
    ids="".join,
)
def test_history_and_tools_are_used_and_move_no_row_in_the_split(raw, columns, cells):
    row = convert(raw | cells | {"apis": json.dumps([FUNCTION])}, columns)
    assert row.values == {"prompt": [*EARLIER, QUESTION], "completion": [ANSWER], "tools": TOOLS}
    assert row.split_values == convert(raw, columns).values
    assert "unused" not in str(row.notes)


@pytest.mark.parametrize(("raw", "columns"), LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize(
    "cells",
    [
        {"Image URL": "https://example.org/7"},
        {"photo": 7},
        {"attachment": "scans/7.PNG"},
        {"metadata": {"clips": ["https://example.org/7.mp3?a=b"]}},
        {"blob": {"bytes": b"picture", "path": None}},
        {"chat_history": "User: Hive 3?\nAgent: By the pear."},
        {"before": EARLIER},
        {"tool_calls": [{"name": "weigh"}]},
    ],
    ids="".join,
)
def test_a_row_is_left_out_if_its_context_cannot_be_used(raw, columns, cells):
    row = convert(raw | cells, columns)
    (name,) = cells
    assert not row.values
    assert repr(name) in row.skip_reason
    assert f"ignore={name}" not in row.skip_reason
    ignoring = ",".join(filter(None, [columns, f"ignore={name}"]))
    assert row.split_values == convert(raw | cells, ignoring).values == convert(raw, columns).values


@pytest.mark.parametrize(
    "cells",
    [
        {"history": "[]", "tools": "", "image": "none", "audio": False},
        {"images": [], "video": {"bytes": None, "path": None}, "tool_calls": 3},
        {"source": "manual.pdf", "docker_image": "python:3.15", "uuid": bytes(16)},
        {"messages": [QUESTION, ANSWER], "rejected_messages": EARLIER},
    ],
    ids="-".join,
)
def test_other_columns_are_no_context(cells):
    assert convert(QA | cells, ROLES).values == {"messages": [QUESTION, ANSWER]}


def test_a_document_may_link_to_media_but_not_have_them():
    links = {"url": "https://example.org/7.jpg", "image_url": "https://example.org/7.jpg"}
    assert convert({"body": "Bees."} | links, "text=body").values
    assert MEDIA_REASON in convert({"body": "Bees.", "image": "7.jpg"}, "text=body").skip_reason


def test_media_in_a_message_and_a_credential_in_the_history_count():
    row = convert({"messages": [QUESTION | {"images": ["aGl2ZQ=="]}, ANSWER]}, "ignore=*")
    assert MEDIA_REASON in row.skip_reason
    history = [["Log in.", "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"]]
    assert "API token" in convert(QA | {"history": history}, ROLES).skip_reason


# ---------------------------------------------------------------- advice


@pytest.mark.parametrize(
    "raw",
    [
        {"query": "Who keeps it?", "response": "Marta.", "history": PAIRS},
        {"context": EARLIER, **QA},
        {"before": EARLIER, **QA},
        {"chat_history": [*EARLIER, QUESTION], "response": "Marta."},
        {"conversation": [*EXCHANGES, {"human": "Who keeps it?", "assistant": "Marta."}]},
        {"dialog": [*PAIRS, ["Who keeps it?", "Marta."]]},
        {"turns": [{"input": q, "output": a} for q, a in [*PAIRS, QA.values()]]},
    ],
    ids="-".join,
)
def test_an_advised_command_keeps_system_prompt_history_and_tools(raw, path):  # noqa: F811
    rows = [{"system": "Be brief.", "tools": TOOLS} | raw]
    with pytest.raises(UnclearColumns) as caught:
        read(path, rows, "ignore=mood")
    assert "ignore=mood" in caught.value.suggestion
    (row,) = read(path, rows, caught.value.suggestion)
    system = {"role": "system", "content": "Be brief."}
    assert turns_of(row) == [system, *EARLIER, QUESTION, ANSWER]
    assert row.values["tools"] == TOOLS


@pytest.mark.parametrize(
    "raw",
    [
        {"system": "Be brief.", "chat": "USER: Who keeps it? ASSISTANT: Marta."},
        {"system": "Be brief.", "conversation": [{"speaker": "A", "says": "Who keeps it?"}]},
        {"image": "7.jpg", **QA},
        {"image": "7.jpg", "caption": "A hive by the pear."},
        {"file_name": "7.wav", "transcript": "A hive by the pear."},
        {"evidence": "The register lists Marta for hive 3.", **QA},
        {"log": [{"speaker": "A", "says": "Hive 3?"}], **QA},
        {"context": EXCHANGES, **QA},
    ],
    ids="-".join,
)
def test_no_command_is_advised_if_it_would_leave_something_out(raw, path):  # noqa: F811
    with pytest.raises(DataError) as caught:
        read(path, [raw])
    assert not isinstance(caught.value, UnclearColumns)


# ---------------------------------------------------------------- public datasets


def read_public(folder, columns=None):
    with serve_files(folder) as server:
        dataset = list_dataset([server.url], None, None, parse_columns(columns), needs_text=False)
        read_held_out_file(dataset)
        with closing(DatasetReader(dataset, str(folder))) as reader:
            return dataset, reader.read_all(range(dataset.num_rows))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "cells",
    [{"scan": [{"bytes": b"picture", "path": "7"}]}, {"file": "7.jpg"}, {"data": bytes(100)}],
    ids="".join,
)
def test_peers_apply_the_rule_also_to_rows_after_the_sample(cells, tmp_path):
    plain = QA | {"history": PAIRS, "source": "the web"} | dict.fromkeys(cells)
    write_parquet(tmp_path, [plain] * 120 + [plain | cells] * 30)
    dataset, rows = read_public(tmp_path, ROLES)
    assert "source" not in dataset.columns
    assert [turns_of(row) for row in rows if row.values] == [[*EARLIER, QUESTION, ANSWER]] * 120


@pytest.mark.slow
def test_a_context_column_may_be_in_only_some_files(tmp_path):
    for name, cells in {"a": {}, "b": {"image": "7.jpg"}}.items():
        pq.write_table(pa.Table.from_pylist([QA | cells] * 10), tmp_path / f"train-{name}.parquet")
    assert sum(bool(row.values) for row in read_public(tmp_path, ROLES)[1]) == 10


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("rows", "columns"),
    [
        ([QA | {"image": {"bytes": bytes(2 << 20), "path": "7"}}, QA], ROLES),
        ([QA | {"image": "7.jpg"}] * 60, ROLES),
        ([{"text": "A hive.", "image": "7.jpg"}], "text=text"),
    ],
    ids=["large", "in all rows", "beside text"],
)
def test_a_dataset_is_refused_if_peers_could_not_skip_its_media(rows, columns, tmp_path):
    write_parquet(tmp_path, rows)
    with pytest.raises(DataError, match=MEDIA_REASON):
        read_public(tmp_path, columns)
    assert all(row.values for row in read_public(tmp_path, f"{columns},ignore=image")[1])


@pytest.mark.parametrize(
    "cells",
    [
        {"user": {"avatar": "https://example.org/1.png"}},
        {"metadata": {"thumbnail_url": "a/b.jpg"}},
        {"source": "episode_12.mp3"},
        {"images": 0},
        {"explanation": "The script saves the plot as out.png"},
        {"messages_de": EARLIER},
        {"judge_messages": EARLIER},
    ],
    ids="".join,
)
def test_what_only_resembles_context_changes_no_chat(cells):
    chat = {"messages": [QUESTION, ANSWER]}
    assert convert(chat | cells).values == convert(chat).values


@pytest.mark.parametrize("cells", [{"functions": ["f"]}, {"history": "Founded in 1200"}])
def test_a_document_may_have_words_under_the_names_of_context(cells):
    assert convert({"text": "A town."} | cells, "text=text").values == {"text": "A town."}


def test_a_history_of_only_a_system_message_is_used():
    system = {"role": "system", "content": "Speak French."}
    assert turns_of(convert(QA | {"history": [system]}, ROLES)) == [system, QUESTION, ANSWER]


@pytest.mark.parametrize(
    "cells",
    [
        {"opt1": "Marta", "opt2": "Ben"},
        {"left": "12", "right": "30"},
        {"target_language": "French"},
        {"image_name": "hive"},
        {"attachment": "scan.pdf"},
    ],
    ids="".join,
)
def test_no_advice_omits_a_short_value_of_unknown_meaning(cells):
    row = {"ask": "Who keeps it?", **cells, "answer": "Marta."}
    with pytest.raises(NoSuggestion):
        suggest_columns(row, [row], None, needs_text=False)


@pytest.mark.parametrize(
    ("text", "is_finished"),
    [
        ("The **<think>** tag starts it.", True),
        ("\u6a21\u578b\u7528<think>\u6807\u7b7e", True),
        ("Use \u201c<think>\u201d first.", True),
        ("re.sub(r'^<think>', '', s)", True),
        ("Sure. <think>let me see, first", False),
        ("<think></think>", False),
    ],
)
def test_a_tag_in_a_sentence_opens_no_reasoning(text, is_finished):
    with nullcontext() if is_finished else pytest.raises(UnansweredRow):
        check_is_finished({"role": "assistant", "content": text})
