"""A row that would teach something else than it says is left out, and many such rows stop a run."""

import re
from dataclasses import replace

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from decentra.cli.app import parse_columns
from decentra.config import PeerConfig
from decentra.config.prompt_format import PromptFormat
from decentra.data.normalize import normalize_row
from decentra.errors import DataError
from decentra.protocol import serialization
from decentra.protocol.evaluation import Work
from decentra.runs.creating.dataset_listing import list_dataset
from decentra.runs.peer_state import MANIFEST_FILE, WORK_FILE
from decentra.train.rows.clock import ROW_TIME
from decentra.train.rows.encoding import RowEncoder
from decentra.train.rows.inspection import decode_parts
from decentra.train.rows.prompts import encode_prompt
from decentra.train.rows.public import PublicRows
from tests.support.chats import chat, write_jsonl
from tests.support.drawn_chats import EOS, template_encoder
from tests.support.pretrained import pretrained
from tests.support.public_data import serve_files, write_parquet
from tests.support.without_host import fetch, finetuning_run, with_dataset

QUESTION = {"role": "user", "content": "Full?"}
ANSWER = {"role": "assistant", "content": "Yes."}
CALL = {"id": "call_1", "function": {"name": "weigh", "arguments": {"hive": 3}}}
ASKING = {"role": "assistant", "content": "Wait.", "tool_calls": [CALL]}
TOOL_CHAT = [QUESTION, ASKING, {"role": "tool", "content": "41"}, ANSWER]
API_TOKEN = "hf_" + "AbCdEfGhIjKlMnOpQ" * 2


def with_template(text):
    encoder = template_encoder.__wrapped__("qwen2_5")
    encoder.tokenizer.chat_template = (
        f"{{% for m in messages %}}{{{{ m.role }}}}:{text}{{{{ eos_token }}}}{{% endfor %}}"
        "{{ 'assistant:' if add_generation_prompt }}"
    )
    return encoder


def encode(encoder, messages, columns=None):
    return encoder.encode(normalize_row({"messages": messages}, "a row", parse_columns(columns)))


def marked(encoder, messages, columns=None):
    """Returns the longest sequence as text, with the loss in brackets."""
    encoded = encode(encoder, messages, columns)
    assert encoded.skip_reason is None
    parts = decode_parts(encoder.tokenizer, encoded.sequences[0], 10_000)
    return "".join(f"[[{part.text}]]" if part.is_trained else part.text for part in parts)


# ---------------------------------------------------------------- ordinary exports


def test_a_text_may_resemble_a_tag():
    answer = ANSWER | {"content": "Use hive_turn0_weight.", "weight": 1}
    assert "[[Use hive_turn0_weight." in marked(template_encoder("qwen2_5"), [QUESTION, answer])


@pytest.mark.parametrize("name", ["llama3_1", "mistral_nemo"])
def test_whitespace_beside_a_call_is_not_text(name):
    blank, empty = (
        marked(template_encoder(name), [QUESTION, ASKING | {"content": content}])
        for content in ("\n\n", "")
    )
    assert blank == empty


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3"])
def test_reasoning_in_both_the_content_and_its_field_is_trained_once(name):
    encoder = template_encoder(name)
    answer = ANSWER | {"content": "<think>\nHm\n</think>\n\nYes."}
    repeated = answer | {"reasoning_content": "Hm"}
    assert marked(encoder, [QUESTION, repeated]) == marked(encoder, [QUESTION, answer])


def test_the_usual_keys_of_ollama_and_mistral_are_metadata():
    encoder = template_encoder("qwen2_5")
    result = TOOL_CHAT[2] | {"tool_name": "weigh", "status": "success"}
    messages = [QUESTION, ASKING, result, ANSWER | {"prefix": False}]
    assert marked(encoder, messages) == marked(encoder, TOOL_CHAT)
    assert "'prefix'" in encode(encoder, [QUESTION, ANSWER | {"prefix": True}]).skip_reason


# ---------------------------------------------------------------- keys and flags


