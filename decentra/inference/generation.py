"""Generates text from a model, adapter or adapter library saved by decentra.

An adapter library is a folder of adapters with a common base model. A router selects one of them
for each prompt.

Shapes: T prompt tokens, N generated tokens.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import transformers
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from decentra.config.prompt_format import PromptFormat, PromptKind
from decentra.errors import ConfigError
from decentra.inference.model_source import load_model_tokenizer, routed_folder
from decentra.inference.routing.library import is_library, read_library
from decentra.inference.routing.router import Router
from decentra.models.generate import generate
from decentra.models.hf.format_file import read_prompt_format
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE, decode
from decentra.runs.loading import load_for_inference
from decentra.train.rows.encoding import make_encoder
from decentra.train.rows.prompts import encode_prompt

TEXT_TEMPERATURE = 0.8  # base models repeat themselves under greedy decoding


@dataclass(frozen=True)
class Generation:
    """The generated text, the prompt format used, and the adapter selected from a library."""

    text: str
    kind: PromptKind
    adapter: str | None


def generate_text(
    folder: Path,
    prompt: str,
    *,
    num_tokens: int,
    temperature: float | None,
    top_k: int | None,
    seed: int,
    kind: PromptKind | None = None,
    system: str | None = None,
    adapter: str | None = None,
    bits: int | None = None,
    report: Callable[[str], None] = lambda _message: None,
) -> Generation:
    """Generates text from a prompt, using the prompt format that the model was trained on.

    Args:
        folder: The folder of a model, an adapter or an adapter library.
        prompt: The text to continue, or the question to answer.
        num_tokens: The maximum number of tokens to generate.
        temperature: The sampling temperature, where 0 means greedy decoding. If None, uses 0 for
            models with a chat template, which includes all fine-tuned models, and
            `TEXT_TEMPERATURE` otherwise.
        top_k: The number of most likely tokens to sample from, or None to disable top-k filtering.
        seed: The random seed for sampling.
        kind: The prompt format, overriding the format saved in `folder`.
        system: The system prompt for the chat format.
        adapter: The library adapter to use instead of the adapter selected by the router.
        bits: The bit width of the weights. Default: not quantized.
        report: A callback that receives informational messages for the user.

    Raises:
        ConfigError: If the folder does not contain a model that can process the prompt.
        IntegrityError: If the model files are corrupt.
    """
    prompt = prompt.encode(errors="replace").decode()  # CLI arguments may contain invalid UTF-8
    system = system and system.encode(errors="replace").decode()
    if is_library(folder):
        library = read_library(folder)
        adapter = library.parse_choice(adapter) if adapter else Router(folder).choose(prompt)
        report(f"answered by {adapter or 'the base model'}")
        folder = routed_folder(library, adapter)
    elif adapter is not None:
        raise ConfigError(f"--adapter requires a library, but {folder} is not one; omit the option")
    tokenizer = load_model_tokenizer(folder)

    prompt_format = choose_format(folder, tokenizer, kind)
    if prompt_format.has_system_prompt and system is None:
        report("the model was trained with a system prompt; pass one with --system")
    if prompt_format.kind == "chat":
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
    if temperature is None:
        is_tuned = tokenizer.chat_template or prompt_format.kind != "text"
        temperature = 0.0 if is_tuned else TEXT_TEMPERATURE
    encoder = make_encoder(tokenizer, {}, folder, len(tokenizer))
    prompt_T = torch.tensor(encode_prompt(encoder, prompt_format, prompt, system))

    model = load_for_inference(folder, bits=bits)
    transformers.set_seed(seed)
    new_N = generate(model, prompt_T, num_tokens, temperature=temperature, top_k=top_k)
    text = _decode_continuation(tokenizer, prompt_T, new_N)
    read = decode(tokenizer, prompt_T)
    repeats_space = prompt.endswith(" ") and not read.endswith(" ")
    if prompt_format.kind == "chat" or repeats_space:
        text = text.removeprefix(" ")
    return Generation(text, prompt_format.kind, adapter)


def choose_format(
    folder: Path, tokenizer: PreTrainedTokenizerBase, kind: PromptKind | None = None
) -> PromptFormat:
    """Returns the prompt format saved with a model, or infers the format from the tokenizer.

    Args:
        folder: The folder of a model or an adapter.
        tokenizer: The model's tokenizer.
        kind: An explicit format, which overrides both the saved and the inferred format.
    """
    trained = read_prompt_format(folder)
    if trained is not None and kind in (None, trained.kind):
        return trained
    kind = kind or ("chat" if tokenizer.chat_template else "text")
    return PromptFormat(kind, has_reasoning=True)  # lets the model decide whether to reason


def _decode_continuation(
    tokenizer: PreTrainedTokenizerBase, prompt_T: Tensor, new_N: Tensor
) -> str:
    """Decodes new tokens together with the prompt, because SentencePiece drops leading spaces."""
    before = decode(tokenizer, prompt_T, skip_special_tokens=True)
    full_text = decode(tokenizer, torch.cat([prompt_T, new_N]), skip_special_tokens=True)
    return full_text[len(before) :]
