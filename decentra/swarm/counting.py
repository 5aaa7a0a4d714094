"""Counts a trainer's optimizer steps and tokens.

The counts determine the weight of a peer's delta in the average. Synchronous runs weight by steps,
and asynchronous runs by tokens. A step overflows if its fp16 gradients are not finite. `GradScaler`
skips such a step, so it is not counted as training.
"""

from collections.abc import Mapping, Sized
from typing import Any

import torch
from torch import Tensor, nn

# A peer pauses after this many consecutive overflows. Each one halves the loss scale, which starts
# at 2**16. By then the scale is far below 1, and reducing it further would not help.
MAX_SKIPPED_STEPS = 32


class TokenCounter:
    """A forward pre-hook that counts the tokens or examples in a model's training inputs.

    It measures `input_ids` if present, and otherwise the first non-scalar tensor argument. A
    floating-point tensor contributes its batch size. Any other tensor contributes its number of
    elements, excluding padding if there is an `attention_mask` of the same shape. Forward passes
    with gradients disabled are ignored.

    The hook holds no references to other objects, because it may be copied along with the model.

    Attributes:
        was_called: Whether the model has been called since this flag was last cleared.
    """

    def __init__(self) -> None:
        self._count: int | Tensor = 0
        self.was_called = False

    @property
    def num_tokens(self) -> int:
        """The count since the last `reset`."""
        return int(self._count)

    def reset(self) -> None:
        """Sets the count to zero."""
        self._count = 0

    def __call__(self, _model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.was_called = True
        if not torch.is_grad_enabled():
            return
        positional_batch = next((arg for arg in args if isinstance(arg, Mapping)), {})
        batch = {**positional_batch, **kwargs}
        for value in (batch.get("input_ids"), *args, *batch.values()):
            if isinstance(value, Tensor) and value.ndim:
                self._count = self._count + _count_tokens(value, batch.get("attention_mask"))
                return


def get_length(items: object) -> int | None:
    """Returns the length of a loader or dataset, or None if `len` is unsupported or raises."""
    try:
        return len(items) if isinstance(items, Sized) else None
    except TypeError, NotImplementedError:
        return None


def _count_tokens(inputs: Tensor, mask: object) -> int | Tensor:
    if inputs.is_floating_point():
        return len(inputs)
    if isinstance(mask, Tensor) and mask.shape == inputs.shape:
        # Reading the count would break a compiled graph. Uncompiled, it is cheapest to read it now,
        # before the device has the step's work in its queue.
        count = mask.count_nonzero()
        return count if torch.compiler.is_compiling() else int(count)
    return inputs.numel()


class StepCounter:
    """A trainer's step and token counts, as totals over all ranks.

    Attributes:
        num_steps: The number of completed optimizer steps.
        num_tokens: The number of tokens in the completed steps.
        num_skipped_steps: The number of overflowed steps since the last completed step.
        num_overflows: The total number of overflowed steps.
        hook: The forward pre-hook that counts the tokens of the current step.
        expected_batch_size: Opacus' expected batch size, or None without Opacus. It replaces the
            token count of every step, because the actual size of a sampled batch is private.
    """

    def __init__(self, expected_batch_size: float | None) -> None:
        self.num_steps = 0
        self.num_tokens = 0
        self.num_skipped_steps = 0
        self.num_overflows = 0
        self.hook = TokenCounter()
        self.expected_batch_size = expected_batch_size

    def count_step(self, num_ranks: int, num_tokens: int | None = None) -> None:
        """Counts a step. `num_tokens` defaults to this rank's token count times `num_ranks`."""
        if self.expected_batch_size is not None:
            num_tokens = max(1, round(self.expected_batch_size * num_ranks))
        elif num_tokens is None:
            num_tokens = max(1, self.hook.num_tokens * num_ranks)
        self.num_steps += 1
        self.num_skipped_steps = 0
        self.num_tokens += int(num_tokens)
        self.hook.reset()

    def skip_step(self) -> None:
        """Counts an overflowed step, and discards its token count."""
        self.hook.reset()
        self.num_skipped_steps += 1
        self.num_overflows += 1

    @property
    def has_exhausted_loss_scale(self) -> bool:
        """Whether the last step completed a series of `MAX_SKIPPED_STEPS` consecutive overflows."""
        return self.num_skipped_steps > 0 and self.num_skipped_steps % MAX_SKIPPED_STEPS == 0