@pytest.mark.parametrize(
    "flag", [{"weight": 0}, {"weight": "0"}, {"loss": False}, {"train": "False"}, {"masked": True}]
)
def test_a_flag_excludes_an_answer(flag):
    encoder = template_encoder("qwen2_5")
    messages = [QUESTION, ANSWER | {"content": "No."} | flag, QUESTION, ANSWER]
    assert re.findall(r"\[\[(.*?)<", marked(encoder, messages)) == ["Yes."]
    everything = replace(encoder, is_answers_only=False)
    assert "assistant_only_loss" in encode(everything, messages).skip_reason


@pytest.mark.parametrize("key", ["loss_weight", "loss_scale", "loss_mask"])
def test_a_turn_whose_loss_is_multiplied_by_zero_is_not_trained_on(key):
    wrong = {"role": "assistant", "content": "No.", key: 0.0}
    messages = [QUESTION | {key: 0.0}, wrong, QUESTION, ANSWER | {key: 1.0}]
    assert re.findall(r"\[\[(.*?)<", marked(template_encoder("qwen2_5"), messages)) == ["Yes."]


@pytest.mark.parametrize("name", ["qwen2_5", "qwen3", "deepseek_r1_distill"])
@pytest.mark.parametrize(
    "answer",
    [
        {"content": "<think>\nLet me"},
        {"content": "Sure. <think>\n```python\nweigh("},
        {"content": "<think>Hm</think>Well.\n<think>But"},
        {"content": "<think>Hm</think>\n"},
        {"content": " [THINK]Let me"},
        {"content": "<|begin_of_thought|>Let me"},
        {"content": "", "reasoning_content": "Let me"},
    ],
    ids=str,
)
def test_an_answer_that_was_cut_off_in_its_reasoning_is_left_out(name, answer):
    encoded = encode(template_encoder(name), [QUESTION, ANSWER | answer, QUESTION, ANSWER])
    assert "within its reasoning" in encoded.skip_reason
    assert encoded.keeps_place


def test_a_completion_must_close_the_reasoning_that_its_prompt_opens():
    def reason(completion):
        row = normalize_row({"prompt": "Full?<think>\n", "completion": completion}, "")
        return template_encoder("qwen3").encode(row).skip_reason

    assert "within its reasoning" in reason("Let me")
    assert reason("Hm\n</think>Yes.") is None


@pytest.mark.parametrize("text", ["Write <think> first.", "Use `<think>`.", "```\n<think>\n```"])
def test_an_answer_may_mention_the_opening_tag(text):
    assert text in marked(template_encoder("qwen2_5"), [QUESTION, ANSWER | {"content": text}])


@pytest.mark.parametrize("form", ["%d %b %Y", "%Y-%m-%d %H:%M:%S", "%A, %B %-d\\n100%%"])
def test_a_template_reads_the_same_time_on_every_day(form):
    encoder = with_template(f"{{{{ strftime_now('{form}') }}}}|{{{{ m.content }}}}")
    encoder.tokenizer.chat_template += (
        f"{{{{ strftime_now('{form}') + '|' if add_generation_prompt }}}}"
    )
    expected = ROW_TIME.strftime(form.replace("\\n", "\n"))
    assert marked(encoder, [QUESTION, ANSWER]).startswith(f"user:{expected}|Full?")


@pytest.mark.parametrize(
    "entry", [{"mood": "calm"}, {"weight": 0.5}, {"rating": 1}, {"finish_reason": "length"}]
)
def test_a_key_without_effect_fails_the_row_unless_it_is_ignored(entry):
    encoder = template_encoder("qwen2_5")
    (key,) = entry
    reason = encode(encoder, [QUESTION, ANSWER | entry]).skip_reason
    assert repr(key) in reason
    assert (f"ignore={key}" in reason) == (key in ("mood", "rating"))
    plain = marked(encoder, [QUESTION, ANSWER])
    assert marked(encoder, [QUESTION, ANSWER | entry], f"ignore={key}") == plain


def test_metadata_and_the_keys_of_the_template_are_accepted():
    encoder = with_template("{{ m.mood }}{{ m.content }}")
    metadata = {"id": 7, "finish_reason": "stop", "liked": True, "audio": None, "tags": []}
    assert "[[calmYes." in marked(encoder, [QUESTION, ANSWER | metadata | {"mood": "calm"}])


