"""Rows are learnt as the model writes them, or they are counted and named."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trl
from tokenizers import Tokenizer
from transformers import PreTrainedTokenizerFast

from decentra.data.normalize import MESSAGES, normalize_row
from decentra.errors import DataError
from decentra.hf.tokenizer import PLAIN_TEMPLATE
from decentra.recipes import PreparedRows, Run, hold_out
from decentra.recipes.encoding import IGNORED_LABEL, EncodedRow, RowEncoder
from decentra.recipes.rows import decode_parts
from tests.unit.pretrained import pretrained
from tests.unit.runs.without_host import fetch, finetuning_run
from tests.unit.tokenizer import train_tokenizer

EOS = "<|endoftext|>"
STOP_TOKENS = [EOS, "<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|end|>", "<|user|>"]
TOKENIZER_JSON = train_tokenizer()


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
    encoded = RowEncoder(tokenizer, STOP_TOKENS).encode(normalize_row(row, MESSAGES, is_chat=True))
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

    chat = [user("A?"), assistant("One.", thinking="Hm")]
    encoded, _ = encode("phi3", {"messages": chat, "tools": [{"name": "count"}]})
    assert [note.split()[1] for note in encoded.notes] == ["reasoning", "tools"]


# ---------------------------------------------------------------- from files to TRL


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    root = tmp_path_factory.mktemp("rows")
    return fetch(finetuning_run(root, pretrained(root / "source")))


def prepare(run: Run, folder: Path, rows: list[Any], **own: Any) -> PreparedRows:
    path = folder / "a.jsonl"
    path.write_text("\n\n".join(map(json.dumps, rows)))
    return run.prepare_rows([path], own)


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
    assert "rows: 5 read, 3 left out, 1 cut" in report
    assert "drops a tool call (a.jsonl, line 3)" in report
    assert "longer than 64 tokens, which --sft max_length=N changes (a.jsonl, line 5)" in report
    assert "no answer within 64 tokens" in report
    assert "damaged (a.jsonl, line 9)" in report
    assert len(prepared.rows) == 2
    assert len(prepared.rows[1]["input_ids"]) == 64

    with pytest.raises(DataError, match=r"(?s)no row can be trained on.*drops a tool call"):
        prepare(run, tmp_path, [{"messages": TOOL_CHAT}])


@pytest.mark.parametrize(
    ("row", "own", "expected"),
    [
        ({"messages": CHAT}, {}, ["Marta.<|eot|>", "North.<|eot|>"]),
        ({"prompt": CHAT[:3], "completion": CHAT[3:]}, {}, ["North.<|eot|>"]),
        ({"prompt": "1+1=", "completion": "2"}, {}, [f"2{EOS}"]),
        ({"prompt": "1+1=", "completion": "2"}, {"assistant_only_loss": False}, [f"1+1=2{EOS}"]),
        ({"text": "Bees."}, {"assistant_only_loss": True}, [f"Bees.{EOS}"]),
        ({"body": "Bees.", "text": "no"}, {"dataset_text_field": "body"}, [f"Bees.{EOS}"]),
    ],
)
def test_the_trained_part_of_each_kind_of_row(
    row: dict[str, Any], own: dict[str, Any], expected: list[str], run: Run, tmp_path: Path
) -> None:
    prepared = prepare(run, tmp_path, [row], **own)
    assert trained_parts(run.tokenizer(), prepared.rows[0]) == expected


@pytest.mark.parametrize(
    "own",
    [{}, {"assistant_only_loss": True}, {"assistant_only_loss": False}, {"packing": True}],
    ids=str,
)
def test_the_labels_reach_training_and_evaluation(
    own: dict[str, Any], run: Run, tmp_path: Path
) -> None:
    rows = prepare(run, tmp_path, [{"messages": CHAT}], **own).rows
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
    chats = [{"messages": [user(f"{number}?"), assistant("Yes.")]} for number in range(600)]
    other_run = Run(run.folder, run.manifest)
    other_run.tokenizer().chat_template = "{{ numbers }}" + PLAIN_TEMPLATE
    rows = [chat | {"chat_template_kwargs": {"numbers": numbers}} for chat in chats]

    _, held_out = hold_out(prepare(run, tmp_path, rows).rows)
    _, other_held_out = hold_out(prepare(other_run, tmp_path, rows).rows)
    assert list(held_out["digest"]) == list(other_held_out["digest"])
    assert run.tokenizer().decode(other_held_out[0]["input_ids"]).startswith(str(numbers))


def test_a_token_without_an_embedding_never_reaches_the_device(run: Run, tmp_path: Path) -> None:
    wider_run = Run(run.folder, run.manifest)
    extra_tokens = [f"<extra{number}>" for number in range(run.manifest.model.size.vocab_size)]
    wider_run.tokenizer().add_tokens(extra_tokens)
    prepared = prepare(wider_run, tmp_path, [{"text": "Bees."}, {"text": extra_tokens[-1]}])
    assert len(prepared.rows) == 1
    assert "the model has no embedding" in str(prepared.report)
