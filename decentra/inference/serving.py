"""Prepares a whole model's folder for other people's servers. It converts no weights."""

from __future__ import annotations

import json
import re
import warnings
from pathlib import Path

from decentra.config.prompt_format import PromptFormat
from decentra.errors import ConfigError
from decentra.hub.files import CONFIG_FILE, read_json
from decentra.hub.sanitiser import TOKENIZER_CONFIG
from decentra.inference.generation import choose_format
from decentra.models.hf.format_file import read_prompt_format
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.runtime.system import shell_command
from decentra.train.rows.encoding import RowEncoder, make_encoder
from decentra.train.rows.prompts import render_prompt, run_if_affordable

MODELFILE = "Modelfile"
GGUF_FILE = "model.gguf"
# The values of `model_type` that were tried, see docs/using-the-model.md.
IMPORTED_BY_OLLAMA = ("llama", "qwen2")
CONVERTED_BY_LLAMA_CPP = ("granitemoe", "olmoe", "qwen3", "qwen3_moe")

_CONTENT = "~content~"  # stands for the text of each message


def write_modelfile(folder: Path) -> None:
    """Writes the file with which Ollama prompts a model as it was trained, or warns why not.

    It also states in the tokenizer's settings whether a text begins with BOS.

    Raises:
        IntegrityError: The tokenizer or its template exceeds the limits.
    """
    try:
        tokenizer = load_tokenizer(folder)
        encoder = make_encoder(tokenizer, {}, folder, len(tokenizer))
        prompt_format = choose_format(folder, tokenizer)
        template = run_if_affordable(lambda: ollama_template(encoder, prompt_format))
    except ConfigError as error:
        warnings.warn(f"no {MODELFILE} is written for Ollama: {error}", stacklevel=1)
        return
    _state_bos(folder, encoder)
    source = "." if _family(folder) in IMPORTED_BY_OLLAMA else f"./{GGUF_FILE}"
    lines = [
        f"FROM {source}",
        f'TEMPLATE """{template}"""',
        "PARAMETER temperature 0",
        "PARAMETER repeat_penalty 1",
    ]
    for token in encoder.stop_tokens:
        if token.isprintable() and '"' not in token:  # a Modelfile has no escapes
            lines.append(f'PARAMETER stop "{token}"')
    (folder / MODELFILE).write_text("\n".join(lines) + "\n", encoding="utf-8")


def _state_bos(folder: Path, encoder: RowEncoder) -> None:
    """transformers 5 does not save `add_bos_token`, and without it Ollama gives Qwen3 a BOS."""
    path = folder / TOKENIZER_CONFIG
    settings = read_json(path) if path.is_file() else {}
    settings["add_bos_token"] = bool(encoder.encode_beginning("", is_chat=False))
    path.write_text(json.dumps(settings, indent=2))


def ollama_template(encoder: RowEncoder, prompt_format: PromptFormat) -> str:
    """Returns a Go template with the texts that the chat template puts around messages.

    The tokenizer and its template may be hostile, so call it under `run_if_affordable`.

    Raises:
        ConfigError: The chat template rejects a plain chat, or changes its messages.
    """
    if prompt_format.kind != "chat":
        return "{{ .Prompt }}"

    start, before_answer = _texts_around(encoder, prompt_format, "user")
    _, after_question, after_answer, _ = _texts_around(
        encoder, prompt_format, "user", "assistant", "user"
    )
    try:
        before_system, after_system, _ = _texts_around(encoder, prompt_format, "system", "user")
    except ConfigError:  # the template has no such role, so the text goes before the question
        before_system = start
        after_system = _literal("\n\n")
    actions = [
        "if .System",
        before_system,
        ".System",
        after_system,
        "else",
        start,
        "end",
        "range .Messages",
        'if eq .Role "user"',
        ".Content",
        'else if eq .Role "assistant"',
        after_question,
        ".Content",
        after_answer,
        "end",
        "end",
        before_answer,
    ]
    return "\n".join("{{- " + action + " }}" for action in actions)


def _texts_around(encoder: RowEncoder, prompt_format: PromptFormat, *roles: str) -> list[str]:
    """Returns the texts before, between and after messages of these roles, as Go literals."""
    chat = [{"role": role, "content": _CONTENT} for role in roles]
    prompt = render_prompt(encoder, prompt_format, chat)
    # Ollama tokenizes whitespace at the end by itself. If training did not, the model writes it.
    ending = prompt.rpartition(_CONTENT)[2]
    tokenizer = encoder.tokenizer
    trained_tokens = encoder.encode_beginning(ending, is_chat=True)
    if tokenizer.encode(ending, add_special_tokens=False) != trained_tokens:
        prompt = prompt.rstrip()
    bos_ids = encoder.encode_beginning("", is_chat=False)  # Ollama adds them
    bos = "".join(tokenizer.convert_ids_to_tokens(bos_ids))
    texts = prompt.removeprefix(bos).split(_CONTENT)
    if len(texts) != len(roles) + 1:
        raise ConfigError("the chat template drops or repeats messages")
    return [_literal(text) for text in texts]


def _literal(text: str) -> str:
    """Quoted, a hostile template's text is neither an action nor a line of the Modelfile."""
    return json.dumps(text, ensure_ascii=False)


def serving_commands(folder: Path) -> dict[str, list[str]]:
    """Returns the ways to serve a whole model's folder, each with its shell commands."""
    ways = {}
    if (folder / MODELFILE).is_file():
        title, commands = _ollama_commands(folder)
        ways[title] = commands

    title = "with transformers"
    prompt_format = read_prompt_format(folder)
    if prompt_format is not None and prompt_format.kind != "chat":
        title += " (ask at /v1/completions, since it was not trained on chats)"
    ways[title] = [
        shell_command("pip", "install", "transformers[serving]"),
        shell_command("transformers", "serve", folder),
    ]
    return ways


def _ollama_commands(folder: Path) -> tuple[str, list[str]]:
    name = "-".join(re.findall(r"[a-z0-9]+", folder.resolve().name.lower())) or "tuned"
    commands = [
        shell_command("ollama", "create", name, "-f", folder / MODELFILE),
        shell_command("ollama", "run", name),
    ]
    family = _family(folder)
    if family in IMPORTED_BY_OLLAMA:
        return "with Ollama", commands
    title = "with Ollama, after the converter in a clone of llama.cpp"
    if family not in CONVERTED_BY_LLAMA_CPP:
        title += " (not tried for this family)"
    converter = "llama.cpp/convert_hf_to_gguf.py"
    convert = shell_command("python", converter, folder, "--outfile", folder / GGUF_FILE)
    return title, [convert, *commands]


def _family(folder: Path) -> str:
    return str(read_json(folder / CONFIG_FILE).get("model_type"))
