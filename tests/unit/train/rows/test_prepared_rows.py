"""Rows are learnt as the model writes them, or they are counted and named."""

import json
import re
from contextlib import closing
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
import trl
from tokenizers import Tokenizer
from tokenizers.processors import TemplateProcessing
from transformers import PreTrainedTokenizerFast

from decentra.config import ColumnMap, PeerConfig
from decentra.config.peer import EarlierData
from decentra.data.normalize import normalize_row
from decentra.data.readers import PASSAGE_CHARACTERS
from decentra.data.splits import count_held_out_rows
from decentra.errors import ConfigError, DataError
from decentra.models.hf.row_arguments import write_row_arguments
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE
from decentra.train import PreparedRows, Run
from decentra.train.rows import batches
from decentra.train.rows.encoding import IGNORED_LABEL, EncodedRow, RowEncoder
from decentra.train.rows.inspection import decode_parts
from decentra.train.rows.order import shuffled_rows
from decentra.train.rows.preparation import prepare_rows
from decentra.train.rows.rendering import ChatLayouts, ChatRenderer
from tests.support.adapters import save_adapter
from tests.support.chat_templates import (
    EOS,
    FAMILIES,
    OWN_STOP_TOKENS,
    STOP_TOKENS,
    TOKENIZER_JSON,
    encoder_of,
)
from tests.support.chats import write_jsonl
from tests.support.pretrained import pretrained
from tests.support.trainers import tiny_scratch_run
from tests.support.without_host import fetch, finetuning_run


def user(content: str) -> dict[str, Any]:
    return {"role": "user", "content": content}


def assistant(content: str | None, **fields: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **fields}


def trained_parts(tokenizer: Any, row: dict[str, Any]) -> list[str]:
    return [part.text for part in decode_parts(tokenizer, row, 10_000) if part.is_trained]


CHAT = [user("Who?"), assistant("Marta."), user("Where?"), assistant("North.")]
CALL = {"type": "function", "function": {"name": "count", "arguments": '{"farm": "north"}'}}
TOOL_CHAT = [
    user("How many?"),
    assistant(None, tool_calls=[CALL]),
    {"role": "tool", "content": "12"},
    assistant("Twelve."),
]


# ---------------------------------------------------------------- templates of real models


def encode(template: str, row: dict[str, Any]) -> tuple[EncodedRow, list[str]]:
    """Returns a row under a template that TRL ships, and its trained parts in the chat's order."""
    path = Path(trl.__file__).parent / "chat_templates" / f"{template}.jinja"
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(TOKENIZER_JSON),
        bos_token="<|im_start|>",
        eos_token=EOS,
        chat_template=path.read_text() if template.isidentifier() else template,
    )
    encoder = RowEncoder(tokenizer, OWN_STOP_TOKENS.get(template, STOP_TOKENS))
    encoded = encoder.encode(normalize_row(row, "a row"))
    parts = []
    for sequence in reversed(encoded.sequences):
        parts += trained_parts(tokenizer, sequence)
    return encoded, parts


@pytest.mark.parametrize(
    ("template", "form"),
    [
        ("qwen2_5", "{}<|im_end|>"),
        ("llama3", "{}<|eot_id|>"),
        ("gemma3", "{}<end_of_turn>"),
        ("phi3", "{}<|end|>"),
        pytest.param(PLAIN_TEMPLATE, " {}" + EOS, id="plain"),
    ],
)
def test_exactly_the_answers_and_their_stop_tokens_are_trained(template: str, form: str) -> None:
    encoded, parts = encode(template, {"messages": CHAT})
    assert parts == [form.format("Marta."), form.format("North.")]
    assert len(encoded.sequences) == 1


def test_an_answer_gets_a_stop_token_if_the_template_has_none() -> None:
    template = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    template += "{{ 'assistant:' if add_generation_prompt }}"
    assert encode(template, {"messages": CHAT})[1] == [f" Marta.{EOS}", f" North.{EOS}"]
    assert all(part.endswith("<|user|>") for part in encode("glm4moe", {"messages": CHAT})[1])