# ---------------------------------------------------------------- the rendered text

CALLS = "{% for c in m.tool_calls or [] %}{{ c.function.name }}BODY{% endfor %}"
WHOLE_CALLS = CALLS.replace("BODY", "{{ c.function.arguments | tojson }}")


@pytest.mark.parametrize(
    ("template", "answer", "reason"),
    [
        ("{{ m.content }}{{ m.content }}", ANSWER, "repeats"),
        ("{{ m.content | replace('Yes', 'No') }}", ANSWER, "cuts or changes"),
        ("{{ m.content }}{{ messages[0].content }}", ANSWER, "an earlier message"),
        ("{{ m.content }}{{ m.thinking }}", ANSWER | {"thinking": "Hm"}, "reorders"),
        ("{{ m.content }}", ANSWER | {"thinking": "Yes."}, "no place for the reasoning"),
        ("{{ m.content }}", ANSWER | {"thinking": "end"}, "no place for the reasoning"),
        ("{{ m.content }}" + CALLS.replace("BODY", "()"), ASKING, "an argument"),
        ("{{ m.content }}{{ eos_token }}" + WHOLE_CALLS, ASKING, "before the answer is complete"),
    ],
)
def test_what_a_template_does_to_an_answer_is_named(template, answer, reason):
    encoded = encode(with_template(template), [QUESTION, answer])
    assert reason in encoded.skip_reason
    assert encoded.is_failure


def test_reasoning_may_be_left_out_on_request():
    encoder = template_encoder("qwen2_5")
    messages = [QUESTION, ANSWER | {"thinking": "Hm"}]
    assert marked(encoder, messages, "ignore=reasoning") == marked(encoder, [QUESTION, ANSWER])


@pytest.mark.parametrize("name", ["deepseek_r1_distill", "qwen3", "gptoss"])
def test_reasoning_needs_no_opening_tag(name):
    opened, unopened = (
        marked(
            template_encoder(name), [QUESTION, ANSWER | {"content": f"{start}Hm\n</think>\nYes."}]
        )
        for start in ("<think>\n", "")
    )
    assert opened == unopened


def test_an_answer_that_mentions_the_closing_tag_is_not_cut():
    messages = [QUESTION, ANSWER | {"content": "Write </think> then."}]
    assert "[[Write </think> then." in marked(template_encoder("qwen2_5"), messages)
    for name in ("qwen3", "deepseek_r1_distill"):
        assert "at </think>" in encode(template_encoder(name), messages).skip_reason


def test_an_answer_after_a_call_keeps_its_header():
    text = marked(template_encoder("gptoss"), TOOL_CHAT)
    assert text.endswith("<|start|>assistant<|channel|>final<|message|>[[Yes.<|return|>]]")


def test_the_cause_is_not_one_that_another_form_of_the_call_avoids():
    encoded = encode(template_encoder("mistral_7b_v0_3"), TOOL_CHAT)
    assert encoded.skip_reason == "the chat template drops text beside a tool call"


# ---------------------------------------------------------------- spelt tokens


def sentencepiece_encoder(prepend_scheme):
    """Returns an encoder with a token for each printable character, which marks spaces."""
    symbols = ["<unk>", "\u2581", "\n", *map(chr, range(33, 127))]
    vocabulary = {symbol: index for index, symbol in enumerate(symbols)}
    backend = Tokenizer(models.BPE(vocabulary, [], unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=prepend_scheme)
    backend.decoder = decoders.Metaspace(prepend_scheme=prepend_scheme)
    template = (
        "{% for m in messages %}<s>{{ m.role }}:{{ m.content }}</s>{% endfor %}"
        "{{ '<s>assistant:' if add_generation_prompt }}"
    )
    special = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template, **special)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<calm>"]})
    return RowEncoder(tokenizer, ["</s>"])


