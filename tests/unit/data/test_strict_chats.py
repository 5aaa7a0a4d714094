"""Every key of a message, a part or a call is converted or harmless, or else it is named."""

import csv
import json
import shlex

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from decentra.cli.app import parse_columns
from decentra.data.normalize import normalize_row
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import ConfigError, DataError
from tests.support.chats import write_jsonl

QUESTION = {"role": "user", "content": "Full?"}
ANSWER = {"role": "assistant", "content": "Yes."}
FUNCTION = {"name": "weigh", "arguments": {"hive": 3}}
CALL = {"type": "function", "function": FUNCTION}
ASKING = {"role": "assistant", "content": "Wait.", "reasoning_content": "Hm", "tool_calls": [CALL]}
TOOL_CHAT = [QUESTION, ASKING, {"role": "tool", "content": '{"kg": 41}'}, ANSWER]
SCHEMA = {"type": "object", "properties": {"hive": {"type": "integer"}}}

EXPORTS = {
    "OpenAI": [
        QUESTION,
        {
            "role": "assistant",
            "content": [{"type": "output_text", "text": "Wait.", "annotations": []}],
            "reasoning": "Hm",
            "reasoning_content": "Hm",
            "refusal": None,
            "tool_calls": [{"index": 0, "function": FUNCTION | {"arguments": '{"hive": 3}'}}],
        },
        {"role": "tool", "content": {"kg": 41}},
        ANSWER,
    ],
    "Anthropic": [
        {"role": "user", "content": [{"type": "text", "text": "Full?", "cache_control": {"a": 1}}]},
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "Hm", "signature": "c2ln"},
                {"type": "text", "text": "Wait."},
                {"type": "tool_use", "name": "weigh", "input": {"hive": 3}},
            ],
        },
        {"role": "user", "content": [{"type": "tool_result", "content": '{"kg": 41}'}]},
        ANSWER,
    ],
    "Gemini": [
        {"role": "user", "parts": [{"text": "Full?"}]},
        {
            "role": "model",
            "parts": [
                {"text": "Hm", "thought": True},
                {"text": "Wait.", "thought_signature": "c2ln", "inline_data": None},
                {"functionCall": {"name": "weigh", "args": {"hive": 3}}, "thoughtSignature": "c2"},
            ],
        },
        {"role": "function", "parts": [{"function_response": {"response": {"kg": 41}}}]},
        {"role": "model", "parts": [{"text": "Yes."}]},
    ],
    "Bedrock": [
        {"role": "user", "content": [{"text": "Full?"}]},
        {
            "role": "assistant",
            "thinking": "Hm",
            "content": [{"text": "Wait."}, {"toolUse": {"name": "weigh", "input": {"hive": 3}}}],
        },
        {"role": "user", "content": [{"toolResult": {"content": [{"text": '{"kg": 41}'}]}}]},
        ANSWER,
    ],
    "Bedrock with reasoning, JSON and a cache point": [
        {"role": "user", "content": [{"text": "Full?"}, {"cachePoint": {"type": "default"}}]},
        {
            "role": "assistant",
            "content": [
                {"reasoningContent": {"reasoningText": {"text": "Hm", "signature": "c2ln"}}},
                {"text": "Wait."},
                {"toolUse": {"name": "weigh", "input": {"hive": 3}}},
            ],
        },
        {"role": "user", "content": [{"toolResult": {"content": [{"json": {"kg": 41}}]}}]},
        ANSWER,
    ],
    "OpenAI's Responses API": [
        QUESTION,
        {"type": "reasoning", "id": "rs_1", "summary": [{"type": "summary_text", "text": "Hm"}]},
        {"role": "assistant", "content": [{"type": "output_text", "text": "Wait."}]},
        {"type": "function_call", "name": "weigh", "arguments": '{"hive": 3}'},
        {"type": "function_call_output", "output": '{"kg": 41}'},
        {"type": "reasoning", "summary": [], "encrypted_content": "c2ln"},
        ANSWER,
    ],
    "parts that are repeated in fields, as by LangChain": [
        QUESTION,
        ASKING
        | {
            "content": [
                {"type": "thinking", "thinking": "Hm"},
                {"type": "text", "text": "Wait."},
                {"type": "tool_use", "name": "weigh", "input": {"hive": 3}},
            ]
        },
        {"role": "tool", "content": [{"type": "tool_result", "content": '{"kg": 41}'}]},
        ANSWER,
    ],
    "LLaMA-Factory": [
        {"role": "user", "content": [{"type": "text", "value": "Full?"}]},
        {
            "role": "assistant",
            "content": [
                {"type": "reasoning", "value": "Hm"},
                {"type": "text", "value": "Wait."},
                {"type": "tool_call", "value": json.dumps(FUNCTION)},
            ],
        },
        {"role": "tool", "content": [{"type": "text", "value": '{"kg": 41}'}]},
        ANSWER,
    ],
    "LangChain": [
        {"type": "human", "data": {"content": "Full?", "example": False}},
        {
            "type": "ai",
            "content": "Wait.",
            "additional_kwargs": {"reasoning_content": "Hm"},
            "tool_calls": [{"name": "weigh", "args": {"hive": 3}, "type": "tool_call"}],
            "usage_metadata": {"total_tokens": 9},
        },
        {"lc": 1, "type": "constructor", "kwargs": {"type": "tool", "content": '{"kg": 41}'}},
        {"type": "ai", "content": "Yes.", "invalid_tool_calls": []},
    ],
    "AI SDK": [
        QUESTION,
        {
            "role": "assistant",
            "content": [
                {"type": "reasoning", "text": "Hm"},
                {"type": "text", "text": "Wait."},
                {"type": "tool-call", "toolName": "weigh", "input": {"hive": 3}},
            ],
        },
        {
            "role": "tool",
            "content": [
                {
                    "type": "tool-result",
                    "toolName": "weigh",
                    "output": {"type": "json", "value": {"kg": 41}},
                }
            ],
        },
        ANSWER,
    ],
    "one piece in each message": [
        {"from": "human", "value": "Full?"},
        {"from": "gpt", "reasoning": "Hm"},
        {"from": "gpt", "value": "Wait."},
        {"from": "tool_call", "value": json.dumps(FUNCTION)},
        {"from": "tool_response", "value": '{"kg": 41}'},
        {"from": "gpt", "value": "Yes."},
    ],
}


