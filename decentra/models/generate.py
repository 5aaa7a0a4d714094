"""Continues a text with transformers' `generate`, also beyond the positions that a model has.

Shapes: T tokens of the text so far, N new tokens.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentra.models.evaluate import check_tokens
from decentra.models.hf.architecture import count_positions
from decentra.runtime import activity

if TYPE_CHECKING:
    from decentra.models.hf.types import Model


@activity.step("generating")
def generate(
    model: Model,
    prompt_T: Tensor,
    num_tokens: int,
    *,
    temperature: float,
    top_k: int | None,
) -> Tensor:
    """Returns up to `num_tokens` new tokens, int64 [N]. An EOS token ends them earlier.

    When the text fills the model's positions, generation continues from the last half of it.

    Args:
        model: A causal language model of transformers.
        prompt_T: int64 [T], at least one token.
        num_tokens: The most tokens to add.
        temperature: 0 always takes the likeliest token.
        top_k: Sample from this many of the likeliest tokens. None: from all.

    Raises:
        ConfigError: The model has no embedding for a token of the prompt.
    """
    check_tokens(model, prompt_T)
    sampling: dict[str, Any] = {"do_sample": False, "repetition_penalty": 1.0}
    if temperature:
        sampling = {"do_sample": True, "temperature": temperature, "top_k": top_k or 0}
    eos = model.generation_config.eos_token_id
    eos_tokens = eos if isinstance(eos, list) else [eos]
    length = len(prompt_T) + num_tokens
    limit = max(2, count_positions(model.config) or length)

    text_T = prompt_T.to(model.device)
    while len(text_T) < length:
        context_T = text_T if len(text_T) < limit else text_T[-(limit // 2) :]
        num_wanted = min(length - len(text_T), limit - len(context_T))
        output_1T = model.generate(  # type: ignore[operator]
            input_ids=context_T[None],
            attention_mask=torch.ones_like(context_T[None]),
            max_new_tokens=num_wanted,
            **sampling,
        )
        new_N = output_1T[0, len(context_T) :]
        text_T = torch.cat([text_T, new_N])
        if len(new_N) < num_wanted or int(new_N[-1]) in eos_tokens:
            break
    return text_T[len(prompt_T) :].cpu()
