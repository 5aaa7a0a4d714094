"""Generates text with any model folder that decentra writes.

Shapes: T tokens of the prompt, N new tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import transformers
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.generate import generate
from decentra.models.hf.tokenizer import check_chat_template, load_tokenizer
from decentra.runs.loading import load_for_inference
from decentra.tools import adapter_routing


def generate_text(
    folder: Path,
    prompt: str,
    *,
    num_tokens: int,
    temperature: float,
    top_k: int | None,
    seed: int,
    report: Callable[[str], None] = lambda _message: None,
) -> str:
    """Returns a model's continuation of a prompt, or its answer if it has a chat template.

    Args:
        folder: A model, an adapter, or what `model add-expert` wrote.
        prompt: The text to continue, or the question.
        num_tokens: The most tokens to add.
        temperature: 0 always takes the likeliest token.
        top_k: Sample from this many of the likeliest tokens. None samples from all.
        seed: For sampling.
        report: Is told which weights were chosen, if the folder has several.

    Raises:
        ConfigError: The folder holds no model that can read this prompt.
        IntegrityError: Its files are damaged.
    """
    prompt = prompt.encode(errors="replace").decode()  # arguments may hold bytes that are no UTF-8
    tokenizer: Any
    if adapter_routing.has_routed_adapters(folder):
        routed_model = adapter_routing.RoutedAdapterModel(folder, load_for_inference)
        owner = routed_model.choose_owner(prompt)
        report(f"answered by {owner or 'the base model'}")
        tokenizer = routed_model.encoder.tokenizer
        prompt_T = _encode_prompt(tokenizer, prompt)
        model = routed_model.activate(owner)
    else:
        check_model_folder(folder)
        tokenizer = load_tokenizer(folder)
        prompt_T = _encode_prompt(tokenizer, prompt)
        model = load_for_inference(folder)

    transformers.set_seed(seed)
    new_N = generate(model, prompt_T, num_tokens, temperature=temperature, top_k=top_k)
    text = str(tokenizer.decode(new_N, skip_special_tokens=True))
    return f"\n{text}" if tokenizer.chat_template else text


def check_model_folder(folder: Path) -> None:
    """Raises ConfigError if there is no such folder."""
    if not folder.is_dir():
        raise ConfigError(f"{folder}: no such folder; get a model with 'decentra pull'")


def _encode_prompt(tokenizer: Any, prompt: str) -> Tensor:
    """Returns the tokens, int64 [T], in the tokenizer's chat template if it has one."""
    if tokenizer.chat_template:
        chat = [{"role": "user", "content": prompt}]
        check_chat_template(tokenizer, [chat])
        try:
            encoded = tokenizer.apply_chat_template(
                chat,
                add_generation_prompt=True,
                return_tensors="pt",
                return_dict=True,
            )
        except Exception as error:  # a template is a program, and can fail in any way
            raise ConfigError(f"the model's chat template fails: {error!s:.500}") from None
    else:
        encoded = tokenizer(prompt, return_tensors="pt")
    prompt_T: Tensor = encoded["input_ids"][0]
    if len(prompt_T) == 0:
        raise ConfigError("the prompt gives no tokens; does the model's folder have its tokenizer?")
    return prompt_T
