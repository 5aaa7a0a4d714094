"""A subclass of TRL's `SFTTrainer` that is driven by a run's progress.

A regular `Trainer` counts its own steps towards a known total. In a run, progress is shared by all
peers and reported by the host. This leads to three differences: the data is an infinite stream that
starts at the peer's current position, the learning rate follows the run's progress, and training
stops when the run ends.

A row is one training example. The package's docstring lists the order of a step.
"""

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from peft.helpers import disable_input_dtype_casting
from torch import Tensor, nn
from transformers import PreTrainedTokenizerBase
from trl import SFTConfig, SFTTrainer
lazy from datasets import Dataset

from decentra.config.prompt_format import PromptFormat
from decentra.devices.feasibility import describe_repetition
from decentra.devices.plan import DevicePlan
from decentra.errors import ConfigError, PlanFailed
from decentra.models.compiled_blocks import compile_blocks
from decentra.models.compiler import EAGER, Compiler
from decentra.models.head_loss import HeadLoss
from decentra.models.hf.attention import skip_padding_mask
from decentra.models.hf.format_file import write_prompt_format
from decentra.models.label_scores import LabelScorer
from decentra.models.moe import routers
from decentra.models.moe.experts import projection_stacks, unfreeze_experts
from decentra.models.moe.grouping_tuner import GroupingTuner
from decentra.models.optimizer import make_optimizer
from decentra.models.overflow import OVERFLOW, watch_overflow
from decentra.models.scratch import training_loss
from decentra.runs.cache import run_state_dir
from decentra.runs.sft_arguments import needs_output_dir
from decentra.runtime import activity, devices, job, triton
from decentra.runtime.ranks import Ranks
from decentra.runtime.units import pluralise
from decentra.swarm.routed_tokens import RoutedTokens
from decentra.swarm.trainer_swarm import TrainerSwarm
from decentra.train.evaluation import RecipeSwarmCallback
from decentra.train.micro_batches import count_labels, split_by_length
from decentra.train.optimizer_state import OptimizerStateCallback
from decentra.train.replay import Replay, ReplayCallback
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.rows.order import shuffled_rows
from decentra.train.run import Run
from decentra.train.schedule import ProgressScheduler, Schedule
from decentra.train.step_size import StepSize

ENDLESS_STEPS = 1_000_000_000  # effectively unlimited; the trainer stops when the run ends

Row = dict[str, Any]
_IS_PADDING = "is_padding"  # marks a repeated row that only completes an epoch's last batch
# Keys of a micro-batch. A filler replaces a micro-batch without rows, and is not trained on.
_IS_FILLER = "is_filler"
_LOSS_DIVISOR = "loss_divisor"  # the step's labels per rank, divided by this micro-batch's labels