def test_an_answer_may_repeat_the_question_or_hold_a_stop_token() -> None:
    chat = [user("user"), assistant("user"), user("Quote it."), assistant("<|end|> it is")]
    assert encode("qwen2_5", {"messages": chat})[1] == ["user<|im_end|>", "<|end|> it is<|im_end|>"]


@pytest.mark.parametrize("template", ["qwen2_5", "qwen3", "llama3_1", "deepseekv3", "gptoss"])
def test_arguments_are_learnt_as_an_object_and_results_are_not_learnt(template: str) -> None:
    _, (call, answer) = encode(template, {"messages": TOOL_CHAT})
    assert '{"farm": "north"}' in call
    assert "Twelve." in answer
    assert "12" not in call + answer


def test_calls_get_ids_if_the_template_demands_them() -> None:
    _, (call, _) = encode("muse_spark", {"messages": TOOL_CHAT})
    assert "north" in call


def test_sharegpt_calls_equal_those_of_openai() -> None:
    turns = {
        "human": "How many?",
        "function_call": '{"name": "count", "arguments": {"farm": "north"}}',
        "observation": "12",
        "gpt": "Twelve.",
    }
    conversation = [{"from": role, "value": value} for role, value in turns.items()]
    sharegpt = {"conversations": conversation, "tools": '[{"name": "count"}]'}
    openai = {"messages": TOOL_CHAT, "tools": [{"type": "function", "function": {"name": "count"}}]}
    assert encode("qwen2_5", sharegpt) == encode("qwen2_5", openai)


@pytest.mark.parametrize("template", ["qwen3", "gptoss", "deepseek_r1_distill"])
def test_the_reasoning_of_every_turn_is_learnt(template: str) -> None:
    chat = [
        *[user("A?"), assistant("One.", reasoning_content="First thought")],
        *[user("B?"), assistant("Two.", thinking="Second thought")],
        *[user("C?"), assistant("<think>Third thought</think>Three.")],
    ]
    _, parts = encode(template, {"messages": chat})
    for part, thought in zip(parts, ["First", "Second", "Third"], strict=True):
        assert part.count(f"{thought} thought") == 1


def test_what_a_template_drops_or_rejects_is_named() -> None:
    def reason(template: str, chat: list[dict[str, Any]]) -> str:
        return str(encode(template, {"messages": chat})[0].skip_reason)

    assert "drops a tool call" in reason(PLAIN_TEMPLATE, TOOL_CHAT)
    assert "role 'critic'" in reason("qwen2_5", [{"role": "critic", "content": "a"}, *CHAT])
    assert "roles must alternate" in reason("gemma3", [user("Hello?"), *CHAT])
    assert "no answer" in reason("qwen2_5", [user("Hello?")])

    assert "ignore=reasoning" in reason("phi3", [user("A?"), assistant("One.", thinking="Hm")])
    encoded, _ = encode("phi3", {"messages": CHAT, "tools": [{"name": "count"}]})
    assert "no place for the column 'tools'" in str(encoded.skip_reason)
    system = {"role": "system", "content": 'You may call {"name": "count"}.'}
    encoded, _ = encode("phi3", {"messages": [system, *CHAT], "tools": [{"name": "count"}]})
    assert [note.split()[1] for note in encoded.notes] == ["tools"]


@pytest.mark.parametrize("family", FAMILIES)
def test_the_layout_of_plain_chats_gives_the_same_text_and_spans(family: str) -> None:
    encoder = encoder_of(family)
    layouts: ChatLayouts = {}
    contents = ("Yes.", "assistant", "a\n", "_content0_", "<b> & {{ c }}", "a</think>b")
    for content in (*contents, " Yes.", " No.", "\nYes.", "\n\n  a b ", "\u3000a"):
        for chat in (CHAT[:2], CHAT, CHAT[:3]):
            chat = [message | {"content": content} for message in chat]
            plain = ChatRenderer(encoder.tokenizer, encoder.stop_tokens, {}, layouts)
            other = ChatRenderer(encoder.tokenizer, encoder.stop_tokens, {"unused": 1})
            assert (plain.render(chat), plain.notes) == (other.render(chat), other.notes)
    assert any(layouts.values()) or family not in ("smollm2", "llama3", "gemma3")