def convert(*messages, columns=None):
    return normalize_row({"messages": list(messages)}, "a row", parse_columns(columns))


def read(path, columns=None):
    return list(read_rows([path], RowReport(), parse_columns(columns)))


def write_parquet(path, rows):
    pq.write_table(pa.Table.from_pylist(rows), path)
    return path


def write_csv(path, row):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([row, row.values()])
    return path


# ---------------------------------------------------------------- messages


@pytest.mark.parametrize("messages", EXPORTS.values(), ids=EXPORTS)
def test_all_exports_give_the_same_chat(messages):
    converted = convert(*messages).values["messages"]
    assert converted[2].pop("name", "weigh") == "weigh"
    assert converted == TOOL_CHAT


@pytest.mark.parametrize(
    "tools",
    [
        [{"name": "weigh", "input_schema": SCHEMA}],
        [{"toolSpec": {"name": "weigh", "inputSchema": {"json": SCHEMA}}}],
        [{"functionDeclarations": [{"name": "weigh", "parameters": SCHEMA}]}],
    ],
)
def test_all_tool_definitions_give_the_same_schema(tools):
    row = normalize_row({"messages": TOOL_CHAT, "tools": tools}, "")
    function = {"name": "weigh", "parameters": SCHEMA}
    assert row.values["tools"] == [{"type": "function", "function": function}]


def test_only_the_pieces_of_one_turn_are_joined():
    calling = {"role": "tool_call", "content": FUNCTION}
    (_, joined) = convert(QUESTION, calling, calling).values["messages"]
    assert joined == {"role": "assistant", "tool_calls": [CALL, CALL]}
    assert convert(QUESTION, ANSWER, ANSWER).values["messages"] == [QUESTION, ANSWER, ANSWER]
    assert "only some" in convert(QUESTION, ANSWER | {"loss": False}, calling).skip_reason


