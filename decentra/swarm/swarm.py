"""`decentra.Swarm`, which connects any PyTorch training loop to a run.

Each peer trains a local copy of the model and periodically synchronises it with the global model.
A background process, the sidecar, handles the networking. `Swarm` counts the loop's steps, passes
the local weights to the sidecar, and applies the aggregated updates to the model.
"""

import math
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, SupportsFloat

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
lazy from transformers import PreTrainedTokenizerBase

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
from decentra.swarm.allowances import Allowance, parse_allowances
from decentra.swarm.batch_feeder import BatchFeeder
from decentra.swarm.counting import StepCounter
from decentra.swarm.data_modes import SyncDataMode
from decentra.swarm.evaluation import HeldOutLosses, SyncEvaluation
from decentra.swarm.hooks import hidden_hooks
from decentra.swarm.loop_checks import MISSING_TOTAL, NO_BATCHES_HINT, LoopChecks
from decentra.swarm.main_guard import check_main_guard
from decentra.swarm.metrics import PeerMetrics
from decentra.swarm.model import TrainerModel
from decentra.swarm.optimizers import call_after_steps, unwrap_optimizer
from decentra.swarm.privacy_budget import NO_BUDGET, PrivacyBudget, PrivacyGuard
from decentra.swarm.session import SidecarSession
from decentra.swarm.step_plan import StepPlan
lazy from decentra.models.hf.saved_tensors import collect_model_files
lazy from decentra.runs.creating.custom import create_custom_run

INITIAL_LOSS_SCALE = 2.0**16  # the default of `GradScaler`
DEFAULT_STOP_REASON = "a stop was requested"
NO_FINAL_MODEL = (
    "the final global model was not loaded, so the model has this peer's local weights. "
    "'decentra pull' exports the global model"
)
UNCHECKED_OPTIMIZER = (
    "no optimizer was passed to Swarm, so it cannot inspect yours for a copy of the weights. "
    "Such optimizers (Lookahead, schedule-free) overwrite the other peers' updates. To "
    "enable the check, use Swarm(invite, model, [optimizer])"
)


