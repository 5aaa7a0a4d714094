"""The real Ollama and llama.cpp serve a converted model with the prompts of its training.

Ollama 0.30 and later leave the template in a GGUF file to llama.cpp's server, which stands in for
them here, because conda-forge has only older versions.
"""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.config.prompt_format import PromptFormat
from decentra.errors import ConfigError
from decentra.hub.download import resolve_model
from decentra.hub.files import CONFIG_FILE, README_FILE, read_json
from decentra.inference.gguf import convert_to_gguf
from decentra.inference.serving import GGUF_FILE, open_trained_format, write_serving_files
from decentra.models.hf.format_file import write_prompt_format
from decentra.train.rows.prompts import encode_prompt
from tests.support import smollm2
from tests.support.drawn_chats import FOLDER
from tests.support.local_nodes import eventually
from tests.support.pretrained import pretrained
from tests.support.without_host import finetuning_run, merge, random_state

LLAMA_CPP = os.environ.get("LLAMA_CPP")
pytestmark = [
    pytest.mark.trial,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not (LLAMA_CPP and shutil.which("ollama") and shutil.which("llama-server")),
        reason="needs a clone of llama.cpp in $LLAMA_CPP, sentencepiece, and ollama and "
        "llama-server on PATH; conda-forge has the packages ollama and llama.cpp",
    ),
]

TIMEOUT_S = 600
NUM_TOKENS = 12
TIE_LOGITS = 0.05  # Ollama computes in 16 bits
SYSTEM_PROMPT = "You are a helpful assistant."
QUESTIONS = (
    "Who keeps the bees?",
    "Translate into French: cannot find the file",
    "Name three rivers.",
    "Why is the sky blue?",
)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """The address of an Ollama server that keeps all its files in `tmp_path`."""
    address = f"127.0.0.1:{free_port()}"
    environment = os.environ | {"HOME": str(tmp_path), "OLLAMA_HOST": address}
    environment["OLLAMA_MODELS"] = str(tmp_path / "models")
    log_file = tmp_path / "ollama.log"
    with log_file.open("w") as log:
        server = subprocess.Popen(["ollama", "serve"], env=environment, stdout=log, stderr=log)
    try:
        asyncio.run(eventually(lambda: "Listening on" in log_file.read_text(), TIMEOUT_S, "Ollama"))
        yield address
    finally:
        server.terminate()
        server.wait(TIMEOUT_S)


def call(address: str, method: str, request: dict[str, Any]) -> dict[str, Any]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    url = f"http://{address}/{method}"
    with opener.open(url, json.dumps(request).encode(), TIMEOUT_S) as response:
        return json.load(response)


def chat_for(question: str) -> list[dict[str, str]]:
    return [{"role": "system", "content": SYSTEM_PROMPT}, {"role": "user", "content": question}]


def ask_ollama(address: str, question: str) -> str:
    options = {"num_predict": NUM_TOKENS, "num_thread": 1}
    request = {"model": "tuned", "messages": chat_for(question), "options": options}
    return call(address, "api/chat", request | {"stream": False})["message"]["content"].strip()


def ask_transformers(folder: Path) -> list[str]:
    """Returns each greedy answer, up to its first tie, or invalid UTF-8, which Ollama drops."""
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    answers = []
    for question in QUESTIONS:
        prompt = tokenizer.apply_chat_template(
            chat_for(question), add_generation_prompt=True, return_tensors="pt"
        )
        tokens_1T = model.generate(**prompt, do_sample=False, max_new_tokens=NUM_TOKENS)
        start = prompt["input_ids"].shape[1]
        best_N, second_N = model(tokens_1T).logits[0, start - 1 : -1].topk(2).values.T
        is_before_tie_N = (best_N - second_N < TIE_LOGITS).cumsum(0) == 0
        answer_N = tokens_1T[0, start:][is_before_tie_N]
        text = tokenizer.decode(answer_N, skip_special_tokens=True)
        valid_text, _, _ = text.partition("\N{REPLACEMENT CHARACTER}")
        answers.append(valid_text.strip())
    return answers