def test_words_after_a_call_move_before_it_only_if_its_result_follows():
    calling = {"role": "assistant", "tool_calls": [CALL]}
    assert convert(QUESTION, calling, ANSWER).values["messages"] == [QUESTION, calling, ANSWER]
    assert (
        convert(QUESTION, calling, ANSWER, TOOL_CHAT[2]).values["messages"][1] == calling | ANSWER
    )


def test_the_padding_of_parquet_hides_no_rating_in_a_joined_turn(tmp_path):
    messages = [QUESTION, ANSWER | {"liked": False}, {"role": "assistant", "tool_calls": [CALL]}]
    (row,) = read(write_parquet(tmp_path / "a.parquet", [{"messages": messages}]))
    assert "'liked' marks the answer as bad" in row.skip_reason


@pytest.mark.parametrize(
    ("answer", "key"),
    [
        ({"tool_calls": [{"name": "weigh", "kwargs": {"hive": 3}}]}, "kwargs"),
        ({"tool_calls": [{"function": FUNCTION | {"args": {"hive": 4}}}]}, "args"),
        ({"tool_calls": [CALL | {"is wrong": True}]}, "is wrong"),
        ({"content": [{"type": "text", "text": "Yes.", "hidden": True}]}, "hidden"),
        ({"parts": [{"text": "Yes.", "mood": "calm"}]}, "mood"),
        ({"content": "Yes.", "value": "No."}, "value"),
        ({"content": "Yes.", "thinking": True}, "thinking"),
        ({"content": "Yes.", "reasoning": {"effort": "low"}}, "reasoning"),
        ({"content": "Hm", "type": "reasoning"}, "type"),
    ],
)
def test_an_unknown_key_is_named_with_an_option_that_ignores_it(answer, key):
    messages = (QUESTION, {"role": "assistant"} | answer)
    row = convert(*messages)
    assert row.is_failure
    assert repr(key) in row.skip_reason
    (option,) = shlex.split(row.skip_reason.partition("--columns ")[2])
    assert convert(*messages, columns=option).values == row.split_values != {}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ([{"type": "markdown", "text": "Yes."}], "kind 'markdown'"),
        ([{"type": "redacted_thinking", "data": "c2ln"}], "kind 'redacted_thinking'"),
        ([{"text": "Yes."}, {"executableCode": {"code": "1"}}], "kind 'executableCode'"),
        ([{"guardContent": {"text": {"text": "Yes."}}}], "kind 'guardContent'"),
        ('[{"type": "text", "text": "Yes."}, {"type": "mcp_tool_use"}]', "kind 'mcp_tool_use'"),
        ([{"type": "tool_use", "name": "weigh"}, {"type": "tool_result"}], "inside an answer"),
        (["Yes.", "No."], "list of strings"),
        (ANSWER, "with messages inside"),
        ({"choices": [{"message": ANSWER}]}, "with messages inside"),
        (repr([{"type": "text", "text": "Yes."}]), "Python's notation"),
    ],
)
def test_a_structure_is_not_trained_as_its_notation(content, reason):
    assert reason in convert(QUESTION, ANSWER | {"content": content}).skip_reason


@pytest.mark.parametrize("text", [json.dumps([ANSWER]), repr(ANSWER), "['a', 'b']"])
def test_a_string_in_a_message_stays_text(text):
    assert convert(QUESTION, ANSWER | {"content": text}).answer == text