@pytest.mark.parametrize("indent", ["", " ", "\n\n"])
def test_a_plain_chat_is_rendered_once(indent: str, monkeypatch: pytest.MonkeyPatch) -> None:
    encoder = encoder_of("smollm2")
    chat = [message | {"content": indent + message["content"]} for message in CHAT]
    row = normalize_row({"messages": chat}, "")
    first = encoder.encode(row)
    render = Mock(wraps=encoder.tokenizer.apply_chat_template)
    monkeypatch.setattr(encoder.tokenizer, "apply_chat_template", render)
    assert encoder.encode(row) == first
    assert render.call_count == 1


def test_a_turn_that_is_dropped_for_its_text_is_noticed_after_other_chats() -> None:
    encoder = encoder_of("plain")
    encoder.tokenizer.chat_template = (
        "{% for m in messages if 'Where' not in m.content %}"
        "{{ m.content }}{{ eos_token }}{% endfor %}"
    )
    chats = [CHAT[:2], CHAT[2:]]
    kept, dropped = (encoder.encode(normalize_row({"messages": chat}, "")) for chat in chats)
    assert kept.sequences
    assert "drops text of the role 'user'" in str(dropped.skip_reason)


@pytest.mark.parametrize("fill_token", [None, "<FILL_ME>"])
def test_rows_are_encoded_alike_together_and_alone(
    fill_token: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoder = encoder_of("qwen3")
    monkeypatch.setattr(encoder.tokenizer, "fill_token", fill_token, raising=False)
    thoughts = [user("A?"), assistant("One.", thinking="Hm")] * 2
    raw_rows = [
        {"messages": thoughts},
        {"unknown": 1},
        {"text": "Hive <FILL_ME> nine"},
        {"messages": [user("Hello?")]},
        {"prompt": "Who? ", "completion": "Marta."},
        {"messages": CHAT},
    ]
    rows = [normalize_row(raw, "") for raw in raw_rows]
    together = encoder.encode_rendered([encoder.render(row) for row in rows])
    assert together == [encoder.encode(row) for row in rows]
    assert [len(row.sequences) for row in together[:5]] == [2, 0, 1, 0, 1]


def test_parallel_batches_keep_the_order_and_leave_no_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("FIRST_BATCH_CHARACTERS", "BATCH_CHARACTERS"):
        monkeypatch.setattr(batches, name, 2 * batches.MIN_ROW_CHARACTERS)
    encoder = encoder_of("plain")
    rows = [normalize_row({"text": f"Hive {number}"}, "") for number in range(9)]
    children = psutil.Process().children()
    encoded = list(batches.encode_rows(rows, encoder, tmp_path))
    assert encoded == [(row, encoder.encode(row)) for row in rows]
    with closing(batches.encode_rows(rows, encoder, tmp_path)) as unfinished:
        assert list(islice(unfinished, 3)) == encoded[:3]
    assert psutil.Process().children() == children


# ---------------------------------------------------------------- from files to TRL


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    root = tmp_path_factory.mktemp("rows")
    return fetch(finetuning_run(root, pretrained(root / "source")))


def prepare(run: Run, folder: Path, rows: list[Any], **own: Any) -> PreparedRows:
    path = folder / "a.jsonl"
    path.write_text("\n\n".join(map(json.dumps, rows)))
    return run.prepare_rows([path], own, ColumnMap(bad_rows="skip"))


def decode(run: Run, rows: Any) -> list[str]:
    return [run.tokenizer().decode(row["input_ids"]) for row in rows]


def numbered_chats(num_rows: int) -> list[dict[str, Any]]:
    return [{"messages": [user(f"{number}?"), assistant("Yes.")]} for number in range(num_rows)]


def test_rows_that_are_left_out_or_cut_are_named_by_line(run: Run, tmp_path: Path) -> None:
    rows = [
        {"messages": CHAT[:2], "chat_template_kwargs": {"enable_thinking": False}},
        {"messages": TOOL_CHAT},
        {"messages": [user("Who?"), assistant("word " * 99)]},
        {"messages": [user("word " * 99), assistant("Marta.")]},
        "damaged",
    ]
    prepared = prepare(run, tmp_path, rows, max_length=64)
    report = str(prepared.report).replace(f"{tmp_path}/", "")
    assert "rows: 5 read, 3 left out, 1 truncated" in report
    assert "drops a tool call (a.jsonl, line 3)" in report
    assert (
        "longer than 64 tokens; set the limit with --sft max_length=N (a.jsonl, line 5)" in report
    )
    assert "no answer within 64 tokens" in report
    assert 'not an object, such as {"messages": [...]} (a.jsonl, line 9)' in report
    assert len(prepared.train) == 2
    assert len(prepared.train[1]["input_ids"]) == 64

    with pytest.raises(DataError, match=r"(?s)no usable training rows.*drops a tool call"):
        prepare(run, tmp_path, [{"messages": TOOL_CHAT}])


@pytest.mark.parametrize(
    ("row", "own", "expected"),
    [
        ({"messages": CHAT}, {}, ["Marta.<|eot|>", "North.<|eot|>"]),
        ({"prompt": CHAT[:3], "completion": CHAT[3:]}, {}, ["North.<|eot|>"]),
        ({"prompt": "1+1=", "completion": "2"}, {}, [f"2{EOS}"]),
        ({"prompt": "1+1=", "completion": "2"}, {"assistant_only_loss": False}, [f"1+1=2{EOS}"]),
        ({"text": "Bees."}, {"assistant_only_loss": True}, [f"Bees.{EOS}"]),
    ],
)
def test_the_trained_part_of_each_kind_of_row(
    row: dict[str, Any], own: dict[str, Any], expected: list[str], run: Run, tmp_path: Path
) -> None:
    prepared = prepare(run, tmp_path, [row], **own)
    assert trained_parts(run.tokenizer(), prepared.train[0]) == expected


@pytest.mark.parametrize(
    "own",
    [{}, {"assistant_only_loss": True}, {"assistant_only_loss": False}, {"packing": True}],
    ids=str,
)
def test_the_labels_reach_training_and_evaluation(
    own: dict[str, Any], run: Run, tmp_path: Path
) -> None:
    rows = prepare(run, tmp_path, [{"messages": CHAT}], **own).train
    trainer = trl.SFTTrainer(
        run.model(bits=32),
        trl.SFTConfig(**run.arguments(rows, own | {"use_cpu": True})),
        train_dataset=rows,
        eval_dataset=rows,
        processing_class=run.tokenizer(),
    )
    for loader in (trainer.get_train_dataloader(), trainer.get_eval_dataloader()):
        labels_BT = next(iter(loader))["labels"]
        trained = run.tokenizer().decode(labels_BT[labels_BT != IGNORED_LABEL])
        if own.get("assistant_only_loss") is False:
            assert trained == run.tokenizer().apply_chat_template(CHAT, tokenize=False)
        else:
            assert trained == "Marta.<|eot|>North.<|eot|>"


def test_another_template_holds_out_the_same_rows(run: Run, tmp_path: Path) -> None:
    """Some templates write today's date. This one also shows that numbers keep their digits."""
    numbers = [0.3, 37.7749, 1e-12, 10**30]
    chats = numbered_chats(200)
    other_run = Run(run.folder, run.manifest)
    other_run.tokenizer().chat_template = "{{ numbers }}" + PLAIN_TEMPLATE
    rows = [chat | {"chat_template_kwargs": {"numbers": numbers}} for chat in chats]

    texts = decode(run, prepare(run, tmp_path, rows).held_out)
    other_texts = decode(run, prepare(other_run, tmp_path, rows[::-1]).held_out)
    questions = re.findall(r"\d+\?", "".join(texts))
    assert len(questions) == 20
    assert re.findall(r"\d+\?", "".join(other_texts)) == questions
    assert other_texts[0].startswith(str(numbers))


def test_a_token_without_an_embedding_never_reaches_the_device(run: Run, tmp_path: Path) -> None:
    wider_run = Run(run.folder, run.manifest)
    extra_tokens = [f"<extra{number}>" for number in range(run.manifest.model.size.vocab_size)]
    wider_run.tokenizer().add_tokens(extra_tokens)
    prepared = prepare(wider_run, tmp_path, [{"text": "Bees."}, {"text": extra_tokens[-1]}])
    assert len(prepared.train) == 1
    assert "outside the model's vocabulary" in str(prepared.report)


def test_no_file_holds_the_prepared_rows(run: Run, tmp_path: Path) -> None:
    paths_before = set(run.folder.parent.rglob("*"))
    prepared = prepare(run, tmp_path, numbered_chats(120), packing=True)
    assert prepared.train.cache_files == []
    assert set(run.folder.parent.rglob("*")) == paths_before


# ---------------------------------------------------------------- BOS and EOS

BOS = "<|im_start|>"


def marking_encoder(form: str, **settings: Any) -> RowEncoder:
    """Returns an encoder whose tokenizer adds special tokens in this form."""
    backend = Tokenizer.from_str(TOKENIZER_JSON)
    backend.add_special_tokens([BOS, EOS])
    marks = [(token, backend.token_to_id(token)) for token in (BOS, EOS)]
    backend.post_processor = TemplateProcessing(single=form, special_tokens=marks)
    template = "{{ bos_token }}{% for message in messages %}{{ message.content }}{% endfor %}"
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token=BOS, eos_token=EOS, chat_template=template
    )
    return RowEncoder(tokenizer, [EOS], **settings)