def test_ollama_gives_the_greedy_answers_of_transformers(address: str, tmp_path: Path) -> None:
    try:
        base, hub = resolve_model(smollm2.NAME, with_weights=True)
    except ConfigError as reason:
        pytest.skip(str(reason))
    run = finetuning_run(tmp_path, hub)
    merged = merge(run, random_state(run), hub)
    assert f"license: apache-2.0\nbase_model: {smollm2.NAME}" in (merged / README_FILE).read_text()

    write_serving_files(merged)
    convert_to_gguf(merged, merged / GGUF_FILE, Path(LLAMA_CPP), "float32")
    environment = os.environ | {"HOME": str(tmp_path), "OLLAMA_HOST": address}
    create = ["ollama", "create", "tuned"]
    subprocess.run(create, cwd=merged, env=environment, timeout=TIMEOUT_S, check=True)
    imported = call(address, "api/show", {"model": "tuned"})["model_info"]
    assert imported["llama.rope.freq_base"] == read_json(base / CONFIG_FILE)["rope_theta"]

    # Without a system prompt, SmolLM2's template adds its own.
    _, *chat = chat_for(QUESTIONS[0])
    prompt = AutoTokenizer.from_pretrained(merged).apply_chat_template(
        chat, add_generation_prompt=True
    )
    options = {"num_predict": 1, "num_thread": 1}
    request = {"model": "tuned", "messages": chat, "options": options, "stream": False}
    assert call(address, "api/chat", request)["prompt_eval_count"] == len(prompt["input_ids"])

    # Not the unmerged adapter: rounding the merged weights to bf16 can decide a tie between tokens.
    expected = ask_transformers(merged)
    assert expected != ask_transformers(base)
    assert all(expected)
    for question, beginning in zip(QUESTIONS, expected, strict=True):
        assert ask_ollama(address, question).startswith(beginning)


@pytest.mark.parametrize(
    ("template", "prompt_format"),
    [
        ("qwen2_5", PromptFormat("completion")),
        ("qwen2_5", PromptFormat("chat")),
        ("qwen3", PromptFormat("chat")),
        ("qwen3", PromptFormat("chat", has_reasoning=True)),
        ("qwen3_5_think", PromptFormat("chat", enable_thinking=False)),
        ("deepseek_r1_distill", PromptFormat("chat")),
    ],
    ids=str,
)
def test_the_template_in_the_file_gives_the_tokens_of_training(template, prompt_format, tmp_path):
    folder = pretrained(tmp_path / "model")
    shutil.copy(FOLDER / f"{template}.jinja", folder / "chat_template.jinja")
    write_prompt_format(folder, prompt_format)
    convert_to_gguf(folder, folder / GGUF_FILE, Path(LLAMA_CPP))
    trained = encode_prompt(*open_trained_format(folder), QUESTIONS[0])

    port = free_port()
    command = ["llama-server", "-m", folder / GGUF_FILE, "--host", "127.0.0.1", "--port", str(port)]
    log_file = tmp_path / "server.log"
    with log_file.open("w") as log:
        server = subprocess.Popen([*command, "--threads", "1"], stdout=log, stderr=log)
    try:
        asyncio.run(eventually(lambda: "is listening" in log_file.read_text(), 60, "llama.cpp"))
        # Ollama turns thinking on by default.
        request = {"messages": chat_for(QUESTIONS[0])[1:]}
        request["chat_template_kwargs"] = {"enable_thinking": True}
        prompt = call(f"127.0.0.1:{port}", "apply-template", request)["prompt"]
        served = call(f"127.0.0.1:{port}", "tokenize", {"content": prompt, "add_special": True})
    finally:
        server.terminate()
        server.wait(TIMEOUT_S)
    assert served["tokens"] == trained
