"""With every chat template that TRL ships, a chat is trained as it reads, or fails for a cause."""

import re
from contextlib import contextmanager
from itertools import groupby
from unittest.mock import patch

import pytest

from decentra.data.normalize import normalize_row
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.rows.spelling import TrainingText, unescape
from tests.support.drawn_chats import TEMPLATES, draw_chat, template_encoder

NUM_SEEDS = 12
WORD = re.compile(r"w\d{3}w")
# These templates have a place for everything that `draw_chat` writes.
COMPLETE = ("qwen3", "qwen3_5_think", "glm4moe", "nemotron_3_nano")
# A reason must name something that the chat has.
CAUSES = {
    "no place for the reasoning": {"reasoning"},
    "no place for the column 'tools'": {"calls"},
    "all tool calls of a turn but the first|single tool-calls|before the answer is complete": {
        "parallel"
    },
    "beside": {"words", "reasoning"},
    "both content and thinking": {"words"},
    "tool call|role 'tool'|must alternate|must be non-empty|rejects": {"calls", "system"},
    "role 'system'": {"system"},
}


@contextmanager
def recording(tokenizer):
    """Yields a list of the texts that the chat template writes."""
    texts = []
    apply = tokenizer.apply_chat_template

    def record(*arguments, **options):
        text = apply(*arguments, **options)
        texts.append(unescape(TrainingText(text, [])).text)
        return text

    with patch.object(tokenizer, "apply_chat_template", record):
        yield texts


def find_answers(encoder, encoded):
    """Returns the context, the trained text and the trained IDs of each answer."""
    answers = []
    for sequence in reversed(encoded.sequences):
        tokens = zip(sequence["input_ids"], sequence["labels"], strict=True)
        context = ""
        for is_trained, group in groupby(tokens, lambda token: token[1] != IGNORED_LABEL):
            ids = [token_id for token_id, _ in group]
            text = encoder.tokenizer.decode(ids)
            if is_trained:
                answers.append((context, text, ids))
            context += text
    return answers


def check_chat(name, seed):
    """Checks one drawn chat, and returns whether it is trained on."""
    encoder = template_encoder(name)
    chat = draw_chat(seed, encoder.stop_tokens[-1])
    with recording(encoder.tokenizer) as written:
        encoded = encoder.encode(normalize_row(chat.row, "a row"))
    if encoded.skip_reason:
        causes = (CAUSES[key] for key in CAUSES if re.search(key, encoded.skip_reason))
        assert chat.features & next(causes, set()), (seed, encoded.skip_reason)
        assert encoded.is_failure
        assert "ID" not in encoded.skip_reason
        return False

    stop_ids = set(encoder.tokenizer.convert_tokens_to_ids(encoder.stop_tokens))
    answers = find_answers(encoder, encoded)
    assert len(answers) == len(chat.answers), seed
    for (context, text, ids), (reasoning, words, calls) in zip(answers, chat.answers, strict=True):
        assert WORD.findall(text) in (reasoning + words + calls, reasoning + calls + words), seed
        assert [token_id in stop_ids for token_id in ids] == [*[False] * (len(ids) - 1), True], seed
        unfinished = context + text.removesuffix(encoder.tokenizer.decode(ids[-1]))
        if not any(each.startswith(unfinished) for each in written):
            # Only the text of inference may differ from that of a finished chat.
            assert context in written, seed
            assert context.rstrip().endswith("<think>") or re.match("mistral|lfm2", name), seed
    for message in chat.row["messages"]:
        if message["role"] in ("system", "user"):
            (word,) = WORD.findall(message["content"])
            assert any(word in context for context, _, _ in answers), seed
    return True


def accepts_text(name):
    """Returns False for the templates of vision models that read only lists of content parts."""
    chat = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Marta."}]
    return bool(template_encoder(name).encode(normalize_row({"messages": chat}, "")).sequences)


@pytest.mark.parametrize("name", [*COMPLETE, "gptoss", "deepseek_r1_distill", "mistral_7b_v0_3"])
def test_common_templates(name):
    is_trained = [check_chat(name, seed) for seed in range(2 * NUM_SEEDS)]
    assert all(is_trained) if name in COMPLETE else any(is_trained)


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_all_templates(name):
    if not accepts_text(name):
        assert re.match("idefics|llava|smolvlm", name)
        return
    first_seed = NUM_SEEDS * TEMPLATES.index(name)
    for seed in range(first_seed, first_seed + NUM_SEEDS):
        check_chat(name, seed)