@pytest.mark.parametrize("form", [f"{BOS} $A", f"{BOS} $A {EOS}"])
@pytest.mark.parametrize(("start", "end"), [("", ""), (BOS, EOS), (BOS, f"{EOS}\n")])
def test_a_row_has_one_bos_and_one_eos(form: str, start: str, end: str) -> None:
    encoder = marking_encoder(form)
    for raw in (
        {"text": f"{start}1+1=2{end}"},
        {"prompt": f"{start}1+1=", "completion": f"2{end}"},
        {"messages": [user(f"{start}1+1="), assistant(f"2{end}")]},
    ):
        (sequence,) = encoder.encode(normalize_row(raw, "a row")).sequences
        assert encoder.tokenizer.decode(sequence["input_ids"]) == f"{BOS}1+1=2{EOS}", raw
        assert sequence["labels"][-1] == encoder.tokenizer.eos_token_id


def test_a_text_file_is_one_document_however_long(tmp_path: Path) -> None:
    book = "The bees are well.\n" * (PASSAGE_CHARACTERS // 8)
    (tmp_path / "a.txt").write_text(book)
    (tmp_path / "b.txt").write_text("A note.")
    encoder = marking_encoder(f"{BOS} $A", max_length=10_000, joins_documents=False)
    tokens = chain.from_iterable(prepare_rows([tmp_path], encoder, tmp_path).train["input_ids"])
    assert encoder.tokenizer.decode(list(tokens)) == f"{BOS}{book}{EOS}{BOS}A note.{EOS}"


# ---------------------------------------------------------------- packing and held-out rows


@pytest.mark.parametrize("strategy", ["bfd", "bfd_split", "wrapped"])
def test_packed_chats_stay_whole_within_max_length(strategy: str, run: Run, tmp_path: Path) -> None:
    rows = [*numbered_chats(40), {"messages": [user("Who?"), assistant("word " * 200)]}]
    unpacked = prepare(run, tmp_path, rows, max_length=100)
    packed = prepare(run, tmp_path, rows, max_length=100, packing=True, packing_strategy=strategy)
    chats = []
    for row in packed.train:
        assert len(row["input_ids"]) <= 100
        tokens = iter(row["input_ids"])
        chats += [list(islice(tokens, length)) for length in row["seq_lengths"]]
    assert sorted(chats) == sorted(unpacked.train["input_ids"])
    assert len(packed.train) < len(unpacked.train)
    assert packed.report.num_cut == 1


@pytest.mark.parametrize("overrides", [{}, {"packing": False}, {"packing": True}], ids=str)
def test_long_texts_lose_no_token(overrides: dict[str, Any], run: Run, tmp_path: Path) -> None:
    texts = ["word " * 99, "Bees."]
    prepared = prepare(
        run, tmp_path, [{"text": text} for text in texts], max_length=64, **overrides
    )
    assert max(map(len, prepared.train["input_ids"])) == 64
    assert sorted("".join(decode(run, prepared.train))) == sorted(EOS.join(texts) + EOS)


def test_a_tenth_is_held_out_from_fifty_rows_on() -> None:
    assert [count_held_out_rows(size) for size in (49, 50, 200, 10**6)] == [0, 5, 20, 64]


def test_all_rows_are_learnt_with_other_validation_rows_or_by_heart(
    run: Run, tmp_path: Path
) -> None:
    usual = prepare(run, tmp_path, numbered_chats(60))
    assert "6 rows are held out" in usual.held_out_notice
    data = [tmp_path / "a.jsonl"]
    validation = write_jsonl(tmp_path / "b.jsonl", numbered_chats(70)[58:])
    own = run.prepare_rows(data, {}, eval_data=[validation])
    assert (len(own.train), len(own.held_out)) == (58, 12)
    assert own.held_out.column_names == usual.held_out.column_names
    assert "2 rows of --data are validation rows, and are excluded" in own.held_out_notice

    by_heart = replace(run, manifest=run.manifest.model_copy(update={"memorise": True}))
    for prepared in (run.prepare_rows(data, {}, None, ["none"]), by_heart.prepare_rows(data, {})):
        assert (len(prepared.train), prepared.held_out) == (60, None)


def prepare_version(run: Run, *data: Path, **settings: tuple[str, ...]) -> PreparedRows:
    peer = PeerConfig(data=tuple(map(str, data)), **settings)
    return run.prepare_rows(peer.data, {}, None, peer.eval_data, peer.earlier)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["chats", "text"])
