"""Text generation with transformers' `generate`, including beyond the model's context length.

Shapes: T tokens in the current sequence, N new tokens, B prompts.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from decentra.models.evaluate import check_tokens
from decentra.models.hf.architecture import count_positions
from decentra.runtime import activity
lazy from decentra.models.hf.types import Model

BATCH_TOP_K = 50
# The entries of a generation config that describe the model, or that the callers pass themselves.
_KEPT_SETTINGS = {
    *("bos_token_id", "eos_token_id", "pad_token_id", "use_cache", "cache_implementation"),
    *("max_new_tokens", "remove_invalid_values", "transformers_version", "_from_model_config"),
}


@activity.step("generating")
def generate(
    model: Model,
    prompt_T: Tensor,
    num_tokens: int,
    *,
    temperature: float,
    top_k: int | None,
) -> Tensor:
    """Generates up to `num_tokens` new tokens (int64 [N]), stopping early at an EOS token.

    When the sequence reaches the model's context length, generation continues with the most recent
    half of the context.

    Args:
        model: A transformers causal language model.
        prompt_T: The prompt token ids (int64 [T]). Must not be empty.
        num_tokens: The maximum number of tokens to generate.
        temperature: The sampling temperature. 0 selects greedy decoding.
        top_k: The number of most likely tokens to sample from, or None for the whole vocabulary.

    Raises:
        ConfigError: If a prompt token id is outside the model's vocabulary.
    """
    check_tokens(model, prompt_T)
    sampling = _sampling_arguments(model, temperature, top_k)
    length = len(prompt_T) + num_tokens
    limit = max(2, count_positions(model.config) or length)

    text_T = prompt_T.to(model.device)
    while len(text_T) < length:
        context_T = text_T if len(text_T) < limit else text_T[-(limit // 2) :]
        num_requested = min(length - len(text_T), limit - len(context_T))
        output_1T = model.generate(  # type: ignore[operator]
            input_ids=context_T[None],
            attention_mask=torch.ones_like(context_T[None]),
            max_new_tokens=num_requested,
            **sampling,
        )
        new_N = output_1T[0, len(context_T) :]
        text_T = torch.cat([text_T, new_N])
        if len(new_N) < num_requested or int(new_N[-1]) in _eos_tokens(model):
            break
    return text_T[len(prompt_T) :].cpu()


def generate_batch(
    model: Model, prompts: Sequence[Sequence[int]], num_tokens: int, *, is_greedy: bool
) -> list[list[int]]:
    """Generates up to `num_tokens` new tokens per prompt, including the first EOS token.

    Generation stops for the whole batch when the longest sequence reaches the context length.

    Args:
        model: A transformers causal language model.
        prompts: The token ids of each prompt. No prompt may be empty.
        num_tokens: The maximum number of tokens to generate per prompt.
        is_greedy: Whether to use greedy decoding instead of top-k sampling with `BATCH_TOP_K`.

    Raises:
        ConfigError: If a prompt token id is outside the model's vocabulary.
    """
    length = max(map(len, prompts), default=0)
    num_tokens = min(num_tokens, (count_positions(model.config) or length + num_tokens) - length)
    if not prompts or num_tokens < 1:
        return [[] for _ in prompts]
    rows = [torch.tensor(prompt) for prompt in prompts]
    tokens_BT = pad_sequence(rows, batch_first=True, padding_side="left")
    mask_BT = pad_sequence(list(map(torch.ones_like, rows)), batch_first=True, padding_side="left")
    check_tokens(model, tokens_BT)
    output_BT = model.generate(  # type: ignore[operator]
        input_ids=tokens_BT.to(model.device),
        attention_mask=mask_BT.to(model.device),
        max_new_tokens=num_tokens,
        pad_token_id=0,  # any id works, because padding only follows an EOS token
        use_cache=True,
        remove_invalid_values=True,  # otherwise an overflow in one row fails the whole batch
        **_sampling_arguments(model, 0.0 if is_greedy else 1.0, BATCH_TOP_K),
    )
    eos_tokens = _eos_tokens(model)
    texts = []
    for text in output_BT[:, length:].tolist():
        ends = [position + 1 for position, token in enumerate(text) if token in eos_tokens]
        texts.append(text[: min(ends, default=len(text))])
    return texts


def _sampling_arguments(model: Model, temperature: float, top_k: int | None) -> dict[str, Any]:
    """Returns arguments under which no other setting of the model affects the choice of tokens.

    transformers takes each setting that is not passed from the model's generation config, which
    may have beams, penalties, bans, forced tokens or a minimum length.
    """
    configured = model.generation_config.to_diff_dict()
    arguments: dict[str, Any] = dict.fromkeys(configured.keys() - _KEPT_SETTINGS)
    arguments |= {"do_sample": False, "num_beams": 1, "num_return_sequences": 1}
    if temperature:
        arguments |= {"do_sample": True, "temperature": temperature, "top_k": top_k or 0}
    if getattr(model.config, "output_router_logits", False):
        arguments["output_router_logits"] = False  # the router loss fails with a KV cache
    return arguments


def _eos_tokens(model: Model) -> list[int | None]:
    eos = model.generation_config.eos_token_id
    return list(eos) if isinstance(eos, list) else [eos]
