"""The trainer's side of the protocol with its sidecar.

The sidecar asks the trainer to copy weights out of the model or to apply updates, one fragment at a
time. It also decides when the trainer may make its next step. `ipc.messages` defines the messages.

This code runs in the training loop's thread, between optimizer steps. Event handlers only update
the state and never block. `_wait` keeps receiving events until the next step is allowed.
"""

import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from decentra.deltas.fragments.layout import Layout
from decentra.devices.memory import spare_memory_bytes
from decentra.errors import DecentraError, ExitCode
from decentra.ids import FragmentId
from decentra.ipc import messages
from decentra.ipc.messages import TrainerSchedule
from decentra.ipc.sidecar_channel import SidecarChannel
from decentra.protocol.messages import NO_DIGEST
from decentra.protocol.shards import ShardCursor, ShardGrant
from decentra.runtime import activity
from decentra.runtime.system import trim_memory
from decentra.swarm.model import TrainerModel
from decentra.swarm.privacy_budget import PrivacyGuard
from decentra.swarm.time_breakdown import TimeBreakdown

REPORT_INTERVAL_S = 0.02
MEMORY_INTERVAL_S = 5.0
MIN_STEPS_FOR_PEAK = 2  # memory peaks in step 2, the first to start with optimizer state allocated
POLL_S = 1.0  # how often a waiting trainer checks whether `Swarm.stop` was called
CONDITION_POLL_S = 0.05


@dataclass
class _SessionState:
    """The protocol state for one sidecar process. It is reset when the sidecar restarts.

    Attributes:
        is_training: Whether the sidecar has loaded the run's weights and allowed training to start.
        is_on_hold: Whether the sidecar has paused training, from `HoldSteps` until `ReleaseSteps`.
        step_limit: The trainer blocks when it reaches this step count. None means no limit.
        evaluation: The pending evaluation request, once its weights have been swapped in.
        final_fragments: The fragments with final weights, or None until the sidecar lists them.
        reported_at: The `time.monotonic` time of the last periodic report.
        memory_due_at: The earliest `time.monotonic` time for the next report of free memory.
    """

    is_training: bool = False
    is_on_hold: bool = False
    step_limit: int | None = None
    evaluation: messages.EvaluationRequest | None = None
    final_fragments: tuple[FragmentId, ...] | None = None
    reported_at: float = 0.0
    memory_due_at: float = 0.0

    @property
    def forbids_steps(self) -> bool:
        return not self.is_training or self.is_on_hold or self.final_fragments is not None