def test_no_version_is_validated_on_rows_that_any_version_trained_on(
    run: Run, tmp_path: Path, kind: str
) -> None:
    rows = numbered_chats(180)
    if kind == "text":
        rows = [{"text": f"{number} " * 120} for number in range(100, 280)]
    files = [write_jsonl(tmp_path / f"{n}.jsonl", rows[: 60 * n]) for n in (1, 2, 3)]
    earlier = (f"v1={files[0]}", f"v2={files[1]}")
    versions = [prepare_version(run, files[n], earlier_data=earlier[:n]) for n in range(3)]
    held_out = [decode(run, version.held_out) for version in versions]
    assert {name: decode(run, each) for name, each in versions[2].earlier_sets.items()} == {
        "v1": held_out[0],
        "v2": held_out[1],
    }

    def numbers_in(texts: list[str]) -> set[str]:
        return set(re.findall(r"\d+(?=\?)|\b\d{3}\b", "\n".join(texts)))

    validated = numbers_in(list(chain(*held_out)))
    trained = numbers_in([text for version in versions for text in decode(run, version.train)])
    assert validated
    assert validated.isdisjoint(trained)
    assert len(validated | trained) == len(rows)


def test_an_earlier_validation_file_is_used_whole_and_never_trained_on(
    run: Run, tmp_path: Path
) -> None:
    new = write_jsonl(tmp_path / "new.jsonl", numbered_chats(10))
    old = write_jsonl(tmp_path / "old.jsonl", numbered_chats(14)[8:])
    prepared = prepare_version(run, new, earlier_eval_data=(f"v1={old}",))
    assert (len(prepared.train), len(prepared.earlier_sets["v1"])) == (8, 6)
    with pytest.raises(DataError, match=r"too few rows.*--earlier-eval-data v1=PATH"):
        prepare_version(run, new, earlier_data=(f"v1={old}",))
    with pytest.raises(DataError, match="no rows are left to train on"):
        prepare_version(run, old, earlier_eval_data=(f"v1={old}",))
    older = replace(run, manifest=run.manifest.model_copy(update={"format": 13}))
    with pytest.raises(ConfigError, match="keeps format 13"):
        prepare_version(older, new, earlier_eval_data=(f"v1={old}",))


