"""Makes a `Trainer` of transformers follow a device plan."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from decentra.doctor.plan import DevicePlan
from decentra.recipes.micro_batches import MicroBatcher
from decentra.runs.loading import own_device

Batch = dict[str, Any]


def on_planned_device(args: Any, plan: DevicePlan) -> Any:
    """Returns the same `TrainingArguments`, now for the plan's device only.

    Left alone, they take the first GPU, and spread each batch over all that are visible. They have
    no public setting for that. The ranks of a distributed job already have one device each.
    """
    if plan.num_ranks == 1:
        args._setup_devices = own_device(plan)
        args.distributed_state.device = args.device  # accelerate moves the model there
        args._n_gpu = min(args.n_gpu, 1)
    return args


def add_memory_fallback(trainer: Any) -> None:
    """Makes a trainer split its batches when memory runs out, and go on with the same step."""
    trainer.training_step = _SplittingStep(trainer)


class _SplittingStep:
    """Stands in for `Trainer.training_step`.

    It keeps the batches of the current optimizer step, whose gradients are lost with a failed one.
    """

    def __init__(self, trainer: Any) -> None:
        args = trainer.args
        self._trainer = trainer
        self._training_step = trainer.training_step
        self._batcher = MicroBatcher(args.per_device_train_batch_size, args.device, args.world_size)
        self._global_step = -1
        self._done: list[Batch] = []  # their gradients are in the model
        self._pending: list[Batch] = []

    def __call__(self, model: Any, inputs: Batch, num_items_in_batch: Any = None) -> Tensor:
        if self._global_step != self._trainer.state.global_step:
            self._global_step = self._trainer.state.global_step
            self._done.clear()
        self._pending = [inputs]

        def compute() -> Tensor:
            while self._pending:
                loss = self._backward(model, self._pending[0], num_items_in_batch)
                self._done.append(self._pending.pop(0))
            return loss  # the trainer has already logged the losses of earlier batches

        def discard() -> None:
            model.zero_grad()
            self._pending = self._done + self._pending
            self._done = []
            self._limit_evaluation_batches()

        return self._batcher.run(compute, discard)

    def _limit_evaluation_batches(self) -> None:
        args = self._trainer.args
        args.per_device_eval_batch_size = min(args.per_device_eval_batch_size, self._batcher.size)

    def _backward(self, model: Any, batch: Batch, num_items_in_batch: Any) -> Tensor:
        # A loss that is a mean over its own rows is divided by this number. Others are divided by
        # the tokens of the whole step, and so add up by themselves.
        num_batches = self._trainer.current_gradient_accumulation_steps
        losses = []
        try:
            for part, fraction in _split(batch, self._batcher.size):
                self._trainer.current_gradient_accumulation_steps = num_batches / fraction
                losses.append(self._training_step(model, part, num_items_in_batch))
        finally:
            self._trainer.current_gradient_accumulation_steps = num_batches
        return torch.stack(losses).sum()


def _split(batch: Batch, size: int) -> Iterator[tuple[Batch, float]]:
    """Yields parts of at most `size` rows, each with its fraction of the rows."""
    num_rows = len(batch["input_ids"])
    for first in range(0, num_rows, size):
        part = dict(batch)
        for key, value in batch.items():
            if isinstance(value, Tensor) and value.shape[:1] == (num_rows,):
                part[key] = value[first : first + size]
        yield part, len(part["input_ids"]) / num_rows
