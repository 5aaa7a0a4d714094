"""`decentra.Swarm`: lets any PyTorch training loop take part in a run."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsFloat, TypeVar

from torch import Tensor, nn
from torch.optim import Optimizer

from decentra.config import Settings, merge_settings
from decentra.config.manifest import Mode
from decentra.config.peer import SidecarOptions
from decentra.errors import ConfigError, TrainingError
from decentra.ipc.messages import StepReport, StopCalled
from decentra.ipc.sidecar import DEFAULT_NAME, launch_sidecar
from decentra.ipc.sidecar_channel import SidecarChannel
from decentra.models.hf.quantization import keep_differentiable
from decentra.models.optimizer import has_overflowed
from decentra.models.sharing.roles import Personal, assign_roles
from decentra.models.sharing.sharding import is_sharded
from decentra.runtime import activity
from decentra.swarm.batches import BatchCursor, StepWatch, shuffling_seed
from decentra.swarm.counting import StepCounter, length_of
from decentra.swarm.evaluation import HeldOutLosses
from decentra.swarm.figures import PeerFigures
from decentra.swarm.hooks import hidden_hooks
from decentra.swarm.model import TrainerModel
from decentra.swarm.optimizers import calling_after_steps, unwrap_optimizer
from decentra.swarm.positions import PositionFile, declared_position
from decentra.swarm.session import SidecarSession
from decentra.swarm.weight_copies import WeightCopyWatch

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Batch = TypeVar("Batch")

DEFAULT_STOP_REASON = "it was asked to stop"
STEP_ADVICE = (
    "With a single optimizer, write Swarm(invite, model, optimizer). With several, with a new one "
    "in each epoch, or with writes after optimizer.step(), pass a list of optimizers or none, and "
    "call swarm.step() once all weights of a step are updated"
)
UNCOUNTED_STEPS = f"the loop has changed the weights, but Swarm has counted no step. {STEP_ADVICE}"
TOTAL_ADVICE = (
    "total_steps counts each optimizer.step(), or each swarm.step() if the loop calls that. "
    "With a step on the rest of each epoch: epochs * math.ceil(len(loader) / batches_per_step)"
)
EPOCHS_ADVICE = (
    "swarm.batches skips the epochs that the run has already. So count them from 0, also after "
    "loading a checkpoint: for epoch in range(EPOCHS)"
)
NO_BATCHES_ADVICE = "If its loader is empty, give it rows, or a smaller batch, or drop_last=False"


class Swarm:
    """Trains a model together with the other peers of a run, inside your own training loop.

    ```python
    with decentra.Swarm(INVITE, model, optimizer) as swarm:
        for batch in swarm.batches(loader, num_steps=1000):
            ...
            optimizer.step()
    ```

    The contract:

    1. If you pass one optimizer, each `optimizer.step()` is a step.
    2. If you pass a list of optimizers or none, call `swarm.step()` after a step's last update.
    3. `Swarm` changes weights only in a step, in its own methods, and on entry and exit.
    4. It inspects and resets the state of only the optimizers that you pass.
    5. Any write to a shared tensor is training, and belongs to the next step that ends.
    6. `load_state_dict` into trainable shared parameters inside the block is an error.
    7. A sync run needs the number of steps: `total_steps`, or one call of `swarm.batches`.
    8. It resumes at `swarm.next_step`; `swarm.batches` skips what earlier steps drew from it.
    9. An async run weights a step by the model's input tokens or rows, or by `step(num_tokens)`.
    10. On exit, the model holds the run's last weights, or a warning says why it does not.

    On entry the model gets the run's weights, and a sidecar process then exchanges deltas. In an
    async run the loop continues meanwhile; in a sync run it waits for each round. After an
    exception the peer leaves at once, and the weights stay as they are. With DDP or FSDP2, make a
    `Swarm` on every rank and call its methods on all of them; together they are one peer.

    Args:
        invite: The invite that `decentra host` printed, or a file with it.
        model: The model that your loop calls.
        optimizer: The optimizer whose `step` ends a step. With a list of optimizers, even of one,
            or with None, the loop calls `Swarm.step` instead.
        parameters: The parameters to share. Default: all that have `requires_grad`. One that has it
            and is left out is personal.
        personal: Buffers or frozen tensors that this peer keeps, besides those that the run
            declares personal. They are selected as in `create`.
        name: This peer's name. Two peers on one machine need different names.
        num_experts: How many experts of a mixture this peer trains. Default: the run's number.
        total_steps: The steps that this loop will make. A sync run needs it: each round takes a
            slice of them, and the loop then waits for that round. A single call of `batches` sets
            it for you. With a call for each epoch, it is `epochs * len(loader)`.
        sidecar: State directory, addresses and logging, as in `SidecarOptions(up="5mbit")`.
            Its `wait_s` limits the wait for a first contact with the host.

    Raises:
        ConfigError: The model cannot be shared, or the optimizer is not supported.
    """

    def __init__(
        self,
        invite: str | Path,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        parameters: Iterable[Tensor] | None = None,
        personal: Personal = (),
        name: str = DEFAULT_NAME,
        num_experts: int | None = None,
        total_steps: int | None = None,
        sidecar: SidecarOptions | None = None,
    ) -> None:
        if total_steps is not None and not 1 <= total_steps < math.inf:
            raise ConfigError(
                f"expected total_steps from 1 on, got {total_steps}. {NO_BATCHES_ADVICE}"
            )
        self._total_steps = total_steps
        self._is_total_given = total_steps is not None
        self._steps_per_epoch: float | None = None
        self._waits_for_others = True
        self._max_held_experts: int | None = None
        self._figures = PeerFigures()

        is_single = not isinstance(optimizer, Sequence | None)
        passed: Any = [optimizer] if is_single else optimizer or []
        unwrapped = [unwrap_optimizer(each) for each in passed]
        optimizers = [inner for inner, _ in unwrapped]
        self._stepping_optimizer = optimizers[0] if is_single else None
        expected_batch_size = next((size for _, size in unwrapped if size is not None), None)
        is_private = expected_batch_size is not None
        has_private_gradients = any(hasattr(each, "grad_sample") for each in model.parameters())
        if has_private_gradients and not is_private:
            raise ConfigError(
                "this model is Opacus', so the sizes of its batches are private: give Swarm the "
                "optimizer that make_private returned, also if the loop has others"
            )

        keep_differentiable(model)
        roles = assign_roles(model, parameters, personal)
        self._model = TrainerModel(model, roles, optimizers, is_private=is_private)
        self._copies = WeightCopyWatch(roles.shared, optimizers)
        self._counter = StepCounter(expected_batch_size)
        if not isinstance(sidecar, SidecarOptions | None):
            raise ConfigError(f"sidecar: expected decentra.SidecarOptions(...), got {sidecar!r}")
        launch = partial(
            launch_sidecar, str(invite), name, num_experts, sidecar or SidecarOptions()
        )
        channel = SidecarChannel(launch)
        self._session = SidecarSession(self._model, channel, self._make_report)
        self._evaluations = HeldOutLosses(self._session, self._figures, self._wait_for_slice)
        self._hooks = ExitStack()
        self._batch_cursor = BatchCursor()
        self._step_watch: StepWatch | None = None  # from the first call of `batches` on
        self._positions: PositionFile | None = None  # likewise, in a sync run
        self._has_warned_of_end = False
        self._first_round = 0
        self._followed_offset: int | None = 0  # the newest that the loop knows; see `batches`
        self._epoch_steps: int | None = None  # if the loop calls `batches` in each epoch

    @staticmethod
    def create(
        folder: str | Path,
        model: nn.Module,
        *,
        mode: Mode | None = None,
        peers: int | None = None,
        rounds: int | None = None,
        inner_steps: int | None = None,
        parameters: Iterable[Tensor] | None = None,
        personal: Personal = (),
        experts: str | None = None,
        settings: Settings | None = None,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> None:
        """Creates a run that begins with this model. `decentra host FOLDER` then prints the invite.

        Args:
            folder: The new run's folder.
            model: Its weights are the run's first weights.
            mode: With "sync", each round waits for a slice of every peer's steps. Choose it if the
                peers have different data. With "async" nobody waits, and the model forgets the data
                of a peer that finishes early. Default: "sync" if `rounds` is given, else "async".
            peers: Nothing is merged before so many peers have come.
            rounds: The number of rounds. Default: 20 in a sync run, and no limit in an async one.
            inner_steps: In an async run, the steps between two rounds. Default: 50, or 5 for an
                adapter on a frozen model.
            parameters: The parameters to share. Default: all that have `requires_grad`. One that
                has it and is left out is personal.
            personal: What each peer has its own of: a module such as `model.head` (FedPer), a class
                such as `nn.BatchNorm2d` (FedBN), a tensor, a pattern of names such as "head.*", or
                a list of these. It never leaves its peer, and the pulled model lacks it.
            experts: The name of the modules that hold a mixture's experts, such as "experts". Each
                peer then trains only some of them.
            settings: Further settings, in the tables of run.toml. For example,
                `{"outer": {"optimizer": "nesterov"}}` gives DiLoCo.
            tokenizer: A tokenizer of transformers. `decentra pull` writes it beside the model.

        Raises:
            ConfigError: The model cannot be shared, or a setting is wrong.
        """
        from decentra.models.hf.export import collect_model_files
        from decentra.runs.creating.custom import create_custom_run

        if any(map(is_sharded, model.parameters())):
            raise ConfigError("the model is sharded: create the run before you call fully_shard")
        if not isinstance(settings or {}, Mapping):
            example = {"codec": {"name": "int4"}}
            raise ConfigError(f"settings: expected tables such as {example}, got {settings!r}")
        stop = {"peers": peers, "rounds": rounds}
        options: dict[str, Any] = {} if mode is None else {"mode": mode}
        options["stop"] = {key: value for key, value in stop.items() if value is not None}
        create_custom_run(
            Path(folder),
            model,
            parameters=parameters,
            personal=personal,
            experts=experts,
            default_mode="async" if rounds is None else "sync",
            inner_steps=inner_steps,
            settings=merge_settings(options, settings or {}),
            files=collect_model_files(model, tokenizer),
        )

    # State.

    @property
    def is_over(self) -> bool:
        """Whether the loop should end: the run is over, all are done, or `stop` was called."""
        session = self._session
        return session.ending is not None or session.stop is not None or bool(session.end_reason)

    @property
    def is_sync(self) -> bool:
        """Whether each round takes a slice of every peer's steps. Known after `join`."""
        return self._session.is_sync

    @property
    def reason(self) -> str:
        """Why the training is over. Empty until then."""
        return self._session.reason

    @property
    def result(self) -> dict[str, Any]:
        """This peer's contribution, and the digests of its weights. Empty until a regular end."""
        ending = self._session.ending
        return {} if ending is None else ending.result

    @property
    def seed(self) -> int:
        """A seed for the order of the data that differs from peer to peer. Known after `join`."""
        return self._session.seed

    @property
    def num_steps(self) -> int:
        """The steps that the loop has made with this object. Skipped steps are not among them."""
        return self._counter.num_steps

    @property
    def next_step(self) -> int:
        """The number of this peer's next step, from 0. Known after `join`.

        In a sync run it follows from the round. So a restarted peer does not begin at 0,
        and after a rollback it goes back.
        """
        if self._followed_offset is not None:
            self._followed_offset = self._session.pace.step_offset
        return self._next_step

    @property
    def num_rounds(self) -> int:
        """The run's rounds so far. Known after `join`."""
        return self._session.pace.num_rounds

    @property
    def progress(self) -> float:
        """The fraction of the run's budget that is done, for a learning rate schedule.

        With a budget of epochs it follows this peer's own steps. Without a budget it is 0.
        """
        pace = self._session.pace
        if self._sliced_steps is None:
            return pace.clock.progress or 0.0
        num_spent_budgets = (pace.slice_start or 0) // self._sliced_steps  # before a `resume`
        return min(1.0, self._next_step / self._sliced_steps - num_spent_budgets)

    @property
    def lr_factor(self) -> float:
        """The factor on the learning rate from `decentra rollback --lr-factor`; at first 1.

        The recipe applies it. A loop of your own in a run of `decentra init` has to do so itself.
        """
        return self._session.pace.lr_factor

    def metrics(self) -> dict[str, float]:
        """Returns the figures of `decentra status` that are known so far, for logging.

        They are the run's peers, rounds and median training loss, and this peer's traffic, rows,
        epochs, held-out loss and forgetting.
        `swarm/evaluation_s` is the time that the `swarm/evaluations` during the training took.
        """
        stats = self._figures.stats
        evaluations = self._evaluations
        clock = self._session.pace.clock
        figures = self._session.metrics | {
            "progress": clock.progress,
            "time_left_s": clock.time_left_s,
            "num_rows": stats.num_rows,
            "epochs": stats.epochs,
            "held_out_loss": evaluations.loss,
            "initial_held_out_loss": evaluations.initial_loss,
            "general_loss": stats.general_loss,
            "forgetting": stats.forgetting,
            "evaluations": len(evaluations.curve) or None,
            "evaluation_s": evaluations.schedule.spent_s or None,
        }
        return {f"swarm/{name}": value for name, value in figures.items() if value is not None}

    def log(self, metrics: Mapping[str, SupportsFloat]) -> None:
        """Shows metrics in `decentra status`, on the page, in the CSV and to Prometheus.

        `SwarmCallback` passes on what its `Trainer` logs. Any invite gives access to them.
        If the metric "loss" stays far above its best, `status` and `pull` warn.

        Args:
            metrics: Numbers or scalar tensors, such as `{"loss": 1.2, "reward": 0.4}`. A peer has
                up to 32 names, which are cut to 64 characters.
                A metric is unknown while its value is NaN or beyond 1e12.
        """
        self._figures.log(metrics, self.num_steps, self.num_rounds)

    # Joining and leaving.

    def join(self) -> Swarm:
        """Joins the run, as entering the block does, and waits for the run's weights.

        Returns:
            This object.

        Raises:
            DecentraError: The peer cannot take part. The message says why.
        """
        if self._session.ending is not None:
            raise ConfigError("this Swarm is over: make another one to join again")
        if self._session.channel.is_open:
            return self
        try:
            with activity.step("waiting for the run's weights and its peers"):
                self._session.begin()
                has_joined = self._session.ending is None and self._session.stop is None
                if not self.is_over:  # else it may have come back for its last score
                    self._wait_for_step()
        except BaseException:
            self.leave()
            raise
        if not has_joined:
            error = self._session.make_error()
            self.leave()
            raise error
        self._first_round = self.num_rounds
        self._copies.before_step()
        self._register_hooks()
        self._hooks.enter_context(activity.step("training"))
        return self

    def stop(self, reason: str = DEFAULT_STOP_REASON) -> None:
        """Ends the loop after the current step, without a wait for other peers.

        A last exchange follows; in a sync run, the open slice is dropped instead.
        Signal handlers and other threads may call it.
        """
        self._session.stop_request = StopCalled(reason)

    def finish(self) -> None:
        """Makes the last exchange and leaves, as the end of the block does.

        The model then holds the run's last weights. If it does not, a warning says why.

        Raises:
            ConfigError: The loop has made no step, has loaded a checkpoint, or has skipped its
                epochs twice after a restart. A sync run then waits for this peer.
            TrainingError: This peer's steps were not finite, unlike those of other peers.
        """
        session = self._session
        if not session.channel.is_open:
            return
        try:
            self._check_last_writes()
            self._check_owed_steps()
            if session.ending is None:
                self._exchange_last_steps()
            session.load_final_weights()
        finally:
            self._close(timeout_s=None)

        if session.ending is not None and session.ending.is_training_error:
            raise TrainingError(session.ending.reason)
        if self._counter.num_skipped_steps and not self.num_steps:
            warnings.warn("this peer trained nothing: all its steps overflowed", stacklevel=2)
        leaves_early = session.stop is not None or not self._waits_for_others
        if leaves_early and self._sliced_steps is not None:
            return  # it has asked for no last weights, and the sidecar has said what follows
        if not session.final_fragments and session.ending is not None and session.ending.reason:
            warnings.warn(
                f"the model does not hold the run's last weights: {session.ending.reason}",
                stacklevel=2,
            )

    def leave(self) -> None:
        """Leaves at once, without a last exchange. The weights stay as they are."""
        self._close(timeout_s=0.0)

    def __enter__(self) -> Swarm:
        return self.join()

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.finish()
        else:
            self.leave()

    # Training.

    def batches(
        self,
        loader: Iterable[Batch],
        num_steps: int | None = None,
        *,
        batches_per_step: int = 1,
        steps_per_epoch: int | None = None,
    ) -> Iterator[Batch]:
        """Yields the batches of `loader`, epoch after epoch.

        It does not end steps: the optimizer or `step` does. Batches without a step, as in a
        warm-up, are made up for in a further pass.

        In a sync run, each step records in the peer's state directory how many batches have been
        yielded. After a restart or a rollback, iteration resumes at the position of `next_step`.
        For a step without a record, as after missed rounds, the position is computed from
        `batches_per_step` and `steps_per_epoch`. With a call for each epoch, count the epochs from
        0 after a restart: completed epochs yield nothing.

        A shuffling `DataLoader` takes its order from `seed`, or from the seed of its own
        generator. Any other loader has to repeat its order by itself. Prefetch inside the loader,
        because a batch counts as consumed when it is yielded.

        Args:
            loader: Any iterable. `set_epoch` of a `DistributedSampler` is called for you.
            num_steps: End after this many steps, whatever the run does. Default: after
                the epochs of a synchronous run, or after one if `Swarm` was given `total_steps`
                or the run is asynchronous.
            batches_per_step: The batches whose gradients the loop accumulates for a step.
            steps_per_epoch: The steps that the loop makes in each call, if it makes one call for
                each epoch. An error asks for it when a position cannot be computed without it.

        Raises:
            ConfigError: The loader is empty, an earlier call has used up the run's rounds, or the
                batches that the run asks for cannot be found.
            TrainingError: The loop makes no steps, so it would never end.
        """
        self._check_loader(loader, num_steps, batches_per_step)
        self._declare_loader(loader, num_steps, batches_per_step)
        self._wait_for_step()

        max_steps = math.inf if num_steps is None else self.num_steps + num_steps
        end_of_budget = math.inf
        if self._total_steps is None and self._sliced_steps is not None:
            end_of_budget = (self._next_step // self._sliced_steps + 1) * self._sliced_steps
        repeats = min(max_steps, end_of_budget) < math.inf
        self._followed_offset = None  # from now on, this method follows the run for the loop
        self._epoch_steps = None if repeats else (length_of(loader) or 0) // batches_per_step

        num_pending = self._step_watch.num_pending if self._step_watch else 0
        watch = self._step_watch = StepWatch(batches_per_step, num_pending)
        cursor = self._batch_cursor if self._session.is_sync else BatchCursor()
        if self._sliced_steps is not None and not self.is_over:
            # A script with other sizes must not read these records.
            name = f"{self._sliced_steps}-steps-of-{batches_per_step}"
            state_dir = Path(self._session.state_dir)
            self._positions = PositionFile(state_dir, name, self._session.channel.ranks)
        batches = self._follow_run(cursor, loader, watch, steps_per_epoch, repeats=repeats)
        for batch in self._session.time_sheet.waiting_for(batches):
            watch.num_pending += 1
            yield batch
            if self.num_steps >= max_steps or self._next_step >= end_of_budget:
                return
            if watch.num_pending >= batches_per_step and not self.is_over:
                self._check_uncounted_writes()
            if repeats:
                watch.check_progress(cursor.pass_batches)

    def step(self, num_tokens: int | None = None) -> None:
        """Ends a step and exchanges weights, if `Swarm` was given a list of optimizers or none.

        Call it on every rank, once all weights of a step are updated.

        Args:
            num_tokens: The weight of this step beside those of other peers. Default: the tokens,
                or else the examples, that the model was given since the last step.

        Raises:
            ConfigError: `Swarm` was given a single optimizer, so the step would count twice; or
                the loop has called `load_state_dict`.
        """
        if self._stepping_optimizer is not None:
            raise ConfigError(
                "Swarm already counts the steps of the optimizer that it was given: "
                "leave out swarm.step(), or write Swarm(invite, model, [optimizer])"
            )
        self._end_step(num_tokens)

    def skip_step(self) -> None:
        """Notes a step that a `GradScaler` has skipped. It does not count as trained.

        Call it instead of `step`, on every rank. `Swarm` calls it for a single optimizer that
        is fused, and `SwarmCallback` for any.

        After 32 skipped steps in a row the peer pauses, and this call blocks until the organiser
        rolls the run back or the training ends.
        """
        if self._session.ending is not None:
            return
        self._counter.skip_step()
        if self._counter.has_exhausted_loss_scale:
            with activity.step("paused, because the gradients are not finite"):
                self._session.wait_after_overflow(self._counter.num_steps)
        else:
            self._wait_for_step()

    def evaluate(self, evaluate: Callable[[], float]) -> None:
        """Evaluates the run's weights now and then, so `decentra status` shows their progress.

        Call it before the loop, and after each step. In a sync run, all peers then validate the
        same few rounds, and the run chooses its result by their losses. In an async run it takes
        8 % of the time at first, and 2 % in a long run. After the block it evaluates the run's
        last weights.

        Args:
            evaluate: Returns the model's loss on held-out data. While it runs, the model holds the
                run's weights.
        """
        self._evaluations.evaluate(evaluate)

    # Internals.

    @property
    def _next_step(self) -> int:
        return self._session.pace.step_offset + self.num_steps

    @property
    def _has_made_all_steps(self) -> bool:
        """Whether the newest step was the last of a sync run's budget."""
        total = self._sliced_steps
        return bool(self.num_steps) and total is not None and self._next_step % total == 0

    @property
    def _sliced_steps(self) -> int | None:
        """The steps that a sync run cuts into slices; None in others, or if unknown."""
        epochs = self._session.pace.budget_epochs
        if epochs is None:
            return None
        if self._steps_per_epoch is None:
            return None if self._total_steps is None else math.ceil(self._total_steps)
        return math.ceil(epochs * self._steps_per_epoch)

    @property
    def _num_trained_steps(self) -> int:
        """In a sync run, it includes the steps of this peer's earlier processes."""
        return self._next_step - self._session.pace.num_missed_steps

    @property
    def _lacks_total(self) -> bool:
        return self._session.is_sync and self._sliced_steps is None

    def _check_loader(self, loader: object, num_steps: int | None, batches_per_step: int) -> None:
        if batches_per_step < 1:
            raise ConfigError(f"expected batches_per_step from 1 on, got {batches_per_step}")
        if length_of(loader) == 0:
            raise ConfigError(f"the loop has no batches. {NO_BATCHES_ADVICE}")
        if num_steps is not None and num_steps < 1:
            raise ConfigError(f"expected num_steps from 1 on, got {num_steps}")
        if not self.is_over or not self.num_steps:
            return
        has_used_budget = self._sliced_steps is not None and self._next_step >= self._sliced_steps
        if has_used_budget and not self._is_total_given:
            raise ConfigError(
                f"the run has spent all its rounds on the {self._sliced_steps} steps of the first "
                "call of swarm.batches. For a loop over epochs, write "
                "Swarm(..., total_steps=epochs * len(loader)), and create the run again"
            )
        if not self._has_warned_of_end:
            warnings.warn(f"no further batches are trained on: {self.reason}", stacklevel=3)

    def _declare_loader(self, loader: object, num_steps: int | None, batches_per_step: int) -> None:
        self._total_steps = self._total_steps or num_steps or None
        num_batches = length_of(loader)
        if self._total_steps is None and num_batches:
            self._steps_per_epoch = self._steps_per_epoch or num_batches / batches_per_step
        num_rows = length_of(getattr(loader, "dataset", None))
        self._figures.update(num_rows=self._figures.stats.num_rows or num_rows)

    def _follow_run(
        self,
        cursor: BatchCursor,
        loader: Iterable[Batch],
        watch: StepWatch,
        steps_per_epoch: int | None,
        *,
        repeats: bool,
    ) -> Iterator[Batch]:
        """Yields the batches of `next_step` until the training is over, or else for one pass."""
        cursor.open(loader)
        seed = None
        is_private = self._counter.expected_batch_size is not None  # Opacus' batches are secret
        if self._session.is_sync and not is_private:
            seed = shuffling_seed(loader, self.seed, self._session.channel.ranks.rank)
        num_batches = length_of(loader)
        num_used = num_batches or 0
        if steps_per_epoch is not None:  # the loop may drop the remainder
            num_used = min(num_used, steps_per_epoch * watch.batches_per_step)

        while not self.is_over:
            if cursor.step_offset != self._session.pace.step_offset:
                cursor.step_offset = self._session.pace.step_offset
                self._seek(loader, watch, steps_per_epoch, repeats=repeats)
            self._announce_further_pass(cursor)
            epoch = cursor.epoch
            for batch in cursor.rest_of_pass(seed):
                if num_batches and self._session.is_sync:
                    num_trained = (self._num_trained_steps + 1) * watch.batches_per_step
                    self._figures.update(epochs=num_trained / num_batches)
                elif num_batches:
                    self._figures.update(epochs=cursor.epoch + cursor.index / num_batches)
                yield batch
                num_left = num_used - cursor.index
                if self.is_over and self._has_made_all_steps and num_left > 0 and not repeats:
                    self._warn_of_end(
                        f"the last {num_left} batches of this pass are left out, because the loop "
                        f"has made the {self._sliced_steps} steps that it has declared. "
                        f"{TOTAL_ADVICE}. If you mean to end here, give swarm.batches num_steps; "
                        "if the loop drops the rest of each epoch, give it steps_per_epoch"
                    )
                if self.is_over or cursor.step_offset != self._session.pace.step_offset:
                    break
            else:
                is_empty = cursor.epoch == epoch
                if is_empty and not cursor.num_earlier and not self.num_steps:
                    raise ConfigError(f"the loop has no batches. {NO_BATCHES_ADVICE}")
                if is_empty or not repeats:
                    return

    def _seek(
        self, loader: object, watch: StepWatch, steps_per_epoch: int | None, *, repeats: bool
    ) -> None:
        """Moves the cursor to the recorded position of `next_step`, or else to the declared one."""
        step = self._next_step
        notice = ""
        if self._sliced_steps and not repeats:  # the loop's epochs make up one budget
            step %= self._sliced_steps
            notice = f". {EPOCHS_ADVICE}"
        position = self._positions.read(self._next_step) if self._positions and step else None
        declared = step * watch.batches_per_step
        if position is None and not repeats:
            epoch_batches = length_of(loader)
            position = declared_position(
                step, epoch_batches, watch.batches_per_step, steps_per_epoch
            )
        elif position is None:
            position = declared
        elif position > declared:
            notice += (
                f". {position - declared} of the skipped batches had no step. That is normal after "
                "a warm-up, overflows or dropped remainders. To prefetch, do so inside the loader"
            )
        self._batch_cursor.seek(position)
        watch.num_pending = 0
        self._tell(
            f"the run goes on at this peer's step {self._next_step}, "
            f"so the loop skips to its batch {position}{notice}"
        )

    def _announce_further_pass(self, cursor: BatchCursor) -> None:
        epochs = self._session.pace.budget_epochs
        if epochs is None or self._total_steps is not None or self._sliced_steps is None:
            return
        if cursor.epoch >= math.ceil(epochs) and self._next_step < self._sliced_steps:
            self._tell(
                "some batches had no step, so swarm.batches begins a further pass. To prevent "
                "that, give it the number of optimizer steps as num_steps"
            )

    def _tell(self, notice: str) -> None:
        if self._session.channel.ranks.is_first:
            activity.print_line(f"decentra: {notice}")

    def _wait_for_step(self) -> None:
        """A loop that has not said its total yet may still do so in `batches`."""
        if self._session.channel.is_open and not self._lacks_total:
            self._session.wait_for_step(self._counter.num_steps)

    def _wait_for_slice(self) -> None:
        """The slice may have been withdrawn while other requests were served."""
        if self._sliced_steps is not None:
            self._wait_for_step()

    def _register_hooks(self) -> None:
        model = self._model.model
        handle = model.register_forward_pre_hook(self._counter.hook, with_kwargs=True)
        self._hooks.enter_context(hidden_hooks(model, [handle]))
        self._hooks.enter_context(self._model.writes.recording_loads(model))
        if optimizer := self._stepping_optimizer:
            self._hooks.enter_context(calling_after_steps(optimizer, self._after_optimizer_step))

    def _after_optimizer_step(self, optimizer: Optimizer) -> None:
        if has_overflowed(optimizer):
            self.skip_step()
        else:
            self._end_step()

    def _end_step(self, num_tokens: int | None = None) -> None:
        """Counts a step, records its position in the data, and serves the sidecar."""
        session = self._session
        if session.stop is None and self.is_over:
            self._warn_of_lost_step()
        if session.ending is not None:
            return
        self._model.writes.check_loads()
        if self._lacks_total:
            raise ConfigError(
                "this run cuts each peer's steps into slices, so it needs their number: write "
                "Swarm(..., total_steps=N), or loop over swarm.batches(loader, num_steps=N)"
            )
        if self._followed_offset not in (None, session.pace.step_offset):
            self._followed_offset = session.pace.step_offset
            self._tell(
                f"the run goes on at this peer's step {self._next_step} of {self._sliced_steps}. "
                "If the loop counts its own steps, begin at swarm.next_step, with that step's rows"
            )
        if optimizer := next(iter(self._model.optimizers), None):
            self.log({"learning_rate": optimizer.param_groups[0].get("lr") or 0.0})
        self._copies.after_step()
        self._counter.count_step(session.channel.ranks.num_ranks, num_tokens)
        cursor = self._batch_cursor
        if self._positions is not None and cursor.step_offset == session.pace.step_offset:
            self._positions.write(self._next_step, cursor.position)  # before the step is delivered
        if self._step_watch is not None:
            self._step_watch.end_step(is_sync=session.is_sync)
        if self._steps_per_epoch is not None:
            self._figures.update(epochs=self._num_trained_steps / self._steps_per_epoch)
        if session.channel.is_open:
            with activity.step("waiting for the round"):
                session.after_step(self._counter.num_steps)
        self._copies.is_watching &= self.num_rounds == self._first_round
        self._copies.before_step()
        self._model.writes.sample_after_step(is_last=self.is_over)

    def _warn_of_lost_step(self) -> None:
        advice = "End the loop when swarm.is_over is true, or loop over swarm.batches"
        if self._has_made_all_steps:
            advice = (
                f"This loop makes more than the {self._sliced_steps} steps that it has declared. "
                f"{TOTAL_ADVICE}"
            )
        self._warn_of_end(
            f"the run is over ({self.reason}), so this step and all further ones are lost. {advice}"
        )

    def _warn_of_end(self, message: str) -> None:
        """Warns once that the loop has outlasted the run."""
        if not self._has_warned_of_end:
            self._has_warned_of_end = True
            warnings.warn(message, stacklevel=4)

    def _has_uncounted_writes(self) -> bool:
        """Returns whether this rank's weights have changed since the last step or exchange."""
        return bool(self._model.writes.sample.find_changed())

    def _check_uncounted_writes(self) -> None:
        """Reports batches that change the weights without a step.

        Raises:
            ConfigError: The loop has no single optimizer, and has never called `step`.
        """
        self._model.writes.check_loads()
        has_written = self._has_uncounted_writes()
        lacks_step_call = not self.num_steps and self._stepping_optimizer is None
        if lacks_step_call and self._session.channel.ranks.is_true_on_any(has_written):
            raise ConfigError(UNCOUNTED_STEPS)
        if has_written:
            warnings.warn(UNCOUNTED_STEPS, stacklevel=3)

    def _check_last_writes(self) -> None:
        """Reports writes after the last step, and a loop that has ended without any step."""
        if self._session.ending is None:
            self._model.writes.check_loads()
        lacks_steps = not (self.num_steps or self._counter.num_skipped_steps or self.is_over)
        if self._session.channel.ranks.is_true_on_any(self._has_uncounted_writes()):
            if lacks_steps:
                raise ConfigError(UNCOUNTED_STEPS)
            self._warn_of_end(
                "the loop has changed the weights after the last step that Swarm has counted, and "
                f"the run's last weights replace them. {STEP_ADVICE}. Make other changes after "
                "the block"
            )
        # A sync run would spend all its rounds on the empty slices of a loop without steps.
        is_awaited = self._waits_for_others and self._sliced_steps is not None
        if lacks_steps and is_awaited and not self._next_step:
            raise ConfigError(f"the loop has ended without a step. {NO_BATCHES_ADVICE}")

    def _check_owed_steps(self) -> None:
        """The rounds go on with empty slices of a loop that has ended, which is final."""
        total = self._sliced_steps
        pace = self._session.pace
        if total is None or self.is_over or not self._waits_for_others:
            return
        num_owed = ((pace.slice_start or 0) // total + 1) * total - self._next_step
        if num_owed <= self._counter.num_overflows:
            return
        owed = (
            f"the loop has ended before the last {num_owed} of the {total} steps "
            "that it has declared"
        )
        if pace.step_offset > 0 and self._epoch_steps and num_owed >= self._epoch_steps:
            raise ConfigError(
                f"{owed}. {EPOCHS_ADVICE}. Then start the script again; the run waits for this "
                "peer. To end early on purpose, call swarm.stop()"
            )
        warnings.warn(
            f"{owed}, so the run goes on without them. After early stopping or overflows in fp16, "
            f"that is normal. Otherwise: {TOTAL_ADVICE}. After a restart, see 'Restart a loop' in "
            "the guide to own loops",
            stacklevel=3,
        )

    def _exchange_last_steps(self) -> None:
        try:
            with activity.step("waiting for the last round"):
                self._session.finish(self._waits_for_others and not self._lacks_total)
        except BaseException as error:
            self.leave()
            # Ctrl-C ends only the wait for other peers, and the user's script goes on.
            is_wait_cancelled = self._waits_for_others and isinstance(error, KeyboardInterrupt)
            if not is_wait_cancelled:
                raise

    def _close(self, timeout_s: float | None) -> None:
        self._hooks.close()
        with activity.step("leaving the run"):
            self._session.close(timeout_s)

    def _make_report(self) -> StepReport:
        cursor = self._session.cursor
        return StepReport(
            num_steps=self._counter.num_steps,
            num_tokens=self._counter.num_tokens,
            expert_tokens=dict(self._figures.expert_tokens),
            loss=self._figures.loss,
            total_steps=self._sliced_steps,
            has_own_end=not self._waits_for_others,
            max_held_experts=self._max_held_experts,
            held_out_loss=self._evaluations.loss,
            initial_held_out_loss=self._evaluations.initial_loss,
            held_out_round=self._evaluations.round,
            held_out_weights=self._evaluations.weights,
            stats=self._figures.stats_with(self._session.time_sheet.total()),
            shards=None if cursor is None else cursor.report(),
        )
