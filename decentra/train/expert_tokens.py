"""Reports how many tokens each expert of a `Trainer`'s model was trained on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from decentra.models.moe.experts import tokens_per_expert


class ExpertTokensCallback(TrainerCallback):
    """Reads the model's counts from the device, once in each optimizer step.

    Args:
        report: Gets the total of each expert, over all ranks.
    """

    def __init__(self, report: Callable[[dict[int, int]], None]) -> None:
        self._report = report

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        counts = enumerate(tokens_per_expert(kwargs["model"]))
        self._report({expert: args.world_size * count for expert, count in counts})
