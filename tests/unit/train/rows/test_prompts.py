"""A prompt has exactly the tokens that a row of its format had before its answer."""

from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from tokenizers import Tokenizer
from tokenizers.models import BPE
from tokenizers.pre_tokenizers import ByteLevel
from tokenizers.trainers import BpeTrainer
from transformers import PreTrainedTokenizerFast

from decentra.config.prompt_format import PromptFormat, most_common_format
from decentra.data.normalize import normalize_row
from decentra.errors import IntegrityError
from decentra.hub.sanitiser import PROMPT_FORMAT_FILE
from decentra.models.hf.format_file import read_prompt_format, write_prompt_format
from decentra.train.rows.clock import with_fixed_time
from decentra.train.rows.encoding import RowEncoder
from decentra.train.rows.prompts import encode_prompt, get_prompt_format
from tests.support.chat_templates import EOS, FAMILIES, encoder_of
from tests.support.chats import chat
from tests.support.in_process import decentra
from tests.support.pretrained import pretrained


def text_after_prompt(family: str, raw: dict[str, Any], prompt: str) -> str:
    encoder = encoder_of(family)
    row = normalize_row(raw, "test")
    trained = encoder.encode(row).sequences[0]["input_ids"]
    template = with_fixed_time(encoder.tokenizer.chat_template)  # A prompt has today's date.
    with patch.object(encoder.tokenizer, "chat_template", template):
        asked = encode_prompt(encoder, get_prompt_format(row), prompt, raw.get("system"))
    assert trained[: len(asked)] == asked
    return encoder.tokenizer.decode(trained[len(asked) :]).lstrip(" ")


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(
    "columns", [{}, {"system": "Be brief."}, {"chat_template_kwargs": {"enable_thinking": False}}]
)
def test_the_answer_of_a_chat_follows_its_prompt(family: str, columns: dict[str, Any]) -> None:
    row = chat("Who?", "the dog") | columns
    assert text_after_prompt(family, row, "Who?").startswith("the dog")


@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_think", "deepseek_r1_distill"])
def test_a_model_that_learnt_to_reason_may_reason(family: str) -> None:
    row = chat("Who?", "<think>It barks.</think>the dog")
    assert "It barks." in text_after_prompt(family, row, "Who?")


@pytest.mark.parametrize("prompt", ["Who?", "Who? "])
@pytest.mark.parametrize(
    "row", [{"text": "Who? the dog"}, {"prompt": "Who? ", "completion": "the dog"}]
)
def test_bare_rows_get_bos_and_no_template(row: dict[str, Any], prompt: str) -> None:
    assert text_after_prompt("llama3", row, prompt) == f"the dog{EOS}"


def test_an_empty_line_at_the_end_is_split_as_it_is_before_a_word() -> None:
    backend = Tokenizer(BPE())
    backend.pre_tokenizer = ByteLevel(add_prefix_space=False)
    backend.train_from_iterator(["Who?\n\n", "the"], BpeTrainer(show_progress=False))
    encoder = RowEncoder(PreTrainedTokenizerFast(tokenizer_object=backend), [])
    asked = encode_prompt(encoder, PromptFormat("completion"), "Who?\n\n")
    assert asked == backend.encode("Who?\n\nthe").ids[:-1]
    assert asked != backend.encode("Who?\n\n").ids


def test_a_few_questions_among_documents_decide_the_format() -> None:
    counts = Counter({PromptFormat("text"): 900, PromptFormat("chat"): 9})
    assert most_common_format(counts) == PromptFormat("chat")


@pytest.mark.parametrize("text", ["{}", '{"kind": []}', '{"kind": "chat", "has_reasoning": "x"}'])
def test_a_damaged_format_is_refused(text: str, tmp_path: Path) -> None:
    (tmp_path / PROMPT_FORMAT_FILE).write_text(text)
    with pytest.raises(IntegrityError, match=PROMPT_FORMAT_FILE):
        read_prompt_format(tmp_path)


def test_generate_follows_the_folder_and_does_not_sample(tmp_path: Path) -> None:
    command = ("generate", str(pretrained(tmp_path)), "Who?", "--num-tokens", "8", "--json")
    write_prompt_format(tmp_path, PromptFormat("chat", has_system_prompt=True))
    as_chat = decentra(*command)
    assert "--system" in as_chat.err

    write_prompt_format(tmp_path, PromptFormat("completion"))
    assert decentra(*command).json["text"] != as_chat.json["text"]
    assert decentra(*command, "--format", "chat", "--seed", "1").json == as_chat.json