def test_a_run_that_memorises_trains_on_its_earlier_sets(run: Run, tmp_path: Path) -> None:
    facts = write_jsonl(tmp_path / "facts.jsonl", numbered_chats(60))
    memorising = replace(run, manifest=run.manifest.model_copy(update={"memorise": True}))
    prepared = prepare_version(memorising, facts, earlier_data=(f"v1={facts}",))
    assert (len(prepared.train), len(prepared.earlier_sets["v1"])) == (60, 6)


@pytest.mark.slow
def test_earlier_text_needs_the_windows_of_the_previous_version(tmp_path: Path) -> None:
    previous = save_adapter(pretrained(tmp_path / "source"))
    write_row_arguments(previous, {"max_length": 64})
    run = fetch(finetuning_run(tmp_path, previous, settings={"sft": {"max_length": 128}}))
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": str(list(range(5000)))}])
    with pytest.raises(ConfigError, match=r"uses 128.*--sft max_length=64"):
        prepare_version(run, text, earlier_data=(f"v1={text}",))
    earlier = [EarlierData("v1", (str(text),))]
    assert run.prepare_rows([text], {"max_length": 64}, earlier=earlier).earlier_sets
    same = fetch(finetuning_run(tmp_path / "same", previous))
    assert prepare_version(same, text, earlier_data=(f"v1={text}",)).earlier_sets

    chats = write_jsonl(tmp_path / "chats.jsonl", numbered_chats(60))
    assert prepare_version(run, chats, earlier_data=(f"v1={chats}",)).earlier_sets