@pytest.mark.parametrize(
    "answer",
    [
        {"text": "Hello", "entities": []},
        {"text": "Hello", "label": None},
        [{"text": "Paris", "label": ""}],
        {"reasoning": "None fits", "labels": []},
        {"file": "a.py", "issues": []},
        {"thought": "Hm", "text": "Yes."},
        '[{"type": "text", "text": "Full?"}, {"type": "button", "text": "Yes"}]',
    ],
    ids=str,
)
def test_data_that_resembles_a_part_is_written_as_json(answer):
    expected = answer if isinstance(answer, str) else json.dumps(answer)
    assert convert(QUESTION, ANSWER | {"content": answer}).answer == expected
    assert normalize_row({"instruction": "Full?", "output": answer}, "").answer == expected


# ---------------------------------------------------------------- cells


def test_a_list_with_a_sender_is_not_a_chat():
    prompt = "[{'from': '0xab', 'value': 3}] Who pays?"
    assert normalize_row({"prompt": prompt, "completion": "0xab"}, "").question == prompt


def test_a_chat_in_a_table_may_begin_with_an_unknown_role(tmp_path):
    chat = [{"from": "customer", "value": "Full?"}, {"from": "gpt", "value": "Yes."}]
    (row,) = read(write_csv(tmp_path / "a.csv", {"conversations": json.dumps(chat)}))
    assert row.answer == "Yes."


@pytest.mark.parametrize(
    "cell",
    [{"from": "gpt", "value": "Yes."}, [{"id": 1} | ANSWER], [{"type": "text", "text": "Yes."}]],
    ids=str,
)
@pytest.mark.parametrize(
    ("names", "columns"),
    [
        (("instruction", "output"), None),
        (("prompt", "completion"), None),
        (("q", "a"), "prompt=q,answer=a"),
    ],
)
def test_messages_in_a_cell_are_read_as_json_and_refused_otherwise(cell, names, columns, tmp_path):
    def read_cell(text):
        row = dict(zip(names, ["Full?", text], strict=True))
        return read(write_csv(tmp_path / "a.csv", row), columns)[0]

    assert read_cell(json.dumps(cell)).answer == "Yes."
    assert "Python's notation" in read_cell(repr(cell)).skip_reason
    assert "cut off" in read_cell(json.dumps(cell)[:-4]).skip_reason
    assert read_cell(f"{json.dumps(cell)} is JSON.").answer.endswith("is JSON.")


def test_a_list_is_joined_only_if_its_items_can_be_told_apart():
    columns = parse_columns("prompt=q,answer=a")
    row = normalize_row({"q": ["wax, then honey", "honey"], "a": ["bees", "mill"]}, "", columns)
    assert (row.question, row.answer) == ('["wax, then honey", "honey"]', "bees, mill")


@pytest.mark.parametrize("text", ["nulls=maybe", "bad_rows=", "system=a,ignore=b"])
def test_a_wrong_option_is_refused(text):
    with pytest.raises(ConfigError):
        parse_columns(text)


def test_options_need_no_roles(tmp_path):
    path = write_csv(tmp_path / "a.csv", {"prompt": "Full?", "completion": "Yes."})
    assert read(path, "ignore=a,ignore=b,bad_rows=skip")[0].answer == "Yes."
    assert parse_columns("text=a").model_dump().keys().isdisjoint({"ignore", "nulls", "bad_rows"})


# ---------------------------------------------------------------- what readers could lose


@pytest.mark.parametrize("form", ["{}\n{}", "[{}, {}]"])
def test_a_repeated_key_fails_its_row(form, tmp_path):
    line = json.dumps({"messages": [{"role": "system", "content": "Hi"}, QUESTION, ANSWER]})
    path = tmp_path / "a.jsonl"
    path.write_text(form.format(line.replace("}, {", ", ", 1), line))
    typed, sound = read(path)
    assert "the key 'role' is repeated" in typed.skip_reason
    assert sound.answer == "Yes."


def test_a_repeated_key_fails_a_file_that_is_one_object(tmp_path):
    (tmp_path / "a.json").write_text('{"data": [{"text": "a", "text": "b"}, {"text": "c"}]}')
    with pytest.raises(DataError, match="'text' is repeated"):
        read(tmp_path / "a.json")