class Swarm:
    """Trains a model together with the other peers of a run, inside your own training loop.

    ```python
    with decentra.Swarm(INVITE, model, optimizer) as swarm:
        for batch in swarm.batches(loader, num_steps=1000):
            ...
            optimizer.step()
    ```

    The contract:

    1. If you pass a single optimizer, each `optimizer.step()` counts as one training step.
    2. With a list of optimizers or none, call `swarm.step()` after each step's optimizer updates.
    3. `Swarm` modifies weights only at the end of a step, in its methods, and on entry and exit.
    4. `Swarm` inspects and resets optimizer state only for the optimizers that you pass.
    5. Any write to a shared tensor is treated as training, and belongs to the step in progress.
    6. Loading trainable shared parameters with `load_state_dict` inside the block is an error.
    7. A sync run needs the number of steps, from `total_steps` or a single `swarm.batches` call.
    8. A sync run resumes at `swarm.next_step`, and `swarm.batches` fast-forwards to that step.
    9. By default, async aggregation weights steps by token count (batch size for float inputs).
    10. On exit, `Swarm` loads the final global model or raises an error, unless you called `stop`.

    Entering the `with` block loads the global model's weights. A background process, the sidecar,
    then exchanges deltas (parameter changes) with the other peers. In an asynchronous (async) run,
    the loop keeps training during synchronisation. In a synchronous (sync) run, it waits at the end
    of each round. If the block raises an exception, the peer leaves immediately and keeps its
    current weights.

    Shared tensors are averaged across peers, whereas personal tensors stay local to each peer.

    With DDP or FSDP2, create a `Swarm` on every rank and call its methods on all ranks. Together,
    the ranks act as one peer.

    Args:
        invite: The invite printed by `decentra host`, or the path of a file that contains it.
        model: The model that your loop calls.
        optimizer: The loop's optimizer. If you pass None or a list, even a list of one optimizer,
            the loop must call `Swarm.step` after each training step.
        parameters: The parameters to share with the other peers. Default: all parameters with
            `requires_grad`. Trainable parameters that you omit are personal and are never sent.
        personal: Buffers or frozen tensors to keep local to this peer, in addition to the run's
            personal tensors. Accepts the same values as in `create`.
        name: This peer's name. Peers on the same machine need different names.
        num_experts: The number of experts that this peer trains in an MoE. Default: the run's
            setting.
        total_steps: The total number of steps in this loop. A sync run divides them evenly among
            its rounds. If the loop calls `batches` only once, that call sets the number. If it
            calls `batches` once per epoch, pass `epochs * len(loader)`.
        scaler: The loop's `GradScaler`, if it has one. `step` uses it to detect overflows, and
            its scale is reset when the peer resumes after a pause for persistent overflows.
        privacy: A limit on the privacy loss of an Opacus optimizer, which holds across restarts.
        allow: The checks to switch off. Each of them otherwise raises `ConfigError`.

            - "any_order": A sync run accepts a loop or loader that may not resume at the right
              example after a restart or a rollback.
            - "different_layers": Layer settings and non-persistent buffers may differ from the
              organiser's.
            - "different_tokenizer": The tokenizer of a `Trainer` may differ from the run's.
            - "unshared_changes": Training may change tensors that are neither shared nor personal.
            - "weight_copies": The optimizer may keep its own copy of the weights.
        sidecar: The sidecar's state directory, network and logging options, for example
            `SidecarOptions(up="5mbit")`. `wait_s` is the timeout for first reaching the host.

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
        scaler: GradScaler | None = None,
        privacy: PrivacyBudget | None = None,
        allow: Allowance | Collection[Allowance] = (),
        sidecar: SidecarOptions | None = None,
    ) -> None:
        check_main_guard()
        allowed = parse_allowances(allow)
        if total_steps is not None and not 1 <= total_steps < math.inf:
            raise ConfigError(
                f"total_steps must be at least 1, got {total_steps}. {NO_BATCHES_HINT}"
            )
        self._max_held_experts: int | None = None
        self._metrics = PeerMetrics()

        is_single = not isinstance(optimizer, Sequence | None)
        given_optimizers: Any = [optimizer] if is_single else optimizer or []
        unwrapped = [unwrap_optimizer(candidate) for candidate in given_optimizers]
        optimizers = [inner for inner, _ in unwrapped]
        self._stepping_optimizer = optimizers[0] if is_single else None
        # The optimizers of accelerate and of a `Trainer` have their scaler as an attribute.
        self._scaler = scaler or getattr(
            given_optimizers[0] if given_optimizers else None, "scaler", None
        )
        self._loss_scale = 0.0  # at the end of the previous step
        expected_batch_size = next((size for _, size in unwrapped if size is not None), None)
        is_private = expected_batch_size is not None
        has_private_gradients = any(
            hasattr(parameter, "grad_sample") for parameter in model.parameters()
        )
        if has_private_gradients and not is_private:
            raise ConfigError(
                "this model uses Opacus, so its batch sizes must stay private: pass Swarm the "
                "optimizer that make_private returned, even if the loop has other optimizers"
            )

        self._private_optimizers = [inner for inner, size in unwrapped if size is not None]
        if privacy is not None and not (isinstance(privacy, PrivacyBudget) and is_private):
            raise ConfigError(
                "privacy: expected decentra.PrivacyBudget(...), together with the optimizer that "
                "Opacus' make_private returned"
            )
        self._privacy = privacy

        keep_differentiable(model)
        roles = assign_roles(model, parameters, personal)
        wrappers = [
            candidate
            for candidate in given_optimizers
            if isinstance(candidate, Optimizer) and candidate not in optimizers
        ]
        self._model = TrainerModel(
            model, roles, optimizers, wrappers=wrappers, allowed=allowed, is_private=is_private
        )
        self._counter = StepCounter(expected_batch_size)
        if not isinstance(sidecar, SidecarOptions | None):
            raise ConfigError(f"sidecar: expected decentra.SidecarOptions(...), got {sidecar!r}")
        launch = partial(
            launch_sidecar, str(invite), name, num_experts, sidecar or SidecarOptions()
        )
        channel = SidecarChannel(launch)
        self._session = SidecarSession(self._model, channel, self._make_report)
        self._plan = StepPlan(self._session, self._counter, total_steps)
        self._evaluations = HeldOutLosses(self._session, self._metrics, self._plan.wait_for_slice)
        self._hooks = ExitStack()
        self._is_private = is_private
        self._session.on_sync_run = self._use_sync_classes
        # Opacus samples each batch anew, and its samples must stay secret, so it has no order.
        needs_order = not is_private and "any_order" not in allowed
        self._checks = LoopChecks(
            self._session,
            self._counter,
            self._plan,
            self._model,
            needs_order=needs_order,
            needs_step_call=not is_single,
        )
        self._feeder = BatchFeeder(
            self._session,
            self._counter,
            self._plan,
            self._checks,
            self._metrics,
            is_private=is_private,
        )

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
        """Creates a run from a model. `decentra host FOLDER` then starts it and prints the invite.

        Args:
            folder: The directory for the new run.
            model: The model to train. Its current weights initialise the global model.
            mode: With "sync", the default, each round waits for local steps from every peer, so the
                model learns all peers' data whatever their speeds. With "async", peers do not wait
                for each other, and the model forgets the data of a peer that finishes early. Use
                it for loops without a fixed length, or if all peers have similar data.
            peers: The number of peers that must join before any deltas are merged.
            rounds: The number of rounds. Default: 20 in a sync run, and unlimited in an async run.
            inner_steps: The number of local steps between two rounds of an async run. Default: 50,
                or 5 for an adapter on a frozen model.
            parameters: The parameters to share. Default: all parameters with `requires_grad`.
                Trainable parameters that you omit are personal.
            personal: The tensors that stay local to each peer. Accepts a module such as
                `model.head` (FedPer), a class such as `nn.BatchNorm2d` (FedBN), a tensor, a name
                pattern such as "head.*", or a list of these. Personal tensors are never sent, and
                are not part of the model that `decentra pull` exports.
            experts: The name of the modules that contain the experts of an MoE, such as "experts".
                If set, each peer trains only a subset of the experts.
            settings: Additional settings, nested like the tables of run.toml. For example,
                `{"outer": {"optimizer": "nesterov"}}` selects DiLoCo's outer optimizer.
            tokenizer: A transformers tokenizer, which `decentra pull` saves with the model. A
                `Trainer` with another vocabulary or chat template cannot join.

        Raises:
            ConfigError: The model cannot be shared, or a setting is invalid.
        """
        check_main_guard()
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
            inner_steps=inner_steps,
            settings=merge_settings(options, settings or {}),
            files=collect_model_files(model, tokenizer),
            tokenizer=tokenizer,
        )

    # State.

    @property
    def is_over(self) -> bool:
        """Whether to exit the loop: the run has ended, all peers are done, or `stop` was called."""
        return self._session.is_over

    @property
    def is_sync(self) -> bool:
        """Whether the run is synchronous. Available after `join`."""
        return self._session.is_sync

    @property
    def reason(self) -> str:
        """The reason why training ended, or an empty string while it is in progress."""
        return self._session.reason

    @property
    def result(self) -> dict[str, Any]:
        """This peer's contribution and weight hashes. Empty unless training has ended normally."""
        ending = self._session.ending
        return {} if ending is None else ending.result

    @property
    def seed(self) -> int:
        """A peer-specific seed for shuffling the data. Available after `join`."""
        return self._session.seed

    @property
    def num_steps(self) -> int:
        """The number of steps completed with this `Swarm` object, excluding skipped steps."""
        return self._counter.num_steps

    @property
    def next_step(self) -> int:
        """The zero-based index of this peer's next step. Available after `join`.

        In a sync run, the current round determines the index. A restarted peer therefore does not
        start at 0, and the index decreases when the organiser rolls the run back. Unless the
        loop uses `batches`, its next step then raises `ConfigError` if it has not read this index.
        """
        self._checks.record_next_step_read()
        return self._plan.next_step

    @property
    def num_rounds(self) -> int:
        """The number of rounds that the run has completed. Available after `join`."""
        return self._session.schedule.num_rounds

    @property
    def progress(self) -> float:
        """The completed fraction of the run, for use in learning rate schedules.

        If the run's length is set in epochs, the fraction is computed from this peer's own steps.
        It is 0 for a run of unlimited length.
        """
        schedule = self._session.schedule
        if self._plan.sync_total_steps is None:
            return schedule.clock.progress or 0.0
        # Each `decentra resume` extends the run by its original length, and restarts the progress.
        num_spent_budgets = (schedule.slice_start or 0) // self._plan.sync_total_steps
        return min(1.0, self._plan.next_step / self._plan.sync_total_steps - num_spent_budgets)

    @property
    def lr_factor(self) -> float:
        """The learning rate multiplier set by `decentra rollback --lr-factor`. Initially 1.

        `decentra join` applies it automatically. A custom training loop in a run created with
        `decentra init` must apply it to its own learning rate.
        """
        return self._session.schedule.lr_factor

    def metrics(self) -> dict[str, float]:
        """Returns the currently available metrics of `decentra status`, for your own logger.

        They include the run's number of peers, number of rounds and median training loss, and this
        peer's network traffic, dataset size, epochs and held-out loss. `swarm/forgetting` is the
        increase in loss on general-domain text, relative to the base model.
        `swarm/evaluations` is the number of evaluations during training, and `swarm/evaluation_s`
        is their total duration in seconds.
        """
        stats = self._metrics.stats
        evaluations = self._evaluations
        progress = self._session.schedule.clock
        metrics = self._session.metrics | {
            "progress": progress.progress,
            "time_left_s": progress.time_left_s,
            "num_rows": stats.num_rows,
            "epochs": stats.epochs,
            "held_out_loss": evaluations.loss,
            "initial_held_out_loss": evaluations.initial_loss,
            "general_loss": stats.general_loss,
            "forgetting": stats.forgetting,
            "evaluations": len(evaluations.curve) or None,
            "evaluation_s": evaluations.schedule.spent_s or None,
        }
        return {f"swarm/{name}": value for name, value in metrics.items() if value is not None}

    def log(self, metrics: Mapping[str, SupportsFloat]) -> None:
        """Reports metrics to `decentra status`, the web page, the CSV export and Prometheus.

        Anyone with an invite can read them. `SwarmCallback` forwards the logs of its `Trainer` to
        this method. If the metric "loss" stays far above its best value, `status` and `pull` show a
        warning.

        Args:
            metrics: Numbers or scalar tensors, such as `{"loss": 1.2, "reward": 0.4}`. A peer can
                report up to 32 metrics, and their names are truncated to 64 characters. A metric
                is treated as missing while it is NaN or its magnitude exceeds 1e12.
        """
        self._metrics.log(metrics, self.num_steps, self.num_rounds)

    # Joining and leaving.

    def join(self) -> Swarm:
        """Joins the run and loads the global model. Equivalent to entering the `with` block.

        Returns:
            This object.

        Raises:
            DecentraError: The peer cannot join the run.
        """
        if self._session.ending is not None:
            raise ConfigError("this Swarm has finished: create a new one to join again")
        if self._session.channel.is_open:
            return self
        try:
            with activity.step("waiting for the run's weights and its peers"):
                self._session.begin()
                has_joined = self._session.ending is None and self._session.stop is None
                if has_joined and self._is_private:
                    self._guard_privacy()
                if not self.is_over:  # a peer may rejoin only to report its final validation loss
                    self._plan.wait_for_step()
        except BaseException:
            self.leave()
            raise
        if not has_joined:
            error = self._session.make_error()
            self.leave()
            raise error
        self._loss_scale = self._read_loss_scale()
        if not self._model.optimizers and self._model.copies.is_active:
            self._checks.tell(UNCHECKED_OPTIMIZER)
        self._model.copies.before_step()
        self._register_hooks()
        self._hooks.enter_context(activity.step("training"))
        return self

    def stop(self, reason: str = DEFAULT_STOP_REASON) -> None:
        """Ends training after the current step, without waiting for the other peers.

        In an async run, a final synchronisation follows. In a sync run, the steps of the unfinished
        round are discarded. This method is safe to call from signal handlers and other threads.
        """
        self._session.stop_request = StopCalled(reason)

    def finish(self) -> None:
        """Synchronises a final time and leaves the run. Equivalent to exiting the `with` block.

        Loads the final global model. After `stop`, the model may keep this peer's local weights.

        Raises:
            ConfigError: The loop ended without taking a step, or called `load_state_dict` on
                trainable shared parameters. Also raised if a restarted loop ends at least one epoch
                early, usually because it did not count epochs from 0. After this error, a sync run
                waits for the peer to rejoin, so you can fix the script and restart it.
            TrainingError: Training produced NaN or infinite values on this peer, but not on others.
            DecentraError: The final global model is unavailable, for example because the peer was
                revoked or the host is offline. The model then has this peer's local weights.
        """
        session = self._session
        if not session.channel.is_open:
            return
        try:
            self._checks.check_last_writes()
            self._checks.check_remaining_steps(self._feeder.epoch_steps)
            if session.ending is None:
                self._exchange_last_steps()
            session.load_final_weights()
        finally:
            self._close(timeout_s=None)

        if session.ending is not None and session.ending.is_training_error:
            raise TrainingError(session.ending.reason)
        if self._counter.num_skipped_steps and not self.num_steps:
            warnings.warn("no step was completed: all steps overflowed", stacklevel=2)
        if session.final_fragments or session.ending is None or not session.ending.reason:
            return
        if session.stop is None and self._plan.waits_for_others:
            raise session.make_error(NO_FINAL_MODEL)
        if self._plan.sync_total_steps is None:  # In a sync run, the sidecar has informed the user.
            warnings.warn(f"this peer left early: {session.ending.reason}", stacklevel=2)

    def leave(self) -> None:
        """Leaves the run immediately, without synchronising. The weights are not modified."""
        self._close(timeout_s=0.0)

    def __enter__(self) -> Swarm:
        return self.join()

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None:
            self.finish()
        else:
            self.leave()

    # Training.

    def batches[Batch](
        self,
        loader: Iterable[Batch],
        num_steps: int | None = None,
        *,
        batches_per_step: int = 1,
        steps_per_epoch: int | None = None,
    ) -> Iterator[Batch]:
        """Yields the batches of `loader`, for one or more epochs.

        Steps are counted by `optimizer.step()` or `Swarm.step`, not by this method. If the loop
        skips the optimizer step for some batches, for example while it only collects statistics,
        iteration continues into an extra epoch until the planned number of steps is reached.

        In a sync run, each step records the number of batches yielded so far in the peer's state
        directory. After a restart or a rollback, iteration resumes at the position recorded for
        `next_step`. If there is no record, for example after missed rounds, the position is
        computed from `batches_per_step` and `steps_per_epoch`. If you call this method once per
        epoch, count epochs from 0 even after a restart. Completed epochs yield no batches.

        To make its order reproducible, a shuffling `DataLoader` is seeded with `seed`, or with the
        seed of its own generator if it has one. A list of batches is put back into its recorded
        order. A tqdm progress bar may wrap the loader. A sync run rejects generators, streams and
        other iterables whose order is unknown, unless you pass `allow=["any_order"]` to `Swarm`.

        A batch is considered consumed once it is yielded, so do not wrap the returned iterator in a
        prefetcher. Prefetching by the loader itself, as with `DataLoader` workers, is safe.

        Args:
            loader: The batches. If it uses a `DistributedSampler`, `set_epoch` is called for you.
            num_steps: Stop after this many steps, regardless of the run's length. By default,
                iteration stops after the number of epochs of a sync run. It stops after one epoch
                if `Swarm` was given `total_steps` or the run is async. In a sync run, the number
                includes the steps before a restart, and excludes those that were rolled back.
            batches_per_step: The number of batches over which the loop accumulates gradients.
            steps_per_epoch: The number of steps per call, if the loop calls this method once per
                epoch. If it is needed to compute a position and is missing, an error is raised.

        Raises:
            ConfigError: The loader is empty, or a restart could not resume in it. Also raised if
                you call this method once per epoch without passing `total_steps` to `Swarm`. A
                sync run then completes all its rounds during the first call.
            TrainingError: The loop has consumed more than an epoch, and over 2048 batches, without
                taking a step. Iteration would otherwise never end.
        """
        return self._feeder.batches(loader, num_steps, batches_per_step, steps_per_epoch)

    def step(self, num_tokens: int | None = None) -> None:
        """Records one training step, and performs any pending synchronisation.

        Use this method if you passed `Swarm` a list of optimizers or none. Call it on every rank,
        after the step's last weight update and after `scaler.update()`. If the loss scale has
        decreased, the step has overflowed, and this method calls `skip_step` instead.

        When an async run aggregates the deltas, it weights each by the total `num_tokens` of its
        steps. By default, `num_tokens` is summed over all forward passes since the previous step,
        except those with gradients disabled. One input of each forward pass is measured:
        `input_ids` if present, and otherwise the first non-scalar tensor.

        - A floating-point tensor contributes its batch size, which is its first dimension.
        - Any other tensor contributes its number of elements. If there is an `attention_mask` of
          the same shape, padding is excluded.

        The sum is multiplied by the number of ranks, and the result is at least 1.

        Args:
            num_tokens: The aggregation weight of this step, as a total over all ranks. With Opacus
                it is ignored, and the expected batch size is used instead.

        Raises:
            ConfigError: `Swarm` was given a single optimizer, so the step would be counted twice.
                Also raised if the loop has loaded shared parameters with `load_state_dict`.
        """
        if self._stepping_optimizer is not None:
            raise ConfigError(
                "Swarm already counts each optimizer.step() as a step: "
                "remove swarm.step(), or use Swarm(invite, model, [optimizer])"
            )
        previous_scale = self._loss_scale
        self._loss_scale = self._read_loss_scale()
        if self._loss_scale < previous_scale:
            self.skip_step()
        else:
            self._end_step(num_tokens)

    def skip_step(self) -> None:
        """Records that a `GradScaler` skipped a step. The step is not counted as training.

        Call it on every rank, instead of `step`. It is called automatically for a single fused
        optimizer, by `step` if you passed `scaler`, and by `SwarmCallback`.

        After 32 consecutive skipped steps, the peer pauses. This call then blocks until the
        organiser rolls the run back or training ends.

        Raises:
            TrainingError: Training can resume, but `Swarm` has no `scaler` to reset.
        """
        if self._session.ending is not None:
            return
        self._counter.skip_step()
        if self._counter.has_exhausted_loss_scale:
            self._pause_after_overflows()
        else:
            self._plan.wait_for_step()
        self._loss_scale = self._read_loss_scale()

    def evaluate(self, evaluate: Callable[[], float]) -> None:
        """Periodically evaluates the global model, and reports the loss to the run.

        Call it before the loop and after each step. Most calls return without evaluating. The first
        call evaluates the run's initial weights. When the `with` block ends, `Swarm` calls the
        latest `evaluate` function once more if the run still lacks the loss of its final weights.
        After the block, this method evaluates the final global model, but reports nothing.

        In a sync run, all peers evaluate the same few checkpoints, and their losses determine which
        checkpoint `decentra pull` exports. In an async run, evaluations are spaced to use about 8 %
        of wall-clock time. They become less frequent as training continues, down to about 2 %.

        Args:
            evaluate: A function that returns the model's loss on held-out data. While it runs, the
                global weights temporarily replace this peer's local weights in the model.
        """
        self._evaluations.evaluate(evaluate)

    # Internals.

    def _use_sync_classes(self) -> None:
        """Replaces the classes of an async run, with which the components start."""
        session = self._session
        self._feeder.mode = SyncDataMode(session, self._plan, self._checks, self._is_private)
        self._evaluations.mode = SyncEvaluation(session)

    def _guard_privacy(self) -> None:
        if self._privacy is None:
            self._checks.tell(NO_BUDGET)
            return
        session = self._session
        guard = session.privacy = PrivacyGuard(self._privacy, session.channel.ranks)
        self._hooks.enter_context(guard.open(Path(session.state_dir)))

        def check_step(*_: object) -> None:
            if session.ending is None:  # later steps are never sent
                guard.check_step(self._plan.num_trained_steps)

        for optimizer in self._private_optimizers:
            self._hooks.enter_context(optimizer.register_step_pre_hook(check_step))

    def _register_hooks(self) -> None:
        model = self._model.model
        handle = model.register_forward_pre_hook(self._counter.hook, with_kwargs=True)
        self._hooks.enter_context(hidden_hooks(model, [handle]))
        self._hooks.enter_context(self._model.writes.recording_loads(model))
        if optimizer := self._stepping_optimizer:
            self._hooks.enter_context(call_after_steps(optimizer, self._after_optimizer_step))

    def _read_loss_scale(self) -> float:
        return 0.0 if self._scaler is None else self._scaler.get_scale()

    def _pause_after_overflows(self) -> None:
        with activity.step("paused, because the gradients are not finite"):
            self._session.wait_after_overflow(self._counter.num_steps)
        if self._scaler is not None:
            self._scaler.load_state_dict(self._scaler.state_dict() | {"scale": INITIAL_LOSS_SCALE})
        elif not self.is_over:
            raise TrainingError(
                "training can resume, but the loss scale is now so low that all gradients would be "
                "zero. Restart the script, and use Swarm(..., scaler=scaler) to reset the scale"
            )

    def _after_optimizer_step(self, optimizer: Optimizer) -> None:
        if has_overflowed(optimizer):
            self.skip_step()
        else:
            self._end_step()

    def _end_step(self, num_tokens: int | None = None) -> None:
        """Counts a step, records its position in the data, and serves the sidecar's requests."""
        session = self._session
        if session.stop is None and self.is_over:
            self._checks.warn_lost_step()
        if session.ending is not None:
            return
        self._model.writes.check_loads()
        if self._plan.is_total_missing:
            raise ConfigError(MISSING_TOTAL)
        if self._checks.applied_offset not in (None, session.schedule.step_offset):
            self._checks.check_loop_position()
        if optimizer := next(iter(self._model.optimizers), None):
            self.log({"learning_rate": optimizer.param_groups[0].get("lr") or 0.0})
        self._model.copies.after_step()
        if not self.num_steps:
            self._check_first_step()
        self._counter.count_step(session.channel.ranks.num_ranks, num_tokens)
        self._feeder.end_step()
        if self._plan.steps_per_epoch is not None:
            num_epochs = self._plan.num_trained_steps / self._plan.steps_per_epoch
            self._metrics.update(epochs=num_epochs * self._plan.passes_per_epoch)
        if session.channel.is_open:
            with activity.step("waiting for the round"):
                session.after_step(self._counter.num_steps)
        self._model.copies.before_step()
        self._model.writes.sample_after_step(is_last=self.is_over)

    def _check_first_step(self) -> None:
        self._model.tensors.check_shared()
        self._model.tensors.check_unshared()
        self._feeder.check_first_step()

    def _exchange_last_steps(self) -> None:
        with self._waiting_for_last_round() as waits_for_others:
            self._session.finish(waits_for_others)

    @contextmanager
    def _waiting_for_last_round(self) -> Iterator[bool]:
        """Leaves the run if the block fails. Yields whether to wait for the other peers."""
        try:
            with activity.step("waiting for the last round"):
                yield self._plan.waits_for_others and not self._plan.is_total_missing
        except BaseException as error:
            self.leave()
            if isinstance(error, KeyboardInterrupt):
                error.add_note(NO_FINAL_MODEL)
            raise

    def _close(self, timeout_s: float | None) -> None:
        self._hooks.close()
        self._model.copies.updates.close()
        with activity.step("leaving the run"):
            self._session.close(timeout_s)

    def _make_report(self, is_periodic: bool) -> StepReport:
        cursor = self._session.cursor
        return StepReport(
            num_steps=self._counter.num_steps,
            num_tokens=self._counter.num_tokens,
            expert_tokens=dict(self._metrics.expert_tokens),
            loss=self._metrics.loss,
            total_steps=self._plan.sync_total_steps,
            has_own_end=not self._plan.waits_for_others,
            max_held_experts=self._max_held_experts,
            held_out_loss=self._evaluations.loss,
            initial_held_out_loss=self._evaluations.initial_loss,
            held_out_round=self._evaluations.round,
            held_out_weights=self._evaluations.weights,
            stats=self._metrics.stats_with(self._session.time_breakdown.total()),
            shards=None if cursor is None else cursor.report(),
            owes_evaluation=self._session.owes_evaluation,
        )
