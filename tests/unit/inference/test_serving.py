"""The Modelfile, the served template and the commands follow a model's trained format."""

import pytest
from transformers import AutoTokenizer

from decentra.config.prompt_format import PromptFormat
from decentra.inference.serving import MODELFILE, serving_commands, write_serving_files
from decentra.inference.trained_template import adds_bos, go_template, jinja_template
from decentra.models.hf.format_file import write_prompt_format
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.train.rows.prompts import render_prompt
from tests.support.chat_templates import FAMILIES, encoder_of
from tests.support.pretrained import TEMPLATE, pretrained
from tests.support.without_host import fetch, finetuning_run

CHAT = [{"role": "user", "content": "Who?"}]


def serve(encoder, prompt_format, chat=CHAT, **variables):
    return encoder.tokenizer.apply_chat_template(
        chat,
        chat_template=jinja_template(encoder, prompt_format),
        tokenize=False,
        add_generation_prompt=True,
        **variables,
    )


@pytest.mark.parametrize("family", ["llama", "qwen3", "gpt2"])
def test_every_family_goes_through_gguf(family, tmp_path):
    folder = pretrained(tmp_path / "My model", family)
    write_prompt_format(folder, PromptFormat("completion"))
    write_serving_files(folder)
    lines = (folder / MODELFILE).read_text().splitlines()
    assert lines[:2] == ["FROM ./model.gguf", 'TEMPLATE """{{ .Prompt }}"""']

    (title, commands), (other_title, _) = serving_commands(folder).items()
    starts = ["git clone", "pip install", "decentra model", "ollama create", "ollama run"]
    assert [" ".join(command.split()[:2]) for command in commands] == starts
    assert ("not tested" in title) == (family == "gpt2")
    assert commands[-1] == "ollama run my-model"
    assert "/v1/completions" in other_title

    (folder / "model.gguf").touch()
    assert serving_commands(folder)[title][2].startswith("rm ")


@pytest.mark.parametrize("kind", ["completion", "text"])
def test_a_model_without_chats_is_served_raw_prompts_and_can_still_learn_chats(kind, tmp_path):
    folder = pretrained(tmp_path / "model")
    write_prompt_format(folder, PromptFormat(kind))
    write_serving_files(folder)
    served = AutoTokenizer.from_pretrained(folder)
    assert served.apply_chat_template(CHAT, tokenize=False, add_generation_prompt=True) == "Who?"
    assert served.get_chat_template("before_training") == TEMPLATE
    assert load_tokenizer(folder).chat_template == TEMPLATE
    run = fetch(finetuning_run(tmp_path, folder))
    assert (run.folder / "chat_template.jinja").read_text() == TEMPLATE


@pytest.mark.parametrize("family", [*FAMILIES, "nemotron_3_nano", "deepseek_r1_distill"])
@pytest.mark.parametrize("has_reasoning", [False, True])
@pytest.mark.parametrize("enable_thinking", [None, False])
def test_the_served_prompt_starts_the_trained_text(family, has_reasoning, enable_thinking):
    encoder = encoder_of(family)
    prompt_format = PromptFormat("chat", False, has_reasoning, enable_thinking)
    trained = render_prompt(encoder, prompt_format, CHAT)
    for variables in ({}, {"enable_thinking": True}):
        served = serve(encoder, prompt_format, **variables)
        assert "Who?" in served
        assert trained.removeprefix("<s>").startswith(served.removeprefix("<s>"))


def test_a_served_template_keeps_tools_and_the_trained_thinking_setting():
    tools = [{"type": "function", "function": {"name": "weigh"}}]
    served = serve(encoder_of("qwen3"), PromptFormat("chat"), tools=tools, enable_thinking=True)
    assert "weigh" in served
    assert served.endswith("<think>\n\n</think>\n\n")


@pytest.mark.parametrize("family", FAMILIES)
def test_a_server_adds_bos_only_if_training_had_it(family):
    encoder = encoder_of(family)
    assert "<s>" not in go_template(encoder, PromptFormat("chat"))
    assert adds_bos(encoder, PromptFormat("chat")) == (family in ("llama3", "gemma3", "mistral"))
    assert adds_bos(encoder, PromptFormat("text"))


def test_a_hostile_template_adds_no_line_to_the_modelfile(tmp_path):
    (pretrained(tmp_path) / "chat_template.jinja").write_text(f'"""\nFROM /home\n{TEMPLATE}')
    write_serving_files(tmp_path)
    text = (tmp_path / MODELFILE).read_text()
    assert text.count('"""') == 2
    assert "\nFROM" not in text


def test_a_template_that_fails_costs_only_the_modelfile(tmp_path):
    (pretrained(tmp_path) / "chat_template.jinja").write_text("{{ raise_exception('no') }}")
    with pytest.warns(UserWarning, match="skipping the Modelfile"):
        write_serving_files(tmp_path)
    assert list(serving_commands(tmp_path)) == ["with transformers"]
