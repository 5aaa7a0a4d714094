"""Counts a trainer's steps and tokens. Its deltas are weighted by one of the two."""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import Any

import torch
from torch import Tensor, nn

# Each overflow halves the loss scale, which begins at 2**16. Far below 1, no scale will help.
MAX_SKIPPED_STEPS = 32


class TokenCounter:
    """A forward pre-hook that counts what a model is given to learn from.

    An integer input counts by its tokens, without the padding that an `attention_mask` marks. A
    floating-point input counts by its rows. A forward pass without gradients counts nothing.

    The hook refers to nothing else, because a copy of the model may include it.
    """

    def __init__(self) -> None:
        self.num_tokens = 0

    def __call__(self, _model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.is_grad_enabled():
            return
        positional_batch = next((arg for arg in args if isinstance(arg, Mapping)), {})
        batch = {**positional_batch, **kwargs}
        for value in (batch.get("input_ids"), *args, *batch.values()):
            if isinstance(value, Tensor) and value.ndim:
                self.num_tokens += _count_tokens(value, batch.get("attention_mask"))
                return


def length_of(items: object) -> int | None:
    """Returns the length of a loader or dataset. For a stream it is None, even if `len` raises."""
    try:
        return len(items) if isinstance(items, Sized) else None
    except (TypeError, NotImplementedError):
        return None


def _count_tokens(inputs: Tensor, mask: object) -> int:
    if inputs.is_floating_point():
        return len(inputs)
    if isinstance(mask, Tensor) and mask.shape == inputs.shape:
        return int(mask.count_nonzero())
    return inputs.numel()


class StepCounter:
    """The totals of a trainer, over all its ranks.

    Attributes:
        num_steps: Optimizer steps so far.
        num_tokens: The tokens of these steps.
        num_skipped_steps: The steps that have overflowed since the last one that counted.
        num_overflows: All steps that have overflowed.
        hook: Counts the tokens of the current step.
        expected_batch_size: Set with Opacus, where the size of a sampled batch is private. Every
            step then counts this size.
    """

    def __init__(self, expected_batch_size: float | None) -> None:
        self.num_steps = 0
        self.num_tokens = 0
        self.num_skipped_steps = 0
        self.num_overflows = 0
        self.hook = TokenCounter()
        self.expected_batch_size = expected_batch_size

    def count_step(self, num_ranks: int, num_tokens: int | None = None) -> None:
        """Adds a step. Without `num_tokens`, each rank is taken to have seen as many as this."""
        if self.expected_batch_size is not None:
            num_tokens = max(1, round(self.expected_batch_size * num_ranks))
        elif num_tokens is None:
            num_tokens = max(1, self.hook.num_tokens * num_ranks)
        self.num_steps += 1
        self.num_skipped_steps = 0
        self.num_tokens += int(num_tokens)
        self.hook.num_tokens = 0

    def skip_step(self) -> None:
        """Forgets the tokens of a step that has overflowed."""
        self.hook.num_tokens = 0
        self.num_skipped_steps += 1
        self.num_overflows += 1

    @property
    def has_exhausted_loss_scale(self) -> bool:
        """Whether the last step completed a series of `MAX_SKIPPED_STEPS` overflows."""
        return self.num_skipped_steps > 0 and self.num_skipped_steps % MAX_SKIPPED_STEPS == 0
