"""Text of a decoder, one token after the other. It has no cache: each token reads the whole text
again.

Shapes: T tokens of the text, G of them new, V vocabulary, K candidates.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decentra.model.decoder import Decoder


def continued(
    model: Decoder,
    text_T: Tensor,
    num_tokens: int,
    *,
    temperature: float,
    top_k: int | None,
    seed: int,
) -> Tensor:
    """The next ``num_tokens`` tokens, int64 [G]. ``temperature`` 0: always the likeliest."""
    generator, num_read = torch.Generator().manual_seed(seed), len(text_T)
    with torch.inference_mode():
        for _ in range(num_tokens):
            logits_V = model(text_T[None, -model.spec.max_seq_len :]).logits_BTV[0, -1]
            best = logits_V.topk(min(top_k or len(logits_V), len(logits_V)) if temperature else 1)
            probs_K = ((best.values - best.values.max()) / (temperature or 1.0)).softmax(-1)
            text_T = torch.cat(
                [text_T, best.indices[torch.multinomial(probs_K, 1, generator=generator)]]
            )
    return text_T[num_read:]