@pytest.mark.parametrize("value", ["old.jsonl", "v1=", "=old.jsonl", "a/b=c", "<b>=c", "v1\n=c"])
def test_earlier_data_needs_a_plain_name(value: str) -> None:
    with pytest.raises(ValueError, match="expected NAME=PATH"):
        PeerConfig(data=("new.jsonl",), earlier_data=(value,))


def test_a_folder_with_splits_does_not_validate_on_its_training_rows(
    run: Run, tmp_path: Path
) -> None:
    for name in ("train.jsonl", "validation.jsonl"):
        write_jsonl(tmp_path / name, numbered_chats(4))
    with pytest.raises(DataError, match=r"specify the file to evaluate on, such as .*validation"):
        run.prepare_rows([tmp_path], {}, eval_data=[tmp_path])


def test_no_copy_of_a_held_out_row_is_trained_on(run: Run, tmp_path: Path) -> None:
    prepared = prepare(run, tmp_path, numbered_chats(120) * 2)
    assert (len(prepared.train), len(prepared.held_out)) == (216, 12)
    assert set(decode(run, prepared.train)).isdisjoint(decode(run, prepared.held_out))
    assert prepare(run, tmp_path, numbered_chats(8) * 20).held_out is None


def test_a_tenth_of_a_short_book_is_held_out(run: Run, tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text(
        "".join(f"Hive {number} is well.\n" for number in range(1500))
    )
    prepared = run.prepare_rows([tmp_path], {"max_length": 256})
    assert len(prepared.held_out) == (len(prepared.train) + len(prepared.held_out)) // 10
    assert list(run.prepare_rows([tmp_path], {"max_length": 256}).held_out) == list(
        prepared.held_out
    )


# ---------------------------------------------------------------- data that changes between starts


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [{}, {"packing": True}], ids=str)
@pytest.mark.parametrize("is_text", [False, True])
def test_rows_keep_their_places_when_the_data_changes(
    is_text: bool, overrides: dict[str, Any], run: Run, tmp_path: Path
) -> None:
    rows = numbered_chats(600)
    if is_text:
        rows = [{"text": f"{number}? " + "bee " * (2 + number % 9)} for number in range(600)]

    def numbers_in(sequences: Any) -> set[str]:
        return set(re.findall(r"\d+\?", " ".join(decode(run, sequences))))

    def split(rows: list[Any]) -> list[set[str]]:
        """Returns the rows in the first half of the second epoch, and the held-out ones."""
        prepared = prepare(run, tmp_path, rows, max_length=128, **overrides)
        stream = shuffled_rows(prepared.train, seed=7, first_row=len(prepared.train))
        return [numbers_in(islice(stream, len(prepared.train) // 2)), numbers_in(prepared.held_out)]

    before = split(rows[1:])
    assert split(rows[:0:-1]) == before
    for changed_rows in (rows, rows[2:], [rows[300], *rows[1:]]):
        for old, new in zip(before, split(changed_rows), strict=True):
            assert len(old & new) > 0.85 * len(old)  # a new shuffle would keep at most half


def test_copies_of_a_row_are_spread_over_the_epoch(run: Run, tmp_path: Path) -> None:
    train = prepare(run, tmp_path, numbered_chats(4) * 25).train
    texts = decode(run, islice(shuffled_rows(train, seed=7, first_row=0), 100))
    assert len(set(texts[:25])) == 4
    assert texts.count(texts[0]) == 25


@pytest.mark.parametrize("overrides", [{}, {"packing": True}], ids=str)
def test_the_default_length_follows_the_rows(overrides: dict[str, Any], tmp_path: Path) -> None:
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "base")))
    chats = [CHAT, [user("Who?"), assistant("x y " * 400 + "The end.")]]
    data = write_jsonl(tmp_path / "chats.jsonl", [{"messages": chat} for chat in chats])

    rows = run.prepare_rows([data], overrides).train

    longest = max(map(len, rows["input_ids"]))
    assert 1024 < longest <= run.arguments(rows, overrides)["max_length"]
    assert any("The end.<|eot|>" in text for text in decode(run, rows))
    plan = run.plan(rows, overrides)
    assert plan.workload.step_tokens == plan.micro_batch_size * longest
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": "x y " * 1000}])
    assert max(map(len, run.prepare_rows([text], overrides).train["input_ids"])) == 1024


