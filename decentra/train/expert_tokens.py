"""Counts how many tokens each expert of a `Trainer`'s model was trained on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from transformers import TrainerCallback

from decentra.models.experts import tokens_per_expert


class ExpertTokensCallback(TrainerCallback):
    """Counts within the model's forward passes, because checkpointing routes each token again.

    Args:
        report: Gets the total of each expert, over all ranks, before each optimizer step.
    """

    def __init__(self, report: Callable[[dict[int, int]], None]) -> None:
        self._report = report
        self._num_tokens = Counter[int]()  # by expert
        self._hooks = ExitStack()

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        model = kwargs["model"]
        self._hooks.enter_context(model.register_forward_pre_hook(self._before_forward))
        self._hooks.enter_context(model.register_forward_hook(self._after_forward))

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        counts = self._num_tokens.items()
        self._report({expert: args.world_size * count for expert, count in counts})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._hooks.close()

    def _before_forward(self, model: Any, *_: object) -> None:
        self._num_tokens.subtract(dict(enumerate(tokens_per_expert(model))))

    def _after_forward(self, model: Any, *_: object) -> None:
        self._num_tokens.update(dict(enumerate(tokens_per_expert(model))))