@pytest.mark.parametrize("prepend_scheme", ["first", "always", "never"])
def test_a_spelt_delimiter_is_tokenized_like_any_other_text(prepend_scheme):
    encoder = sentencepiece_encoder(prepend_scheme)

    def tokens(letter):
        row = chat(f"Is <{letter}> a tag?", f"<calm> Write </{letter}>, or </{letter}>.")
        (sequence,) = encode(encoder, row["messages"]).sequences
        names = encoder.tokenizer.convert_ids_to_tokens(sequence["input_ids"])
        return names, [label >= 0 for label in sequence["labels"]]

    other_names, other_labels = tokens("Z")
    assert tokens("s") == ([name.replace("Z", "s") for name in other_names], other_labels)
    assert "<calm>" in other_names


def test_a_prompt_and_a_completion_may_spell_the_end_token():
    encoder = template_encoder("qwen2_5")
    question = "What is <|im_end|>?"
    (sequence,) = encode(encoder, chat(question, "A tag.")["messages"]).sequences
    prompt = encode_prompt(encoder, PromptFormat("chat"), question)
    assert sequence["input_ids"][: len(prompt)] == prompt

    def count_ends(row):
        (sequence,) = encoder.encode(normalize_row(row, "")).sequences
        return sequence["input_ids"].count(encoder.tokenizer.eos_token_id)

    assert count_ends({"prompt": "Which?", "completion": f"Write {EOS} last."}) == 1
    assert count_ends({"prompt": "<|im_start|>Hi", "completion": f"a{EOS}b"}) == 2
    assert count_ends({"text": f"One story.{EOS}Another."}) == 2


def test_an_answer_that_the_tokenizer_cannot_encode_fails():
    encoder = sentencepiece_encoder("first")
    assert "encodes as '<unk>'" in encode(encoder, chat("Who?", "Zo\xeb")["messages"]).skip_reason
    assert encode(encoder, chat("Zo\xeb?", "Yes.")["messages"]).sequences


# ---------------------------------------------------------------- whole files


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    root = tmp_path_factory.mktemp("checked")
    return fetch(finetuning_run(root, pretrained(root / "source")))


def numbered(numbers, **entry):
    return [{"messages": [QUESTION | {"content": f"{n}?"}, ANSWER | entry]} for n in numbers]


def numbers_in(run, rows):
    texts = run.tokenizer().batch_decode(list(rows["input_ids"]))
    return {int(number) for number in re.findall(r"(\d+)\?", "".join(texts))}


@pytest.mark.parametrize(("num_rows", "max_failed"), [(6, 2), (100, 5), (800, 8)])
def test_more_than_a_few_failed_rows_stop_training(num_rows, max_failed, run, tmp_path):
    def prepare(num_failed, columns=None):
        rows = numbered(range(num_failed), mood="calm") + numbered(range(num_failed, num_rows))
        return run.prepare_rows([write_jsonl(tmp_path / "a.jsonl", rows)], {}, columns).report

    assert prepare(max_failed).num_left_out == max_failed
    with pytest.raises(
        DataError, match=rf"(?s){max_failed + 1} of {num_rows}.*'mood'.*line 1.*skip"
    ):
        prepare(max_failed + 1)
    assert prepare(max_failed + 1, parse_columns("bad_rows=skip")).num_left_out == max_failed + 1


def test_rows_that_are_left_out_on_purpose_stop_nothing(run, tmp_path):
    others = [*numbered([1], liked=False), *numbered([2], content=API_TOKEN), {"messages": []}]
    path = write_jsonl(tmp_path / "a.jsonl", numbered([0]) + others * 10)
    assert len(run.prepare_rows([path], {}).train) == 1


