"""Takes a `Trainer` to the step at which a synchronous run needs it: its rows and its schedule."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import IterableDataset, Sampler, SequentialSampler
from transformers import TrainerState, TrainingArguments

from decentra.errors import ConfigError
from decentra.swarm.batches import begin_epoch, sampler_owner, takes_generator


class ResumedSampler(Sampler[int]):
    """Yields the epochs of another sampler from a given place on, whichever the `Trainer` names.

    Args:
        sampler: The other sampler.
        seed: For `begin_epoch`.
        first_epoch: The epoch of the place.
        num_skipped_rows: The rows of that epoch before the place.
    """

    def __init__(self, sampler: Any, seed: int, first_epoch: int, num_skipped_rows: int) -> None:
        self._sampler = sampler
        self._seed = seed
        self._first_epoch = first_epoch
        self._num_skipped_rows = num_skipped_rows
        self._named_epochs: set[int] = set()

    def set_epoch(self, epoch: int) -> None:
        """Begins the next epoch, unless the `Trainer` has named this one before."""
        self._named_epochs.add(epoch)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[int]:
        num_passes = max(0, len(self._named_epochs) - 1)
        epoch = self._first_epoch + num_passes
        indices = begin_epoch(self._sampler, self._sampler, epoch, self._seed)
        return islice(indices, 0 if num_passes else self._num_skipped_rows, None)


def resume_rows(
    step: int, args: TrainingArguments, state: TrainerState, loader: Any, seed: int
) -> None:
    """Makes the loader of a `Trainer` that has not begun yet yield the rows from a step on.

    Args:
        step: The steps of this peer that the run has already.
        args: The trainer's arguments.
        state: Its state, which may come from a checkpoint of an earlier or later step.
        loader: Its loader, which accelerate has prepared.
        seed: For a sampler that would shuffle anew in each process.

    Raises:
        ConfigError: The rows of that step cannot be reached. The message says what to change.
    """
    if not _has_repeatable_order(loader):
        _check_place_in_stream(step, args, state)
        return
    epoch, num_skipped_steps = divmod(step, steps_per_epoch(args, loader))
    if epoch < state.global_step // steps_per_epoch(args, loader):
        raise ConfigError(
            f"the run goes on at this peer's step {step}, and the checkpoint of step "
            f"{state.global_step} is from a later epoch. Take an earlier one, or write "
            "trainer.train() without resume_from_checkpoint"
        )
    if state.global_step:
        args.ignore_data_skip = True  # or else the Trainer would skip the checkpoint's rows too
    rows_per_step = args.gradient_accumulation_steps * loader.total_batch_size
    owner = sampler_owner(loader)
    owner.sampler = ResumedSampler(owner.sampler, seed, epoch, num_skipped_steps * rows_per_step)


def resume_schedule(step: int, state: TrainerState, scheduler: object) -> None:
    """Sets a `Trainer`'s count of steps, and its learning rate, to those after `step` steps."""
    if step == state.global_step:
        return
    state.global_step = step
    if not isinstance(scheduler, LambdaLR):
        warnings.warn(
            f"this peer goes on at step {step}, but its {type(scheduler).__name__} does not: "
            "only a LambdaLR follows the run",
            stacklevel=2,
        )
        return
    scheduler.last_epoch = step
    for group, factor in zip(scheduler.optimizer.param_groups, scheduler.lr_lambdas, strict=True):
        group["lr"] = factor(step) * group["initial_lr"]


def steps_per_epoch(args: TrainingArguments, loader: Any) -> int:
    """Returns the optimizer steps that a `Trainer` makes of a loader that has a length."""
    return math.ceil(len(loader) / args.gradient_accumulation_steps)


def _has_repeatable_order(loader: Any) -> bool:
    if not hasattr(loader, "total_batch_size") or isinstance(loader.dataset, IterableDataset):
        return False
    owner = sampler_owner(loader)
    sampler = None if owner is loader else getattr(owner, "sampler", None)
    can_be_seeded = hasattr(sampler, "set_epoch") or takes_generator(sampler)
    return can_be_seeded or isinstance(sampler, SequentialSampler)


def _check_place_in_stream(step: int, args: TrainingArguments, state: TrainerState) -> None:
    if step == state.global_step:
        return
    rows_per_step = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
    rows = f"list(itertools.islice(stream, {state.max_steps * rows_per_step}))"
    raise ConfigError(
        f"the run goes on at this peer's step {step}, and decentra cannot skip the rows of a "
        "stream or of an unknown sampler. Give the Trainer "
        f"train_dataset=datasets.Dataset.from_list({rows}), and its arguments "
        'train_sampling_strategy="sequential"'
    )