class SwarmTrainer(SFTTrainer):
    """An `SFTTrainer` that trains together with the other peers of a run.

    Args:
        run: The run that provides the model and the training arguments.
        plan: The device, precision and micro-batch settings from `Run.plan`.
        stream: Yields the rows of a public dataset. If given, `train_dataset` is only a sample.
        prompt_format: The format of the rows. It is recorded in the run and with each saved model.
        earlier_sets: The validation datasets of earlier versions, by name. The global model is
            evaluated on each whenever it is evaluated on `eval_dataset`.
        swarm_options: Keyword arguments for `TrainerSwarm`. If None, the trainer runs standalone
            for `max_steps` steps.
        **arguments: Keyword arguments for `SFTTrainer`.

    Attributes:
        steps_per_epoch: The number of optimizer steps per epoch, or None for a stream.
        first_step: In standalone training, the number of steps completed by earlier processes.
            The trainer makes `max_steps` additional steps.
        compiler: Compiles the blocks and the loss, if the plan or `args.torch_compile` says so.
        grouping_tuner: Times the implementations of an MoE's grouped matmul in the first steps.
        replay: The regulariser against forgetting, or None unless the run sets `inner.replay`.
        swarm_callback: The callback that joins the run, or None in standalone training.

    Raises:
        ConfigError: An argument would have no effect, or the ranks have different datasets.
    """

    # The base class types these as optional, or without the fields of `SFTConfig`.
    args: SFTConfig
    model: Any
    processing_class: PreTrainedTokenizerBase
    optimizer: Any
    train_dataset: Any
    eval_dataset: Any
    lr_scheduler: ProgressScheduler
    current_gradient_accumulation_steps: Any
    loss_is_scaled_for_ga: Any = False  # each loss is a mean over its micro-batch

    _has_non_finite_loss: Tensor | bool = False  # a tensor, so that a step needs no device sync

    unused_arguments: tuple[str, ...] = (
        "auto_find_batch_size",
        "dataloader_num_workers",
        "train_sampling_strategy",
    )

    def __init__(
        self,
        *,
        run: Run,
        plan: DevicePlan | None = None,
        stream: Callable[[TrainerSwarm], Iterator[Row]] | None = None,
        prompt_format: PromptFormat | None = None,
        earlier_sets: Mapping[str, Dataset] | None = None,
        swarm_options: Mapping[str, Any] | None = None,
        **arguments: Any,
    ) -> None:
        args = arguments["args"]
        self.compiler = _take_over_compilation(args, plan)
        chosen_weight = args.router_aux_loss_coef
        has_routers = routers.has_routers(arguments["model"])
        self._balances_layers = has_routers and not run.manifest.is_adapter
        if self._balances_layers:
            args.router_aux_loss_coef = 0.0  # disables TRL's version, which pools all layers
        super().__init__(**arguments)
        args.router_aux_loss_coef = self.args.router_aux_loss_coef = chosen_weight
        is_pretrained = run.manifest.model.is_pretrained
        default_weight = routers.balancing_weight(self.model.config, is_pretrained=is_pretrained)
        self._balancing_weight: float = default_weight if chosen_weight is None else chosen_weight
        if needs_output_dir(self.args.to_dict()):
            activity.print_line(f"the Trainer's logs and checkpoints go to {self.args.output_dir}")
        self.manifest = run.manifest
        self.plan = plan
        self.stream = stream
        self.first_step = 0
        self.prompt_format = prompt_format
        self.earlier_sets = earlier_sets or {}
        self._reject_unused_arguments()
        _check_same_rows(self.train_dataset, [self.eval_dataset, *self.earlier_sets.values()])
        self._prepare_model()
        passes_per_epoch = self._plan_steps(is_peer=swarm_options is not None)
        self.replay = self._make_replay(run) if self.manifest.inner.replay else None

        # A new adapter has its initial weights before the peer joins. A trained one has to be
        # downloaded, so a peer that first joins in a later round samples from that round's weights.
        if self.manifest.model.has_new_adapter:
            self._add_replay_callback()
        # This peer's own step limit. The peer finishes the round in which it reaches the limit.
        self._local_steps = math.inf
        self.swarm_callback: RecipeSwarmCallback | None = None
        if swarm_options is not None:
            self._add_swarm_callbacks(run, {"passes_per_epoch": passes_per_epoch, **swarm_options})
        if not self.manifest.model.has_new_adapter:
            self._add_replay_callback()

    def _prepare_model(self) -> None:
        _train_in_fp32(self.model)
        if self.args.world_size > 1 and not self.manifest.is_adapter:
            # DDP and FSDP2 are set up before this peer's experts are assigned, so every expert must
            # be trainable at that point.
            unfreeze_experts(self.model)
        if self.compiler is not EAGER:
            compile_blocks(self.model, self.compiler)
        for stack in projection_stacks(self.model).values():
            stack.accumulates_in_place = self.args.world_size == 1
        half = torch.float16 if self.args.fp16 else torch.bfloat16
        self._is_half = self.args.fp16 or self.args.bf16
        dtype = half if self._is_half else torch.float32
        self.grouping_tuner = GroupingTuner(self.model, self.args.device, dtype)
        has_fused_head = triton.has_triton(self.args.device.type)
        self._scorer = None if has_fused_head else LabelScorer(self.model)
        self._first_pass_hooks = ExitStack()  # removed after the first micro-batch
        if self.args.fp16:
            error = PlanFailed(OVERFLOW, job.FP32)
            self._first_pass_hooks.enter_context(watch_overflow(self.model, error))

    def _plan_steps(self, *, is_peer: bool) -> float:
        """Sets the sizes of a step and of an epoch, and returns the passes over the rows in one."""
        # `SFTConfig` can only express micro-batches of equal size, so `Run.arguments` may have set
        # a smaller size than fits.
        requested_size = self.args.per_device_train_batch_size
        self._max_micro_batch_size = requested_size
        if self.plan is not None and requested_size == self.plan.even_micro_batch_size:
            self._max_micro_batch_size = self.plan.micro_batch_size
        self._set_batch_size(requested_size * self.args.gradient_accumulation_steps)
        if is_peer:
            self._warn_step_size_mismatch()
        self.steps_per_epoch: int | None = None
        if self.stream is not None:
            return 1.0

        passes_per_epoch = 1.0
        step_size = self.step_size_for(len(self.train_dataset))
        num_steps = math.ceil(len(self.train_dataset) / self.rows_per_step)
        if is_peer and self.manifest.is_sync:
            passes_per_epoch = self.report_repeats("this peer", len(self.train_dataset))
            step_size = step_size.fit_to_rounds(self.manifest.stop)
            self._apply_step_size(step_size)
            num_steps = step_size.steps_per_epoch
        self.steps_per_epoch = step_size.steps_per_epoch
        if self.args.max_steps < 0:  # the Trainer cannot count the epochs of an endless stream
            self.args.max_steps = math.ceil(self.args.num_train_epochs * num_steps)
        return passes_per_epoch

    def _make_replay(self, run: Run) -> Replay:
        encoder = run.row_encoder({"max_length": self.args.max_length})
        state_dir = run_state_dir(self.manifest.run_id())
        folder = state_dir / f"replay-{self.plan.workload.bits}-bits" if self.plan else None
        return Replay(self.model, encoder, self.manifest.seed, folder)

    def _add_swarm_callbacks(self, run: Run, options: Mapping[str, Any]) -> None:
        if not self.stream:
            self.manifest.check_own_data()
            if notice := describe_repetition(self.manifest, len(self.train_dataset)):
                activity.print_line(notice)
        if self.manifest.is_sync:
            self._local_steps = self.args.max_steps
            self.args.max_steps = ENDLESS_STEPS
        routed_tokens = RoutedTokens(self.model, self.args.world_size)
        self.swarm_callback = RecipeSwarmCallback(
            self,
            run,
            self.plan,
            self.earlier_sets,
            total_steps=None,
            num_rows=None if self.stream else len(self.train_dataset),
            steps_per_epoch=self.steps_per_epoch,
            prompt_format=self.prompt_format,
            max_held_experts=None if self.plan is None else self.plan.max_held_experts,
            routed_tokens=routed_tokens if self.manifest.counts_routed_tokens else None,
            **options,
        )
        self.add_callback(self.swarm_callback)
        self.add_callback(OptimizerStateCallback(self.swarm_callback, self.manifest.run_id()))

    def _add_replay_callback(self) -> None:
        if self.replay is not None:
            self.add_callback(ReplayCallback(self.replay, self.accelerator, self._step_and_seed))

    @property
    def swarm(self) -> TrainerSwarm | None:
        """The swarm, or None before training begins and in standalone training."""
        return None if self.swarm_callback is None else self.swarm_callback.swarm

    @property
    def rows_per_step(self) -> int:
        """The number of rows per optimizer step, summed over all ranks."""
        return int(self._batch_size * self.args.world_size)

    def split_batch(self, batch_size: int) -> list[int]:
        """Returns the sizes of a batch's micro-batches. Only the last one can be smaller."""
        size = self._max_micro_batch_size
        return [min(size, batch_size - start) for start in range(0, batch_size, size)]

    def step_size_for(self, num_rows: int) -> StepSize:
        """Returns the `StepSize` that this trainer's arguments imply for `num_rows` rows."""
        num_steps = math.ceil(num_rows / self.rows_per_step)
        if self.manifest.is_sync:
            num_steps = max(self.manifest.inner.min_epoch_steps, num_steps)
        rows_per_rank = math.ceil(num_rows / self.args.world_size)
        return StepSize(
            batch_size=self._batch_size,
            learning_rate=self.args.learning_rate,
            steps_per_epoch=num_steps,
            num_epoch_rows=None if self.manifest.repeats_rows else rows_per_rank,
        )

    def report_repeats(self, owner: str, num_rows: int) -> float:
        """Returns the passes over `num_rows` rows in an epoch, and prints a notice if above one."""
        epoch_rows = self.manifest.inner.min_epoch_steps * self.rows_per_step
        num_epochs = self.manifest.stop.epochs
        if not self.manifest.repeats_rows or num_epochs is None or num_rows >= epoch_rows:
            return 1.0
        activity.print_line(
            f"{owner} has only {pluralise(num_rows, 'row')}, so each epoch repeats them to fill "
            f"{epoch_rows}: {round(num_epochs * epoch_rows / num_rows, 1):g} passes in total. "
            "With an explicit --epochs, each epoch is exactly one pass"
        )
        return epoch_rows / num_rows

    def iter_epoch_rows(
        self, rows: Dataset, seed: int, first_row: int, epoch_rows: int
    ) -> Iterator[Row]:
        """Yields `shuffled_rows`. Unless the run repeats rows, `collate` will drop the repeats."""
        stream = shuffled_rows(rows, seed, first_row, epoch_rows)
        for position, row in enumerate(stream, start=first_row):
            is_padding = not self.manifest.repeats_rows and position % epoch_rows >= len(rows)
            yield row | {_IS_PADDING: True} if is_padding else row

    def get_train_dataloader(self) -> Iterator[dict[str, Tensor]]:  # type: ignore[override]
        """Yields this rank's batches. The first batch is requested after the peer has joined."""
        self.lr_scheduler.refresh()  # the run's progress is unknown before this point
        batches = self.collate(self._stream_rows(), self._batch_size)
        yield from (
            batches if self.swarm is None else self.swarm.time_breakdown.measure_batches(batches)
        )
        self.control.should_training_stop = True  # a stream ends when the run ends

    def collate(self, rows: Iterator[Row], batch_size: int) -> Iterator[dict[str, Any]]:
        """Yields this rank's micro-batches of the rows, with a filler in place of an empty one."""
        num_ranks = self.args.world_size
        for size in cycle(self.split_batch(batch_size)):
            batch = list(islice(rows, size * num_ranks))
            if len(batch) < size * num_ranks:
                return
            unpadded_rows = [
                row for row in batch if _IS_PADDING not in row
            ]  # the padding comes last
            if local_rows := unpadded_rows[self.args.process_index :: num_ranks]:
                inputs = self.data_collator(local_rows)
            else:
                filler = {"input_ids": batch[0]["input_ids"][:2]}
                inputs = self.data_collator([filler]) | {_IS_FILLER: True}
                inputs["labels"] = torch.full_like(inputs["labels"], IGNORED_LABEL)
            yield inputs

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
        """Returns a step's micro-batches, and None for the `Trainer`'s count of their labels.

        Each micro-batch is instead weighted by its labels, which are counted on the CPU. Their
        gradients then add up to the gradient of the whole batch, even if they differ in size.
        """
        batches = list(islice(epoch_iterator, num_batches))
        counts = list(map(count_labels, batches))
        (num_labels,) = Ranks.connect().total([sum(counts)]) if batches else [0]
        for batch, count in zip(batches, counts, strict=True):
            batch[_LOSS_DIVISOR] = num_labels / self.args.world_size / count if count else math.inf
        return batches, None

    def create_optimizer(self, model: nn.Module | None = None) -> Any:
        """Creates the run's inner optimizer, unless this peer's `sft.optim` names another."""
        is_adamw = self.args.optim.startswith("adamw_torch")
        name = self.manifest.inner.optimizer
        uses_muon = name != "adamw"
        if uses_muon and not is_adamw:
            warnings.warn("this peer's sft.optim overrides the run's inner.optimizer", stacklevel=1)
        if self.optimizer is None and is_adamw and uses_muon:
            self.optimizer = make_optimizer(self.model, self.args.to_dict(), name)
        return super().create_optimizer(model)

    def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
        """Creates a scheduler that follows the run's progress and ignores `num_training_steps`."""
        schedule = Schedule(self.args.to_dict(), self.manifest.inner)
        self.lr_scheduler = ProgressScheduler(self.optimizer, schedule, self._position)
        return self.lr_scheduler

    def compute_loss(
        self,
        model: nn.Module,
        inputs: Any,
        return_outputs: bool = False,
        num_items_in_batch: Any = None,
    ) -> Any:
        """Returns the mean loss of a micro-batch. A filler's loss and gradient are zero."""
        if not inputs.pop(_IS_FILLER, False):
            return self._compute_loss(model, inputs, return_outputs)
        inputs["labels"] = inputs["input_ids"]  # a mean over no labels would be NaN
        return 0.0 * self._compute_loss(model, inputs, return_outputs)

    def _compute_loss(self, model: nn.Module, inputs: Any, return_outputs: bool) -> Any:
        """Returns TRL's loss. If routers are trained, adds the load-balancing loss's gradient."""
        forward: Any = model
        if self._scorer is not None:
            self._scorer.prepare()  # its forward pass must not be recorded
            forward = partial(self._scorer, model)
        compute = partial(super().compute_loss, forward, inputs, return_outputs)
        if not (self._balances_layers and self._balancing_weight and self.model.training):
            return compute()
        with routers.record_routing(model) as calls:
            loss = compute()
        losses = routers.router_losses(calls, inputs.get("attention_mask"), self.compiler)
        return loss + self._balancing_weight * (losses.balancing - losses.balancing.detach())

    def training_step(self, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Trains on a micro-batch, and returns its loss, or zero if the loss is not finite.

        The `Trainer` resets its sum of losses by subtraction, so a NaN would remain there forever.
        Instead, `log` reports NaN for the current logging interval only.
        """
        if _IS_FILLER in inputs and self.args.world_size == 1:  # ranks must run in lockstep
            return torch.zeros((), device=self.args.device)
        loss = torch.zeros((), device=self.args.device)
        for batch, divisor in self._split_micro_batch(inputs, inputs.pop(_LOSS_DIVISOR)):
            # The Trainer and TRL divide every loss that is a mean per batch by this attribute.
            self.current_gradient_accumulation_steps = divisor
            with ExitStack() as stack:
                stack.enter_context(skip_padding_mask(self.model, batch))
                if self._is_half and isinstance(self.model, PeftModel):
                    # PEFT would cast each adapter's input to fp32, and autocast would cast it back.
                    stack.enter_context(disable_input_dtype_casting(self.model))
                stack.enter_context(self.grouping_tuner.measure(batch["input_ids"].numel()))
                loss += super().training_step(model, batch, *args, **kwargs)  # type: ignore[no-untyped-call]
        self._first_pass_hooks.close()
        self._has_non_finite_loss = ~loss.isfinite() | self._has_non_finite_loss
        return loss.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)

    def _split_micro_batch(self, inputs: Any, divisor: float) -> list[tuple[Any, float]]:
        """Returns the batches that a micro-batch is trained in, each with its loss divisor."""
        is_single_cpu = self.args.device.type == "cpu" and self.args.world_size == 1
        # The load-balancing loss depends on which rows share a pass.
        is_balanced = self.aux_loss_enabled or (self._balances_layers and self._balancing_weight)
        num_labels = count_labels(inputs) if is_single_cpu and not is_balanced else 0
        if not num_labels:
            return [(inputs, divisor)]
        parts = [(part, count_labels(part)) for part in split_by_length(inputs)]
        return [(part, divisor * (num_labels / count)) for part, count in parts if count]

    def _prepare_input(self, data: Any) -> Any:
        if isinstance(data, Tensor):
            return devices.upload(data, self.args.device)
        return super()._prepare_input(data)

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Logs metrics. The loss is NaN if any loss since the previous call was not finite."""
        if "loss" in logs and self._has_non_finite_loss:
            logs["loss"] = math.nan
            self._has_non_finite_loss = False
        super().log(logs, start_time)

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        """Runs an evaluation step, excluding the router's auxiliary loss from the held-out loss."""
        was_enabled: bool = self.aux_loss_enabled
        self.aux_loss_enabled = False
        try:
            return super().prediction_step(*args, **kwargs)
        finally:
            self.aux_loss_enabled = was_enabled

    def save_model(self, output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Saves the model together with the prompt format of the training rows."""
        super().save_model(output_dir, *args, **kwargs)
        if self.args.should_save:
            write_prompt_format(Path(output_dir or str(self.args.output_dir)), self.prompt_format)

    def floating_point_ops(self, inputs: Any) -> int:
        """Returns 0. The default FLOP estimate is slow, as it visits every expert in each step."""
        return 0

    def _set_batch_size(self, batch_size: int) -> None:
        self._batch_size = batch_size
        sizes = self.split_batch(batch_size)
        self.args.per_device_train_batch_size = sizes[0]
        self.args.gradient_accumulation_steps = len(sizes)

    def _apply_step_size(self, step_size: StepSize) -> None:
        default_rows = self.rows_per_step
        self._set_batch_size(step_size.batch_size)
        self.args.learning_rate = step_size.learning_rate
        if self.rows_per_step != default_rows:
            activity.print_line(
                f"to spread its small dataset over all rounds, this peer uses {self.rows_per_step} "
                f"instead of {default_rows} rows per step, with a learning rate of "
                f"{step_size.learning_rate:.2g}"
            )

    def _reject_unused_arguments(self) -> None:
        for name in self.unused_arguments:
            if getattr(self.args, name) != getattr(SFTConfig, name):
                raise ConfigError(f"sft.{name} has no effect in this run; remove it")

    def _warn_step_size_mismatch(self) -> None:
        accumulation_steps = (self.manifest.sft or {}).get("gradient_accumulation_steps")
        default_rows = self.manifest.batch_size * int(accumulation_steps or 1)
        if self.manifest.stop.epochs is not None and self.rows_per_step != default_rows:
            warnings.warn(
                f"this peer uses {self.rows_per_step} rows per step instead of the run's "
                f"{default_rows}. Peers are weighted by their steps, so each of its rows weighs "
                f"{default_rows / self.rows_per_step:.2g} times as much as another peer's",
                stacklevel=1,
            )

    def _position(self, num_steps: int) -> tuple[int, float, float, float | None]:
        """Returns the arguments of `Schedule.factor`, after `num_steps` in this process."""
        swarm = self.swarm
        if swarm is None:
            step = self.first_step + num_steps
            return step, step / (self.first_step + self.args.max_steps), 1.0, None
        return swarm.next_step, swarm.progress, swarm.lr_factor, swarm.stage_lr_factor

    def _step_and_seed(self, num_steps: int) -> tuple[int, int]:
        if self.swarm is None:
            return self.first_step + num_steps, self.args.seed
        return self.swarm.next_step, self.swarm.seed

    def _stream_rows(self) -> Iterator[Row]:
        swarm = self.swarm
        if swarm is None:
            return self._iter_rows_from(self.first_step, self.args.seed)
        if self.stream is not None:
            return self.stream(swarm)
        seed = swarm.seed if self.args.data_seed is None else self.args.data_seed
        if not self.manifest.is_sync:  # reshuffle after a restart
            return shuffled_rows(self.train_dataset, seed + swarm.num_rounds, first_row=0)
        return self._sync_rows(swarm, seed)

    def _iter_rows_from(self, step: int, seed: int) -> Iterator[Row]:
        """Yields the rows of `step` and of all later steps."""
        epoch_rows = (self.steps_per_epoch or 0) * self.rows_per_step or len(self.train_dataset)
        return self.iter_epoch_rows(self.train_dataset, seed, step * self.rows_per_step, epoch_rows)

    def _sync_rows(self, swarm: TrainerSwarm, seed: int) -> Iterator[Row]:
        """Yields the rows of each step in a sync run, following rollbacks and skipped rounds.

        A step that overflows in fp16 is not counted, so its rows are retried at a lower loss scale.
        """
        expected_step = None
        while swarm.num_steps < self._local_steps or swarm.is_inside_slice:
            if swarm.next_step != expected_step:
                rows = self._iter_rows_from(swarm.next_step, seed)
                self.lr_scheduler.refresh()
            expected_step = swarm.next_step + 1
            yield from islice(rows, self.rows_per_step)


class PretrainingTrainer(SwarmTrainer):
    """A trainer that adds the router z-loss and early exits. See `models.scratch.training_loss`."""

    unused_arguments = (*SwarmTrainer.unused_arguments, "label_smoothing_factor", "loss_type")

    @cached_property
    def _head_loss(self) -> HeadLoss:
        keeps_logits = self.plan is None or self.plan.workload.keeps_logits
        return HeadLoss(self.model, self.compiler, keeps_logits=keeps_logits)

    def _compute_loss(self, model: nn.Module, inputs: Any, return_outputs: bool) -> Tensor:
        """Returns a loss with the value of the cross entropy and the gradient of the total loss."""
        total, cross_entropy = training_loss(
            model,
            inputs,
            has_early_exits=self.manifest.model.early_exits and self.model.training,
            router_aux_loss_coef=self._balancing_weight,
            head_loss=self._head_loss,
        )
        return cross_entropy.detach() + (total - total.detach())


def _take_over_compilation(args: SFTConfig, plan: DevicePlan | None) -> Compiler:
    """Returns the compiler for the blocks, and keeps the `Trainer` from compiling the model."""
    is_compiled = args.torch_compile or (plan is not None and plan.workload.is_compiled)
    compiler = Compiler(args.torch_compile_backend or "inductor", args.torch_compile_mode)
    args.torch_compile = False
    args.torch_compile_backend = args.torch_compile_mode = None
    return compiler if is_compiled else EAGER


def _train_in_fp32(model: nn.Module) -> None:
    """Casts the trainable parameters to fp32.

    With a quantized base model, TRL casts them to bf16, where small updates are rounded away.
    """
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()


def _check_same_rows(train: Dataset, held_out: Sequence[Dataset | None]) -> None:
    """Raises ConfigError unless all ranks have the same numbers of training and held-out rows.

    Otherwise, the ranks would finish an evaluation at different steps and deadlock.
    """
    ranks = Ranks.connect()
    counts = [len(train), sum(len(rows or ()) for rows in held_out)]
    min_counts = ranks.minimum(counts)
    max_counts = ranks.maximum(counts)
    if min_counts != max_counts:
        raise ConfigError(
            f"expected the same rows on all ranks, but they have {min_counts[0]} to "
            f"{max_counts[0]} training rows and {min_counts[1]} to {max_counts[1]} held-out rows. "
            "Use the same data and options on every node; the data is split among the ranks "
            "automatically"
        )
