"""Loads tokenizers through the gate, and tries them and their chat templates under limits.

A chat template is a program. Jinja's sandbox keeps it from files and modules, but not from taking
all time or memory. A tokenizer's normalizers and padding can do the same.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from decentra.errors import ConfigError, IntegrityError
from decentra.hf import gate
from decentra.hf.files import CONFIG
from decentra.hf.limits import is_out_of_memory, try_limited
from decentra.hf.pretrained import config_from_bytes

Chat = list[dict[str, Any]]

# For models that have none. It has no special tokens, which would be new to them.
PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message['role'].capitalize() }}: {{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' else '' }}\n{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
TEMPLATE_CPU_S = 3
TEMPLATE_MEMORY_BYTES = 256 << 20
CHATS_PER_S = 200  # real templates render thousands
TOKENIZER_CPU_S = 30
TOKENIZER_MEMORY_BYTES = 2 << 30
# A template or a tokenizer may make a text this many times as long, and add a system prompt.
MAX_GROWTH = 16
MAX_ADDED = 1 << 15

_SAMPLE_TEXT = "".join(map(chr, [9, 10, *range(32, 0x250)])) + " The answer is 42."
_QUESTION = {"role": "user", "content": "What is the answer?"}
_ANSWER = {"role": "assistant", "content": "The answer is 42."}
_SAMPLE_CHATS: list[Chat] = [
    [_QUESTION],
    [_QUESTION, _ANSWER],
    [{"role": "system", "content": "Be brief."}, *[_QUESTION, _ANSWER] * 16],
]


def tokenizer_files(folder: Path) -> dict[str, bytes]:
    """Returns the files that a folder's tokenizer is read from. Raises IntegrityError."""
    return gate.read_companions(folder, lambda name: name == CONFIG or gate.is_tokenizer_file(name))


def load_tokenizer(folder: Path) -> Any:
    """Returns the tokenizer of transformers in a folder, with its chat template.

    Raises:
        ConfigError: transformers cannot load it.
        IntegrityError: Its files do not pass the gate, or it exceeds the limits.
    """
    from transformers import AutoTokenizer, PreTrainedConfig

    files = tokenizer_files(folder)
    config = config_from_bytes(files.pop(CONFIG)) if CONFIG in files else PreTrainedConfig()
    with ExitStack() as stack:
        view = stack.enter_context(gate.view(files))

        def load() -> Any:
            return AutoTokenizer.from_pretrained(
                view, config=config, local_files_only=True, trust_remote_code=False
            )

        _try_encoding(lambda text: load()(text, verbose=False).input_ids)
        try:
            tokenizer = load()
        except Exception as error:  # the tokenizers library raises plain Exception
            reason = str(error).strip()[:500]
            raise ConfigError(
                f"{folder}: transformers cannot load this model's tokenizer: {reason}"
            ) from None
        # Some tokenizers copy their vocabulary's file when they are saved.
        weakref.finalize(tokenizer, stack.pop_all().close)
    tokenizer.name_or_path = str(folder)
    try_template(tokenizer)
    return tokenizer


def try_tokenizer_file(data: bytes) -> None:
    """Raises IntegrityError if a tokenizer.json exceeds the limits."""
    from tokenizers import Tokenizer

    def encode(text: str) -> list[int]:
        tokens: list[int] = Tokenizer.from_str(data.decode()).encode(text).ids
        return tokens

    _try_encoding(encode)


def _try_encoding(encode: Any) -> None:
    num_tokens = try_limited(
        "the tokenizer",
        lambda: len(encode(_SAMPLE_TEXT)),
        cpu_s=TOKENIZER_CPU_S,
        memory_bytes=TOKENIZER_MEMORY_BYTES,
    )
    if (num_tokens or 0) > MAX_GROWTH * len(_SAMPLE_TEXT) + MAX_ADDED:
        raise IntegrityError(
            f"the tokenizer makes {num_tokens} tokens of {len(_SAMPLE_TEXT)} characters; "
            "ask whoever gave you this model"
        )


def try_template(
    tokenizer: Any,
    chats: Iterable[Chat] = _SAMPLE_CHATS,
    num_chats: int = 0,
) -> None:
    """Renders chats with each of a tokenizer's templates, under limits.

    Args:
        tokenizer: Of transformers.
        chats: A template may behave well on samples only, so callers also try their real ones.
        num_chats: Their number, if they are so many that they need more time.

    Raises:
        IntegrityError: A template exceeds the limits.
    """
    templates = tokenizer.chat_template or {}
    texts = list(templates.values()) if isinstance(templates, dict) else [templates]
    _try_templates(texts, chats, num_chats, tokenizer.special_tokens_map)


def try_template_files(files: Mapping[str, bytes]) -> None:
    """As `try_template`, for files that have passed the gate and are written but not loaded."""
    texts = [
        data.decode(errors="replace") for name, data in files.items() if gate.is_template_file(name)
    ]
    for name in (gate.TOKENIZER_CONFIG, "chat_template.json"):
        template = json.loads(files.get(name, b"{}")).get("chat_template") or []
        texts += [template] if isinstance(template, str) else [t["template"] for t in template]
    _try_templates(texts, _SAMPLE_CHATS, 0, {"bos_token": "<s>", "eos_token": "</s>"})


def _try_templates(
    templates: list[str],
    chats: Iterable[Chat],
    num_chats: int,
    tokens: Mapping[str, Any],
) -> None:
    from transformers.utils.chat_template_utils import render_jinja_template

    render: Any = render_jinja_template  # its annotation is that of an older version

    def length_of(template: str, chat: Chat) -> int:
        try:
            texts, _ = render(
                [chat],
                chat_template=template,
                add_generation_prompt=chat[-1].get("role") != "assistant",
                **tokens,
            )
        except Exception as error:  # templates refuse chats, such as those with a system prompt
            if is_out_of_memory(error):
                raise
            return 0
        return len(texts[0])

    def is_too_long() -> bool:
        return any(
            length_of(template, chat) > MAX_GROWTH * len(str(chat)) + MAX_ADDED
            for chat in chats
            for template in templates
        )

    if not templates:
        return
    cpu_s = TEMPLATE_CPU_S + num_chats // CHATS_PER_S
    what = "the chat template"
    if try_limited(what, is_too_long, cpu_s=cpu_s, memory_bytes=TEMPLATE_MEMORY_BYTES):
        raise IntegrityError(
            f"{what} makes a chat more than {MAX_GROWTH} times as long; "
            "ask whoever gave you this model"
        )


def differences(folder: Path, original: Path) -> list[str]:
    """Returns the files in which a run's tokenizer differs from that of the original model.

    Files that the run lacks do not count, nor does what `init` adds: the name of the class, and
    `PLAIN_TEMPLATE`.

    Raises:
        IntegrityError: A file does not pass the gate.
    """
    ours = gate.read_companions(folder, gate.is_tokenizer_file)
    theirs = gate.read_companions(original, gate.is_tokenizer_file)
    if ours.get(gate.TEMPLATE_FILE) == PLAIN_TEMPLATE.encode() and gate.TEMPLATE_FILE not in theirs:
        del ours[gate.TEMPLATE_FILE]

    def comparable(files: Mapping[str, bytes], name: str) -> Any:
        if name != gate.TOKENIZER_CONFIG:
            return files.get(name)
        return json.loads(files.get(name, b"{}")) | {"tokenizer_class": None}

    return [name for name in ours if comparable(ours, name) != comparable(theirs, name)]
