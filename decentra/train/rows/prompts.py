"""Detects the prompt format of training rows, and builds inference prompts in the same format.

A row is one training example: a chat, a prompt with its completion, or plain text. A fine-tuned
model answers best if its prompts are rendered and tokenized exactly like its training rows.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from decentra.config.prompt_format import PromptFormat
from decentra.data.normalize import DataRow
from decentra.data.skipping import UnusableRow
from decentra.errors import ConfigError
from decentra.hub.limits import run_with_limits
from decentra.models.hf.tokenizer import TEMPLATE_CPU_S, TEMPLATE_MEMORY_BYTES, Chat
from decentra.train.rows.encoding import EncodedRow, RowEncoder
from decentra.train.rows.reasoning import has_reasoning
from decentra.train.rows.rendering import ChatRenderer
from decentra.train.rows.spelling import escape


def get_prompt_format(row: DataRow) -> PromptFormat:
    """Returns the format of a row that was encoded successfully."""
    values = row.values
    if "text" in values:
        return PromptFormat("text")
    if not row.is_chat:
        return PromptFormat("completion")
    chat = values.get("messages") or values["prompt"] + values["completion"]
    enable_thinking = values.get("chat_template_kwargs", {}).get("enable_thinking")
    return PromptFormat(
        "chat",
        has_system_prompt=chat[0]["role"] == "system",
        has_reasoning=any(map(has_reasoning, chat)),
        enable_thinking=None if enable_thinking is None else bool(enable_thinking),
    )


def count_formats(
    rows: Iterable[tuple[DataRow, EncodedRow]], counts: Counter[PromptFormat]
) -> Iterator[tuple[DataRow, EncodedRow]]:
    """Yields all rows, and adds the format of each usable one to `counts`."""
    for row, encoded in rows:
        if encoded.sequences:
            counts[get_prompt_format(row)] += 1
        yield row, encoded


def has_chats(counts: Counter[PromptFormat]) -> bool:
    """Returns whether `count_formats` has counted a chat."""
    return any(prompt_format.kind == "chat" for prompt_format in counts)


def render_prompt(encoder: RowEncoder, prompt_format: PromptFormat, chat: Chat) -> str:
    """Returns the generation prompt for the chat's next answer in the given format.

    The chat template is untrusted, so call this function through `run_within_limits`, which
    enforces CPU and memory limits.

    Raises:
        ConfigError: If the template rejects the chat or drops part of it.
    """
    variables = {}
    if prompt_format.enable_thinking is not None:
        variables["enable_thinking"] = prompt_format.enable_thinking
    renderer = ChatRenderer(encoder.tokenizer, encoder.stop_tokens, variables)
    try:
        return renderer.render_prompt(chat, may_reason=prompt_format.has_reasoning)
    except UnusableRow as error:
        raise ConfigError(f"cannot format this prompt: {error}") from None


def encode_prompt(
    encoder: RowEncoder, prompt_format: PromptFormat, prompt: str, system: str | None = None
) -> list[int]:
    """Returns the prompt's token IDs, encoded as they would be in a training row.

    Args:
        encoder: The row encoder with the model's tokenizer.
        prompt_format: The format of the training rows.
        prompt: A question, or the beginning of a text.
        system: The system prompt. Only valid for the chat format.

    Raises:
        ConfigError: If the prompt has no tokens, or the format or template does not support it.
        IntegrityError: If the template or the tokenizer exceeds its resource limits.
    """
    is_chat = prompt_format.kind == "chat"
    if system and not is_chat:
        raise ConfigError(
            f"--system is for chats, and the prompt's format is '{prompt_format.kind}'; "
            "omit --system, or pass --format chat"
        )
    text = prompt
    if is_chat:
        chat = [{"role": "system", "content": system}] if system else []
        chat.append({"role": "user", "content": prompt})
        text = run_within_limits(
            lambda: render_prompt(encoder, prompt_format, escape(chat, encoder.delimiters))
        )
    tokens = run_within_limits(lambda: encoder.encode_prefix(text, is_chat=is_chat))
    if not tokens:
        raise ConfigError("the prompt has no tokens; pass at least one word")
    return tokens


def run_within_limits[T](job: Callable[[], T]) -> T:
    """Runs a job in a resource-limited subprocess, then reruns it locally and returns the result.

    The first run only checks that the job stays within the limits. Its result may be too large to
    return from the subprocess.
    """
    run_with_limits(
        "the chat template or the tokenizer",
        lambda: bool(job()),
        cpu_s=TEMPLATE_CPU_S,
        memory_bytes=TEMPLATE_MEMORY_BYTES,
    )
    return job()
