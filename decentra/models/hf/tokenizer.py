"""Loads untrusted tokenizers and tests them under CPU time and memory limits.

The sanitiser (`hub.sanitiser`) validates the files against allowlists, but that is not sufficient.
A chat template is executable code. The Jinja sandbox blocks access to files and modules, but it
does not limit CPU time or memory. A tokenizer's normalizers and padding settings can also exhaust
these resources.
"""

import json
import tempfile
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

lazy from torch import Tensor
lazy from transformers import AutoTokenizer, PreTrainedConfig, PreTrainedTokenizerBase
lazy from transformers.utils.chat_template_utils import render_jinja_template

from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE
from decentra.hub.limits import run_with_limits
from decentra.models.hf.meta_model import config_from_bytes
from decentra.runtime.devices import is_out_of_memory

Chat = list[dict[str, Any]]

# The chat template for models without one. It marks roles with plain text, because such a model
# has not been trained on special role tokens.
PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message['role'].capitalize() }}: {{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' else '' }}\n{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
TEMPLATE_CPU_S = 3
TEMPLATE_MEMORY_BYTES = 256 << 20
TOKENIZER_CPU_S = 30
TOKENIZER_MEMORY_BYTES = 2 << 30
# A template or tokenizer may expand its input by this factor, plus room for a system prompt.
MAX_GROWTH_FACTOR = 16
MAX_ADDED_LENGTH = 1 << 15

_SAMPLE_TEXT = "".join(map(chr, [9, 10, *range(32, 0x250)])) + " The answer is 42."
_QUESTION = {"role": "user", "content": "What is the answer?"}
_ANSWER = {"role": "assistant", "content": "The answer is 42."}
_SAMPLE_SPECIAL_TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}
_SAMPLE_CHATS: list[Chat] = [
    [_QUESTION],
    [_QUESTION, _ANSWER],
    [{"role": "system", "content": "Be brief."}, *[_QUESTION, _ANSWER] * 16],
]


def load_tokenizer(folder: Path) -> PreTrainedTokenizerBase:
    """Loads a transformers tokenizer and its chat template from a folder.

    Raises:
        ConfigError: If transformers cannot load the tokenizer.
        IntegrityError: If the files fail the sanitiser's checks or the tokenizer exceeds the
            resource limits.
    """
    files = sanitiser.read_auxiliary_files(folder, _is_needed_by_tokenizer)
    if files.keys() <= {CONFIG_FILE}:  # transformers would create an empty tokenizer
        raise ConfigError(
            f"{folder} has no tokenizer; put the model's {sanitiser.TOKENIZER_FILE} there"
        )
    config = (
        config_from_bytes(files.pop(CONFIG_FILE)) if CONFIG_FILE in files else PreTrainedConfig()
    )
    with ExitStack() as stack:
        view = stack.enter_context(sanitiser.view(files))

        def load() -> Any:
            return AutoTokenizer.from_pretrained(
                view, config=config, local_files_only=True, trust_remote_code=False
            )

        _check_encoding_limits(lambda text: load()(text, verbose=False).input_ids)
        try:
            tokenizer: PreTrainedTokenizerBase = load()
        except Exception as error:  # the tokenizers library raises plain Exception
            reason = str(error).strip()[:500]
            raise ConfigError(
                f"{folder}: transformers cannot load this model's tokenizer: {reason}"
            ) from None
        # Keep the temporary files, because some tokenizers copy their vocabulary file on save.
        weakref.finalize(tokenizer, stack.pop_all().close)
    tokenizer.name_or_path = str(folder)
    check_chat_template(tokenizer)
    return tokenizer


def tokenizer_files(tokenizer: PreTrainedTokenizerBase) -> dict[str, bytes]:
    """Serializes a tokenizer to the files that `load_tokenizer` reads, keyed by file name."""
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        return sanitiser.read_auxiliary_files(Path(folder))


def _is_needed_by_tokenizer(name: str) -> bool:
    return name == CONFIG_FILE or sanitiser.is_tokenizer_file(name)


def _max_output_length(input_length: int) -> int:
    return MAX_GROWTH_FACTOR * input_length + MAX_ADDED_LENGTH


def check_growth(description: str, input_length: int, output_length: int) -> None:
    """Raises IntegrityError if template or tokenizer output is too long relative to its input."""
    if output_length > _max_output_length(input_length):
        raise IntegrityError(
            f"{description} expands its input more than {MAX_GROWTH_FACTOR} times; "
            "contact the model's provider"
        )


def _check_encoding_limits(encode: Callable[[str], list[int]]) -> None:
    num_tokens = run_with_limits(
        "the tokenizer",
        lambda: len(encode(_SAMPLE_TEXT)),
        cpu_s=TOKENIZER_CPU_S,
        memory_bytes=TOKENIZER_MEMORY_BYTES,
    )
    if num_tokens is not None and num_tokens > _max_output_length(len(_SAMPLE_TEXT)):
        raise IntegrityError(
            f"the tokenizer produces {num_tokens} tokens from {len(_SAMPLE_TEXT)} characters; "
            "contact the model's provider"
        )


def check_chat_template(tokenizer: PreTrainedTokenizerBase) -> None:
    """Validates a tokenizer's chat templates by rendering sample chats under resource limits.

    Raises:
        IntegrityError: If a template exceeds the CPU time, memory or output length limit.
    """
    templates = tokenizer.chat_template or {}
    texts = list(templates.values()) if isinstance(templates, dict) else [templates]
    _check_template_limits(texts, tokenizer.special_tokens_map)


def check_chat_template_files(files: Mapping[str, bytes]) -> None:
    """Validates the chat templates in a model's files by rendering samples under resource limits.

    Args:
        files: Sanitised file contents, keyed by file name. The caller writes these files without
            loading them as a tokenizer.

    Raises:
        IntegrityError: If a template exceeds the CPU time, memory or output length limit.
    """
    templates = []
    for name, data in files.items():
        if sanitiser.is_template_file(name):
            templates.append(data.decode(errors="replace"))
    for name in (sanitiser.TOKENIZER_CONFIG, "chat_template.json"):
        setting = json.loads(files.get(name, b"{}")).get("chat_template") or []
        if isinstance(setting, str):
            templates.append(setting)
        else:
            templates += [named_template["template"] for named_template in setting]
    _check_template_limits(templates, _SAMPLE_SPECIAL_TOKENS)


def _check_template_limits(templates: list[str], special_tokens: Mapping[str, Any]) -> None:
    render: Any = render_jinja_template  # the upstream type annotation is outdated

    def rendered_length(template: str, chat: Chat) -> int:
        try:
            texts, _ = render(
                [chat],
                chat_template=template,
                add_generation_prompt=chat[-1].get("role") != "assistant",
                **special_tokens,
            )
        except Exception as error:  # a template may reject a chat, e.g. one with a system prompt
            if is_out_of_memory(error):
                raise
            return 0
        return len(texts[0])

    def is_too_long() -> bool:
        for chat in _SAMPLE_CHATS:
            max_length = _max_output_length(len(str(chat)))
            if any(rendered_length(template, chat) > max_length for template in templates):
                return True
        return False

    if not templates:
        return
    exceeds_length = run_with_limits(
        "the chat template",
        is_too_long,
        cpu_s=TEMPLATE_CPU_S,
        memory_bytes=TEMPLATE_MEMORY_BYTES,
    )
    if exceeds_length:
        raise IntegrityError(
            f"the chat template expands its input more than {MAX_GROWTH_FACTOR} times; "
            "contact the model's provider"
        )


def find_tokenizer_differences(folder: Path, original: Path) -> list[str]:
    """Returns the names of the run's tokenizer files that differ from the original model's files.

    Files that are missing from the run are ignored. The tokenizer class name and `PLAIN_TEMPLATE`
    are also ignored, because `decentra init` adds them.

    Args:
        folder: The folder that contains the run's files.
        original: The folder of the run's base model.

    Raises:
        IntegrityError: If a file fails the sanitiser's checks.
    """
    run_files = sanitiser.read_auxiliary_files(folder, sanitiser.is_tokenizer_file)
    original_files = sanitiser.read_auxiliary_files(original, sanitiser.is_tokenizer_file)
    has_plain_template = run_files.get(sanitiser.TEMPLATE_FILE) == PLAIN_TEMPLATE.encode()
    if has_plain_template and sanitiser.TEMPLATE_FILE not in original_files:
        del run_files[sanitiser.TEMPLATE_FILE]

    def comparable(files: Mapping[str, bytes], name: str) -> Any:
        if name != sanitiser.TOKENIZER_CONFIG:
            return files.get(name)
        return json.loads(files.get(name, b"{}")) | {"tokenizer_class": None}

    differing = []
    for name in run_files:
        if comparable(run_files, name) != comparable(original_files, name):
            differing.append(name)
    return differing


def decode(tokenizer: PreTrainedTokenizerBase, tokens: list[int] | Tensor, **options: bool) -> str:
    """Decodes one token sequence to text, preserving spaces before punctuation."""
    return cast(str, tokenizer.decode(tokens, clean_up_tokenization_spaces=False, **options))
