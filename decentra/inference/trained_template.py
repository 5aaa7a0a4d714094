"""Derives the chat template with which a server gives a model the prompts of its training.

Tokenizers and their templates are untrusted, so call these functions via `run_within_limits`.
"""

import json
from contextlib import suppress
from dataclasses import dataclass

from decentra.config.prompt_format import PromptFormat
from decentra.data.skipping import UnusableRow
from decentra.errors import ConfigError
from decentra.models.hf.tokenizer import Chat
from decentra.train.rows.encoding import RowEncoder
from decentra.train.rows.prompts import render_prompt
from decentra.train.rows.rendering import ChatRenderer

_CONTENT = "~content~"  # placeholder for message content
_RAW_TEMPLATE = "{% for message in messages %}{{ message['content'] }}{% endfor %}"


def adds_bos(encoder: RowEncoder, prompt_format: PromptFormat) -> bool:
    """Returns whether a server has to put the tokenizer's BOS token before each prompt."""
    bos = _get_bos(encoder)
    if not bos or prompt_format.kind != "chat":
        return bool(bos)
    return render_prompt(encoder, prompt_format, _make_chat("user")).startswith(bos)


def jinja_template(encoder: RowEncoder, prompt_format: PromptFormat) -> str:
    """Returns the template for a GGUF file or a model's folder.

    A model that was not trained on chats gets its prompt unchanged. Any other keeps its template,
    which also formats tools, with `enable_thinking` fixed if that reproduces the trained prompt.

    Raises:
        ConfigError: If the chat template rejects a simple chat, or drops or repeats messages.
    """
    if prompt_format.kind != "chat":
        return "{{ bos_token }}" * adds_bos(encoder, prompt_format) + _RAW_TEMPLATE
    original = encoder.tokenizer.get_chat_template()
    fixed = {
        value: f"{{%- set enable_thinking = {json.dumps(value)} -%}}{original}"
        for value in (False, True)
    }
    candidates = [original, *fixed.values()]
    if prompt_format.enable_thinking is not None:
        candidates = [fixed[prompt_format.enable_thinking]]

    chat = _make_chat("user")
    trained = render_prompt(encoder, prompt_format, chat)
    # A shorter prompt is right too, because the model has learned to write the rest.
    for matches in (trained.__eq__, trained.startswith):
        for candidate in candidates:
            with suppress(UnusableRow):
                if all(map(matches, _render_as_servers(encoder, candidate, chat))):
                    return candidate
    return _find_affixes(encoder, prompt_format).to_jinja()


def _render_as_servers(encoder: RowEncoder, template: str, chat: Chat) -> list[str]:
    """Returns the prompts of llama.cpp and of Ollama, which turns thinking on by default."""
    prompts = []
    for defaults in ({}, {"enable_thinking": True}):
        variables = {"chat_template": template, **defaults}
        renderer = ChatRenderer(encoder.tokenizer, encoder.stop_tokens, variables)
        prompts.append(renderer.render_prompt(chat, may_reason=True))
    return prompts


def go_template(encoder: RowEncoder, prompt_format: PromptFormat) -> str:
    """Returns the template for a Modelfile. Raises the same errors as `jinja_template`."""
    if prompt_format.kind != "chat":
        return "{{ .Prompt }}"
    return _find_affixes(encoder, prompt_format).to_go()


@dataclass(frozen=True)
class _Affixes:
    """The text that a chat template writes around messages, without a BOS that the server adds."""

    start: str
    before_system: str
    after_system: str
    after_question: str
    after_answer: str
    before_answer: str

    def to_go(self) -> str:
        actions = [
            "if .System",
            _quote(self.before_system),
            ".System",
            _quote(self.after_system),
            "else",
            _quote(self.start),
            "end",
            "range .Messages",
            'if eq .Role "user"',
            ".Content",
            'else if eq .Role "assistant"',
            _quote(self.after_question),
            ".Content",
            _quote(self.after_answer),
            "end",
            "end",
            _quote(self.before_answer),
        ]
        return "\n".join("{{- " + action + " }}" for action in actions)

    def to_jinja(self) -> str:
        def around(before: str, message: str, after: str) -> str:
            return f"{{{{- {_quote(before)} + {message}['content'] + {_quote(after)} }}}}"

        lines = [
            "{%- if messages[0]['role'] == 'system' %}",
            around(self.before_system, "messages[0]", self.after_system),
            "{%- else %}",
            f"{{{{- {_quote(self.start)} }}}}",
            "{%- endif %}",
            "{%- for message in messages %}",
            "{%- if message['role'] == 'user' %}",
            "{{- message['content'] }}",
            "{%- elif message['role'] == 'assistant' %}",
            around(self.after_question, "message", self.after_answer),
            "{%- endif %}",
            "{%- endfor %}",
            f"{{{{- {_quote(self.before_answer)} if add_generation_prompt else '' }}}}",
        ]
        return "".join(lines)


def _find_affixes(encoder: RowEncoder, prompt_format: PromptFormat) -> _Affixes:
    start, before_answer = _split_prompt(encoder, prompt_format, "user")
    _, after_question, after_answer, _ = _split_prompt(
        encoder, prompt_format, "user", "assistant", "user"
    )
    try:
        before_system, after_system, _ = _split_prompt(encoder, prompt_format, "system", "user")
    except ConfigError:  # there is no system role, so prepend the system prompt to the question
        before_system = start
        after_system = "\n\n"
    return _Affixes(start, before_system, after_system, after_question, after_answer, before_answer)


def _split_prompt(encoder: RowEncoder, prompt_format: PromptFormat, *roles: str) -> list[str]:
    """Returns the template text around messages with the given roles."""
    prompt = render_prompt(encoder, prompt_format, _make_chat(*roles))
    # A server would encode trailing whitespace as a separate token. If training tokenized it
    # differently, strip the whitespace and let the model generate it.
    ending = prompt.rpartition(_CONTENT)[2]
    trained_tokens = encoder.encode_prefix(ending, is_chat=True)
    if encoder.tokenizer.encode(ending, add_special_tokens=False) != trained_tokens:
        prompt = prompt.rstrip()
    texts = prompt.removeprefix(_get_bos(encoder)).split(_CONTENT)
    if len(texts) != len(roles) + 1:
        raise ConfigError("the chat template drops or repeats messages")
    return texts


def _make_chat(*roles: str) -> Chat:
    return [{"role": role, "content": _CONTENT} for role in roles]


def _get_bos(encoder: RowEncoder) -> str:
    """Returns the tokens that the tokenizer puts before a text."""
    bos_ids = encoder.encode_prefix("", is_chat=False)
    return "".join(encoder.tokenizer.convert_ids_to_tokens(bos_ids))


def _quote(text: str) -> str:
    """Quotes text as a Go or Jinja string, preventing template or Modelfile injection."""
    return json.dumps(text, ensure_ascii=False)
