"""Prepares a model folder for third-party inference servers, without converting the weights.

Ollama gets every model as a GGUF file. Since version 0.30, it uses the chat template in that file
if it mentions tools or thinking, and otherwise the Modelfile's, so both have the trained format.
"""

import re
import warnings
from pathlib import Path

from decentra.config.prompt_format import PromptFormat
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE, read_json
from decentra.inference.generation import choose_format
from decentra.inference.trained_template import go_template, jinja_template
from decentra.models.hf.format_file import read_prompt_format
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE, load_tokenizer
from decentra.runtime.system import shell_command
from decentra.train.rows.encoding import RowEncoder, make_encoder
from decentra.train.rows.prompts import run_within_limits

MODELFILE = "Modelfile"
GGUF_FILE = "model.gguf"
CLONE_COMMAND = "git clone --depth 1 https://github.com/ggml-org/llama.cpp"
# The `model_type` values that have been tested. See docs/using-the-model.md.
CONVERTED_BY_LLAMA_CPP = ("granitemoe", "llama", "olmoe", "qwen2", "qwen3", "qwen3_moe")


def open_trained_format(folder: Path) -> tuple[RowEncoder, PromptFormat]:
    """Returns a model's row encoder and its prompt format, as `decentra generate` uses them."""
    tokenizer = load_tokenizer(folder)
    prompt_format = choose_format(folder, tokenizer)
    if prompt_format.kind == "chat":
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
    return make_encoder(tokenizer, {}, folder, len(tokenizer)), prompt_format


def write_serving_files(folder: Path) -> None:
    """Writes an Ollama Modelfile that reproduces the prompt format used in training.

    If the model was not trained on chats, its chat template is replaced by one that passes prompts
    on unchanged, and is kept as `ORIGINAL_TEMPLATE_FILE`. If the prompt format cannot be converted,
    this function issues a warning and writes nothing.

    Raises:
        IntegrityError: If the tokenizer or its chat template exceeds the resource limits.
    """
    try:
        encoder, prompt_format = open_trained_format(folder)
        template = run_within_limits(lambda: go_template(encoder, prompt_format))
    except ConfigError as error:
        warnings.warn(f"skipping the {MODELFILE} for Ollama: {error}", stacklevel=1)
        return
    if prompt_format.kind != "chat" and encoder.tokenizer.chat_template:
        templates = {
            sanitiser.ORIGINAL_TEMPLATE_FILE: encoder.tokenizer.get_chat_template(),
            sanitiser.TEMPLATE_FILE: jinja_template(encoder, prompt_format),
        }
        (folder / sanitiser.TEMPLATES_FOLDER).mkdir(exist_ok=True)
        for name, text in templates.items():
            (folder / name).write_text(text, encoding="utf-8")
    lines = [
        f"FROM ./{GGUF_FILE}",
        f'TEMPLATE """{template}"""',
        "PARAMETER temperature 0",
        "PARAMETER repeat_penalty 1",
    ]
    for token in encoder.stop_tokens:
        if token.isprintable() and '"' not in token:  # Modelfiles do not support escaping
            lines.append(f'PARAMETER stop "{token}"')
    (folder / MODELFILE).write_text("\n".join(lines) + "\n", encoding="utf-8")


def serving_commands(folder: Path) -> dict[str, list[str]]:
    """Returns the shell commands for serving a model folder, keyed by serving option."""
    commands_by_backend = {}
    if (folder / MODELFILE).is_file():
        title = "with Ollama"
        if read_json(folder / CONFIG_FILE).get("model_type") not in CONVERTED_BY_LLAMA_CPP:
            title += " (not tested for this model family)"
        commands_by_backend[title] = _ollama_commands(folder)

    title = "with transformers"
    prompt_format = read_prompt_format(folder)
    if prompt_format is not None and prompt_format.kind != "chat":
        title += " (use /v1/completions, because the model was not trained on chats)"
    commands_by_backend[title] = [
        shell_command("pip", "install", "transformers[serving]"),
        shell_command("transformers", "serve", folder),
    ]
    return commands_by_backend


def _ollama_commands(folder: Path) -> list[str]:
    name = "-".join(re.findall(r"[a-z0-9]+", folder.resolve().name.lower())) or "tuned"
    arguments = (folder, folder / GGUF_FILE, "--llama-cpp", "llama.cpp")
    commands = [CLONE_COMMAND, shell_command("pip", "install", "sentencepiece")]
    if (folder / GGUF_FILE).exists():  # It has the weights of an earlier download.
        commands.append(shell_command("rm", folder / GGUF_FILE))
    return [
        *commands,
        shell_command("decentra", "model", "gguf", *arguments),
        shell_command("ollama", "create", name, "-f", folder / MODELFILE),
        shell_command("ollama", "run", name),
    ]
