"""Generates text with any model folder that decentra writes.

Shapes: T tokens of the prompt, N new tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch
import transformers
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from decentra.config.prompt_format import PromptFormat, PromptKind
from decentra.errors import ConfigError
from decentra.inference.model_source import routed_folder, tokenizer_of
from decentra.inference.routing.library import is_library, read_library
from decentra.inference.routing.router import Router
from decentra.models.generate import generate
from decentra.models.hf.format_file import read_prompt_format
from decentra.models.hf.tokenizer import PLAIN_TEMPLATE, decode
from decentra.runs.loading import load_for_inference
from decentra.train.rows.encoding import make_encoder
from decentra.train.rows.prompts import encode_prompt

TEXT_TEMPERATURE = 0.8  # with the likeliest tokens, a model that is only pretrained repeats itself


@dataclass(frozen=True)
class Generation:
    """A model's text, the kind of prompt that it got, and the adapter that a library chose."""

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
    report: Callable[[str], None] = lambda _message: None,
) -> Generation:
    """Prompts a model in the format that it was trained on, and returns what it writes.

    Args:
        folder: A model, an adapter, or a library.
        prompt: The text to continue, or the question.
        num_tokens: The most tokens to add.
        temperature: 0 always takes the likeliest token. None is 0 for a model with a chat
            template, as every fine-tuned one has, and else `TEXT_TEMPERATURE`.
        top_k: Sample from this many of the likeliest tokens. None samples from all.
        seed: For sampling.
        kind: Overrides the format that the folder names.
        system: The system prompt of a chat.
        adapter: The one of a library that answers, instead of the router's choice.
        report: Gets notes for the user.

    Raises:
        ConfigError: The folder holds no model that can read this prompt.
        IntegrityError: Its files are damaged.
    """
    prompt = prompt.encode(errors="replace").decode()  # arguments may hold bytes that are no UTF-8
    system = system and system.encode(errors="replace").decode()
    if is_library(folder):
        library = read_library(folder)
        adapter = library.parse_choice(adapter) if adapter else Router(folder).choose(prompt)
        report(f"answered by {adapter or 'the base model'}")
        folder = routed_folder(library, adapter)
    elif adapter is not None:
        raise ConfigError(f"--adapter chooses from a library, and {folder} is none; leave it out")
    tokenizer = tokenizer_of(folder)

    prompt_format = choose_format(folder, tokenizer, kind)
    if prompt_format.has_system_prompt and system is None:
        report("the model was trained with a system prompt; give yours with --system")
    if prompt_format.kind == "chat":
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
    if temperature is None:
        is_tuned = tokenizer.chat_template or prompt_format.kind != "text"
        temperature = 0.0 if is_tuned else TEXT_TEMPERATURE
    encoder = make_encoder(tokenizer, {}, folder, len(tokenizer))
    prompt_T = torch.tensor(encode_prompt(encoder, prompt_format, prompt, system))

    model = load_for_inference(folder)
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
    """Returns the format that a folder names, or else the one that its tokenizer suggests.

    Args:
        folder: A model or an adapter.
        tokenizer: Its tokenizer.
        kind: The user's choice, which goes before both.
    """
    trained = read_prompt_format(folder)
    if trained is not None and kind in (None, trained.kind):
        return trained
    kind = kind or ("chat" if tokenizer.chat_template else "text")
    return PromptFormat(kind, has_reasoning=True)  # that leaves it to the model


def _decode_continuation(
    tokenizer: PreTrainedTokenizerBase, prompt_T: Tensor, new_N: Tensor
) -> str:
    """Decodes new tokens after their prompt, since SentencePiece drops a space at the start."""
    before = decode(tokenizer, prompt_T, skip_special_tokens=True)
    whole = decode(tokenizer, torch.cat([prompt_T, new_N]), skip_special_tokens=True)
    return whole[len(before) :]