def test_a_repeated_key_is_noticed_inside_a_string():
    call = {"name": "weigh", "arguments": '{"hive": 3, "hive": 4}'}
    assert "'hive' is repeated" in convert(QUESTION, ANSWER | {"tool_calls": [call]}).skip_reason


def test_a_null_in_an_answer_from_parquet_needs_a_choice(tmp_path):
    rows = [{"instruction": "Who?", "output": {"hive": 1, "phone": phone}} for phone in ("5", None)]
    path = write_parquet(tmp_path / "a.parquet", rows)
    with pytest.raises(DataError, match=r"row 2: .*nulls=keep.*nulls=drop"):
        read(path)
    assert read(path, "nulls=keep")[1].values == normalize_row(rows[1], "").values
    assert read(path, "nulls=drop")[1].answer == '{"hive": 1}'


def test_the_padding_of_parquet_is_dropped_except_in_required_arguments(tmp_path):
    def row(name, arguments):
        schema = {"properties": {key: {"type": "integer"} for key in arguments}}
        tool = {"name": name, "parameters": schema | {"required": list(arguments)}}
        call = {"type": "function", "function": {"name": name, "arguments": arguments}}
        chat = [QUESTION, {"role": "assistant", "tool_calls": [call]}, QUESTION, ANSWER | {"id": 7}]
        return {"messages": chat, "tools": [{"type": "function", "function": tool}]}

    rows = [row("weigh", {"hive": 3, "frame": None}), row("count", {"frame": 2, "farm": 1})]
    assert [each.values for each in read(write_parquet(tmp_path / "a.parquet", rows))] == rows


def test_a_map_is_an_object_and_column_names_are_unique(tmp_path):
    output = pa.array([[("hive", 3)]], pa.map_(pa.string(), pa.int64()))
    pq.write_table(pa.table({"instruction": ["Who?"], "output": output}), tmp_path / "a.parquet")
    assert read(tmp_path)[0].answer == '{"hive": 3}'
    pq.write_table(pa.table([["a"], ["b"]], names=["text", "text"]), tmp_path / "a.parquet")
    with pytest.raises(DataError, match="the same name"):
        read(tmp_path)


@pytest.mark.parametrize("open_writer", [pa.ipc.new_file, pa.ipc.new_stream])
def test_both_formats_of_arrow_are_read(open_writer, tmp_path):
    table = pa.table({"text": [str(number) for number in range(250)]})
    options = pa.ipc.IpcWriteOptions(compression="lz4")
    with open_writer(tmp_path / "a.arrow", table.schema, options=options) as writer:
        writer.write_table(table, max_chunksize=120)
    assert [row.values for row in read(tmp_path)] == table.to_pylist()


POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 48211904\n"


@pytest.mark.parametrize(
    ("name", "contents", "cause"),
    [
        ("faq.csv", "prompt,completion\nCaf\xe9?,Open.", "UTF-8"),
        ("faq.json", '[{"text": "Caf\xe9"}, {"text": "b"}]', "UTF-8"),
        ("faq.json", '[{"text": "a"} {"text": ', "invalid JSON"),
        ("faq.csv", "Q,A\nWho?,Marta", "--columns"),
        ("faq.ods", "PK", "not supported"),
        ("faq.parquet", POINTER, "Git LFS"),
        ("faq.jsonl.gz", POINTER, "Git LFS"),
        ("book.txt", POINTER.replace("\n", "\r\n"), "Git LFS"),
        ("book.txt", "Caf\xe9", "UTF-8"),
    ],
)
def test_a_readable_file_does_not_hide_an_unreadable_one(name, contents, cause, tmp_path):
    if name == "book.txt":
        (tmp_path / "notes.txt").write_text("Bees.")
    else:
        write_jsonl(tmp_path / "chats.jsonl", [{"text": "Bees."}])
    (tmp_path / name).write_bytes(contents.encode("latin-1"))
    (tmp_path / "empty.csv").touch()
    with pytest.raises(DataError, match=f"(?s){name}: .*{cause}.*bad_rows=skip"):
        read(tmp_path)
    assert len(read(tmp_path, "bad_rows=skip")) == 1