@pytest.mark.parametrize("long_turn", [0, 1], ids=["question", "answer"])
def test_one_row_beyond_the_context_requires_a_choice(long_turn: int, tmp_path: Path) -> None:
    base = pretrained(tmp_path / "base", max_position_embeddings=128)
    run = fetch(finetuning_run(tmp_path, base))
    long_chat = [user("Who?"), assistant("Marta.")]
    long_chat[long_turn]["content"] = "x y " * 100
    chats = [CHAT, CHAT, long_chat]
    data = write_jsonl(tmp_path / "chats.jsonl", [{"messages": chat} for chat in chats])

    with pytest.raises(DataError, match=r"1 of 3 rows .* line 3.*--sft max_length=128"):
        run.prepare_rows([data], {})
    report = run.prepare_rows([data], {"max_length": 128}).report
    assert report.num_cut + report.num_left_out == 1


def test_a_derived_pretraining_length_truncates_no_answer(tmp_path: Path) -> None:
    run = tiny_scratch_run(tmp_path / "derived")
    window = run.manifest.max_length
    answer = "x" * 2 * window
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "Who?", "completion": answer}])
    assert answer in decode(run, run.prepare_rows([data], {}).train)[0]
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": answer}])
    assert max(map(len, run.prepare_rows([text], {}).train["input_ids"])) == window

    assert run.prepare_rows([data], {"max_length": window}).report.num_cut == 1
    chosen = tiny_scratch_run(tmp_path / "chosen", f"sft.max_length={window}")
    assert chosen.prepare_rows([data], {}).report.num_cut == 1


def test_a_run_of_format_13_keeps_its_length_but_may_not_cut_most_rows(tmp_path: Path) -> None:
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "base")))
    run = replace(run, manifest=run.manifest.model_copy(update={"format": 13, "sft": {}}))
    long_text = "x y " * 400
    chats = [CHAT, [user("Who?"), assistant(long_text)], [user(long_text), assistant("No.")]]
    rows = [{"messages": chat} for chat in chats]
    mostly_long = write_jsonl(tmp_path / "long.jsonl", rows)
    with pytest.raises(DataError, match=r"2 of 3 rows are longer.*--sft max_length=1024"):
        run.prepare_rows([mostly_long], {})
    assert run.prepare_rows([mostly_long], {"max_length": 1024}).report.num_cut == 1
    half_long = write_jsonl(tmp_path / "half.jsonl", rows[:2])
    assert run.prepare_rows([half_long], {}).report.num_cut == 1