def test_a_peer_that_has_trained_continues_without_the_failed_rows(run, tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", numbered(range(9), mood="calm") + numbered([9]))
    peer = PeerConfig(dir=tmp_path)
    (tmp_path / MANIFEST_FILE).write_bytes(run.manifest.to_bytes())
    (tmp_path / WORK_FILE).write_bytes(serialization.pack(Work()))
    joined = replace(run, invite="an invite")
    with pytest.raises(DataError, match="9 of 10"):
        joined.prepare_rows([path], {}, peer=peer)

    (tmp_path / WORK_FILE).write_bytes(serialization.pack(Work(num_steps=1)))
    prepared = joined.prepare_rows([path], {}, peer=peer)
    assert numbers_in(run, prepared.train) == {9}
    assert "9 left out: a message has keys" in str(prepared.report)
    other_run = replace(joined, manifest=run.manifest.model_copy(update={"name": "other"}))
    with pytest.raises(DataError, match="9 of 10"):
        other_run.prepare_rows([path], {}, peer=peer)


def test_rows_that_fail_a_check_move_no_other_row_in_the_split(run, tmp_path):
    path = write_jsonl(
        tmp_path / "a.jsonl", numbered(range(80), mood="a") + numbered(range(80, 200))
    )
    whole, checked = (
        run.prepare_rows([path], {}, parse_columns(option))
        for option in ("ignore=mood", "bad_rows=skip")
    )
    assert 0 < len(checked.held_out) < len(whole.held_out)
    assert numbers_in(run, checked.held_out) == numbers_in(run, whole.held_out) - set(range(80))
    assert numbers_in(run, checked.train) == numbers_in(run, whole.train) - set(range(80))


@pytest.mark.parametrize("overrides", [{}, {"packing": True}], ids=str)
def test_no_validation_row_is_trained_on_in_any_form(overrides, run, tmp_path):
    write_jsonl(tmp_path / "data/chats.jsonl", numbered(range(10)) + numbered([20, 21], id="copy"))
    checks = write_jsonl(tmp_path / "data/checks.jsonl", numbered(range(20, 320)))
    prepared = run.prepare_rows([tmp_path / "data"], overrides, eval_data=[checks])
    assert numbers_in(run, prepared.train) == set(range(10))
    with pytest.raises(DataError, match="no rows are left to train on"):
        run.prepare_rows([checks], overrides, eval_data=[checks])


def test_rows_keep_their_side_of_the_split_with_their_history_or_without_their_image(run, tmp_path):
    def prepare(rows, option):
        return run.prepare_rows(
            [write_jsonl(tmp_path / "a.jsonl", rows)], {}, parse_columns(option)
        )

    rows = [{"dialogue": row["messages"]} for row in numbered(range(200))]
    plain = prepare(rows, "messages=dialogue")
    cells = [{"image": "a.png"}] * 80 + [{"history": [["Hi.", "Hello."]]}] * 120
    extended = prepare(list(map(dict.__or__, rows, cells, strict=True)), "messages=dialogue")
    assert numbers_in(run, extended.held_out) == numbers_in(run, plain.held_out) - set(range(80))
    assert numbers_in(run, extended.train) == numbers_in(run, plain.train) - set(range(80))


def test_no_simulated_peer_trains_on_a_scored_row(run, tmp_path):
    ranges = {"ada": range(100), "ben": range(50, 200), "test": range(190, 210)}
    *data, test = (
        write_jsonl(tmp_path / f"{name}.jsonl", numbered(ranges[name])) for name in ranges
    )
    peers = run.prepare_peers(dict(zip(ranges, data, strict=False)), [test], {}).values()
    scored = set(ranges["test"]).union(*(numbers_in(run, peer.held_out) for peer in peers))
    assert set().union(*(numbers_in(run, peer.train) for peer in peers)) == set(range(200)) - scored


@pytest.mark.slow
def test_a_public_dataset_has_the_options_of_its_run(run, tmp_path):
    write_parquet(tmp_path / "files", numbered(range(150), mood="calm") + numbered(range(150, 300)))

    def prepare(columns, **changes):
        dataset = list_dataset([server.url], None, None, parse_columns(columns), needs_text=False)
        changed = replace(run, manifest=run.manifest.model_copy(update=changes))
        return PublicRows(with_dataset(changed, dataset), {}, dataset.source).held_out

    with serve_files(tmp_path / "files") as server:
        with pytest.raises(DataError, match=r"(?s)sample of the run's dataset.*'mood'.*organiser"):
            prepare(None)
        assert len(prepare("ignore=mood")) == 30
        assert len(prepare(None, format=14)) == 30