class SidecarSession:
    """Serves a sidecar's requests on a model, and restarts the sidecar if it is killed.

    Args:
        model: The trainer's model.
        channel: The channel to the sidecar. It must not be open yet.
        make_report: A function that returns a report with the trainer's current totals. Its
            argument is True for a periodic report, whose routed tokens may lag.

    Attributes:
        seed: The peer's shuffling seed. Set when training starts.
        state_dir: The peer's state directory. Set when training starts.
        schedule: The run's progress and this trainer's position in the run.
        metrics: The latest metrics from the sidecar, such as the numbers of rounds and peers.
        evaluated_round: The round of the weights that `run_weights` most recently swapped in.
        evaluated_weights: The hash of those weights.
        time_breakdown: The breakdown of training time by activity.
        cursor: The position in the run's public dataset, or None if the trainer does not read it.
        stage_plans: The encoded settings of the run's later stages (phases with their own length,
            learning rate and dataset), or None until the sidecar sends them.
        stop_request: Set this from any thread or signal handler to end training.
        stop: The stop request, once all ranks have received it.
        end_reason: The reason why the run is ending. Once it is set, the loop can
            still evaluate, and the next `wait_for_step` finishes the session.
        ending: The `SidecarEnded` message that ended the session, or None while it is active.
        on_sync_run: Called once, when the sidecar's first schedule shows that the run is sync.
        on_weights_discarded: Called when the losses measured so far become invalid.
        on_last_weights: Called by `finish` if the sidecar asks for the loss of the last weights.
        owes_evaluation: Set this if the loop will evaluate the last weights once `end_reason` is
            set. An async run then waits for that loss.
        privacy: Records the steps before the sidecar gets any weights, and ends training when the
            budget is spent. None without a privacy budget.
    """

    def __init__(
        self,
        model: TrainerModel,
        channel: SidecarChannel,
        make_report: Callable[[bool], messages.StepReport],
    ) -> None:
        self.channel = channel
        self.seed = 0
        self.state_dir = ""
        self.schedule = TrainerSchedule()
        self.metrics: dict[str, float] = {}
        self.evaluated_round = 0
        self.evaluated_weights = NO_DIGEST
        self.time_breakdown = TimeBreakdown()
        self.cursor: ShardCursor | None = None
        self.stage_plans: tuple[bytes, ...] | None = None
        self.stop_request: messages.StopCalled | None = None
        self.stop: messages.StopCalled | None = None
        self.end_reason = ""
        self.ending: messages.SidecarEnded | None = None
        self.on_sync_run: Callable[[], None] = lambda: None
        self.on_weights_discarded: Callable[[], None] = lambda: None
        self.on_last_weights: Callable[[], None] | None = None
        self.owes_evaluation = False
        self.privacy: PrivacyGuard | None = None

        self._model = model
        self._make_report = make_report
        self._state = _SessionState()
        # Messages that the trainer has sent, and must resend to a restarted sidecar.
        self._completion: messages.TrainerFinished | None = None
        self._wanted_evaluation: messages.EvaluationWanted | None = None

    @property
    def final_fragments(self) -> tuple[FragmentId, ...]:
        """The fragments that have final weights. Empty unless training has ended normally."""
        if self.ending is None or not self.ending.result:
            return ()
        return self._state.final_fragments or ()

    @property
    def is_sync(self) -> bool:
        """Whether the run is synchronous. Available after `begin`."""
        return self.schedule.budget_epochs is not None

    @property
    def is_over(self) -> bool:
        """Whether the session has ended, the run is ending, or a stop was requested."""
        return self.ending is not None or self.stop is not None or bool(self.end_reason)

    @property
    def has_last_weights(self) -> bool:
        """Whether training ended without a stop request, and the model holds the final weights."""
        return not self.channel.is_open and bool(self.final_fragments) and not self.stop

    @property
    def reason(self) -> str:
        """The reason why training ended, or an empty string while it is in progress."""
        cause = self.stop or self.ending
        return self.end_reason if cause is None else cause.reason

    def make_error(self, consequence: str = "") -> DecentraError:
        """Returns the error to raise if training has ended without a result or final weights."""
        error = DecentraError("; ".join(filter(None, [self.reason, consequence])))
        error.exit_code = ExitCode.FAILED if self.ending is None else self.ending.exit_code
        return error

    def begin(self) -> None:
        """Starts the sidecar, and waits until training can start, is stopped, or has ended."""
        self._start_sidecar()
        self._wait()

    def after_step(self, num_steps: int) -> None:
        """Periodically reports progress and free memory, and then calls `wait_for_step`."""
        now = time.monotonic()
        if now >= self._state.memory_due_at and num_steps >= MIN_STEPS_FOR_PEAK:
            self._state.memory_due_at = now + MEMORY_INTERVAL_S
            self._send_spare_memory()
        if now > self._state.reported_at + REPORT_INTERVAL_S:
            self._state.reported_at = now
            self.channel.send(self._make_report(True))
        self.wait_for_step(num_steps)

    def wait_for_step(self, num_steps: int) -> None:
        """Serves pending requests, and blocks until the sidecar allows step `num_steps + 1`."""
        # An async `Trainer` evaluates after its step, and then calls `finish` itself.
        evaluates_next = self.owes_evaluation and not (self.on_last_weights or self.is_sync)
        if self.end_reason and self.ending is None and not evaluates_next:
            self.finish(wait_for_others=True)
        has_reported = False
        while self.ending is None and not self.end_reason:
            limit = self._state.step_limit
            must_wait = limit is not None and num_steps >= limit and self.stop is None
            if must_wait and not has_reported:
                has_reported = True
                self._send_report()
            with self.time_breakdown.measure("peers_s" if must_wait else "updates_s"):
                event = self._receive(POLL_S if must_wait else 0.0)
            if event is not None:
                self._serve(event)
            elif not must_wait:
                break
        if self.privacy is not None and not self.is_over and not self.privacy.allows_step():
            if self.channel.ranks.is_first:
                activity.print_line(f"decentra: {self.privacy.describe_end()}, so training stops")
            self.finish(wait_for_others=True)
        if self.ending is None and not self._is_finishing:
            self.time_breakdown.start()  # timing excludes the wait for the first step

    def wait_after_overflow(self, num_steps: int) -> None:
        """Reports a persistent overflow, and waits until the sidecar allows another attempt."""
        self._state.step_limit = 0
        self.channel.send(messages.StepsOverflow())
        self.wait_for_step(num_steps)

    @contextmanager
    def run_weights(self, *, is_initial: bool = False) -> Iterator[bool]:
        """Swaps the run's weights into the model temporarily, and yields whether that succeeded.

        Args:
            is_initial: Whether to swap in the initial weights instead of the newest ones.
        """
        is_last = bool(self.end_reason) and not is_initial
        self._wanted_evaluation = messages.EvaluationWanted(is_initial)
        self.channel.send(self._wanted_evaluation)
        with self.time_breakdown.measure("evaluation_s"):
            self._wait(condition=lambda: self._state.evaluation is not None)
        self._wanted_evaluation = None
        request = self._state.evaluation
        self._state.evaluation = None
        if request is None:
            yield False
            return
        if request.fragments:
            self.evaluated_round = request.round
            self.evaluated_weights = request.weights
        try:
            evaluation_timer = self.time_breakdown.measure("evaluation_s")
            with activity.step("evaluating the global model"), evaluation_timer:
                yield bool(request.fragments)
        finally:
            self.owes_evaluation &= not is_last
            self._model.end_evaluation(request.fragments, self.channel.ranks)
            self._send_reply(request.number)

    def serve_until(self, condition: Callable[[], bool]) -> bool:
        """Serves requests until the condition holds. Returns False if training ends first."""
        while not condition():
            if self.ending is not None or self.stop is not None or self.end_reason:
                return False
            self._send_report()
            event = self._receive(CONDITION_POLL_S)
            if event is not None:
                self._serve(event)
        return True

    def finish_steps(self, wait_for_others: bool) -> None:
        """Reports that training is complete, and waits for `end_reason` or the session's end."""
        self.time_breakdown.stop()
        self._send_completion(messages.TrainerFinished(wait_for_others and self.stop is None))
        self._wait(condition=lambda: bool(self.end_reason))

    def finish(self, wait_for_others: bool) -> None:
        """Notifies the sidecar that training is complete, and serves its requests until it ends."""
        evaluate, self.on_last_weights = self.on_last_weights, None  # evaluating may finish too
        if evaluate is not None and self.owes_evaluation:
            self.finish_steps(wait_for_others)
            evaluate()
        if self.ending is None:
            self.owes_evaluation = False
            self.finish_steps(wait_for_others)
            self._wait(condition=lambda: self.ending is not None)

    def load_final_weights(self) -> None:
        """Reloads the run's final weights, in case the loop kept training after they arrived."""
        self._model.exchange(dict.fromkeys(self.final_fragments, "load"), self.channel.ranks)

    def close(self, timeout_s: float | None) -> None:
        """Ends the session, and waits up to `timeout_s` for the sidecar to exit."""
        if self.ending is None:
            self.ending = messages.SidecarEnded(reason="")
        self.time_breakdown.stop()
        self._model.release()
        self.channel.close(timeout_s)

    # Receiving.

    def _serve(self, event: messages.TrainerEvent) -> None:
        if isinstance(event, messages.TransferRequest):
            self._model.wait_for_device()  # the work in its queue belongs to the step
        with self.time_breakdown.measure("updates_s"):
            self._dispatch(event)
            self._wait()

    def _wait(self, condition: Callable[[], bool] = lambda: True) -> None:
        """Handles events until the condition holds and steps are allowed.

        Returns early if the session ends, or if a stop was requested and `finish` has not been
        called yet. No timeout is needed, because the socket closes if the sidecar dies.
        """
        while self.ending is None:
            if self.stop is not None and not self._is_finishing:
                return
            if condition() and not self._state.forbids_steps:
                return
            event = self._receive(POLL_S)
            if event is not None:
                self._dispatch(event)

    def _receive(self, wait_s: float) -> messages.TrainerEvent | None:
        unhandled_stop = self.stop_request if self.stop is None else None
        return self.channel.receive(wait_s, unhandled_stop)

    @property
    def _is_finishing(self) -> bool:
        return self._completion is not None

    def _dispatch(self, event: messages.TrainerEvent) -> None:
        conversation = self._state
        match event:
            case messages.RunLayout():
                self._attach(event)
            case messages.FrozenFetched():
                self._model.load_stored(Path(event.path), self.channel.ranks)
            case messages.ForeignTensors():
                self._model.stop_training(event.names, event.fragments)
            case messages.StartTraining():
                self.seed = event.seed
                self.state_dir = event.state_dir
                self._start_training()
            case messages.TransferRequest():
                self._serve_transfers(event)
            case messages.EvaluationRequest():
                self._serve_evaluation(event)
            case messages.RunMetrics():
                self.metrics = event.values
            case messages.RunStages():
                self.stage_plans = event.plans
            case ShardGrant() if self.cursor is not None:
                self.cursor.on_grant(event)
            case TrainerSchedule():
                if self.schedule.budget_epochs is None and event.budget_epochs is not None:
                    self.on_sync_run()
                self.schedule = event
                self.end_reason = self.end_reason or event.end_reason
                if not conversation.is_training and event.budget_epochs is not None:
                    self._send_report()  # the total number of steps may depend on the epochs
            case messages.StepLimit():
                conversation.step_limit = event.max_steps
            case messages.ForgetLosses():
                self.evaluated_weights = NO_DIGEST
                self.on_weights_discarded()
                self.channel.send(messages.LossesForgotten())
            case messages.HoldSteps():
                trim_memory()  # return the memory of the freed gradients to the OS
                conversation.is_on_hold = True
            case messages.ReleaseSteps():
                conversation.is_on_hold = False
            case messages.FinalWeights():
                conversation.final_fragments = event.fragments
            case messages.SidecarEnded():
                self.ending = event
            case messages.SidecarGone():
                self._restart_sidecar()
            case messages.StopCalled():
                self.stop = event
                self.owes_evaluation = False
                if self._is_finishing:
                    self._send_completion(messages.TrainerFinished(waits_for_others=False))

    # Handlers.

    def _start_sidecar(self) -> None:
        self._state = _SessionState()
        self.channel.open()
        model = self._model
        hello = messages.TrainerHello(model.describe(), self._make_report(False), model.packed_bits)
        self.channel.send(hello)

    def _attach(self, layout: messages.RunLayout) -> None:
        vectors = self.channel.map_vectors(layout.fragments)
        run_layout = Layout(
            layout.fragments, model_settings=layout.meaning, unshared=layout.unshared
        )
        self._model.join(run_layout, self.channel.ranks)
        self._model.attach(layout.fragments, vectors)
        self.channel.send(messages.FrozenCompared(self._model.needs_stored))

    def _restart_sidecar(self) -> None:
        if not self._model.is_attached:  # it failed during startup, so a restart would fail too
            self.ending = messages.SidecarEnded(
                "the sidecar (networking) process exited during startup; see its output"
            )
            return
        warnings.warn("the sidecar (networking) process was killed; restarting it", stacklevel=5)
        self._model.detach()
        self._start_sidecar()

    def _start_training(self) -> None:
        self._state.is_training = True
        self._model.begin(self.channel.ranks)
        if self._completion is not None:
            self.channel.send(self._completion)
        if self._wanted_evaluation is not None:
            self.channel.send(self._wanted_evaluation)

    def _serve_transfers(self, request: messages.TransferRequest) -> None:
        if self.privacy is not None and "snapshot" in request.transfers.values():
            self.privacy.record()
        self._model.exchange(request.transfers, self.channel.ranks)
        self._send_reply(request.number)

    def _serve_evaluation(self, request: messages.EvaluationRequest) -> None:
        if self._wanted_evaluation is not None:
            self._model.exchange(dict.fromkeys(request.fragments, "swap"), self.channel.ranks)
            self._state.evaluation = request
        else:  # the trainer no longer wants to evaluate
            self._send_reply(request.number)

    # Sending.

    def _send_completion(self, completion: messages.TrainerFinished) -> None:
        self._completion = completion
        self._send_report()
        self.channel.send(completion)

    def _send_reply(self, number: int) -> None:
        self.channel.send(messages.RequestServed(number, self._make_report(False)))

    def _send_spare_memory(self) -> None:
        num_bytes = spare_memory_bytes() if self._model.is_on_cpu else None
        self.channel.send(messages.SpareMemory(num_bytes))

    def _send_report(self) -> None:
        self.channel.send(self._make_report(False))
