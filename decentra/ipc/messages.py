"""The messages between a trainer and its sidecar, and their framing.

The trainer is the process that runs the training loop, and its endpoint is
`swarm.session.SidecarSession`. The sidecar is the process that does all networking, and its
endpoint is `ipc.trainer_proxy.TrainerProxy`. Messages are sent over a Unix socket, as one line of
JSON each. Weights are passed through shared memory, which holds one fp32 buffer for each fragment.
The trainer reads its messages only between two optimizer steps.

    trainer                              sidecar

    Start
                        <- FilesFetched      forked sidecar only; the trainer then builds its model
    TrainerHello     ->                      the sidecar checks the model against the run
                        <- RunLayout
    FrozenCompared   ->
                        <- FrozenFetched     only if the trainer needs the run's frozen tensors
                        <- ForeignTensors    again whenever the peer's experts change
                        <- TransferRequest   "load" the global weights
    RequestServed    ->
                        <- Pace              again whenever the run's progress changes
                        <- StartTraining

    Training, in any order
    StepReport       ->                      after a step, at most 50 times a second
                        <- RunMetrics        every round and every second, if the host is reachable
                        <- StepLimit
                        <- RunStages         only in a run with a public dataset
                        <- ShardGrant        only if the reports have `shards`
                        <- TransferRequest   "snapshot" reads weights, "shift" adds an update
    RequestServed    ->
    SpareMemory      ->                      every few seconds
                        <- HoldSteps         pauses training during transfers if memory is low
                        <- ReleaseSteps
    StepsOverflow    ->                      then the trainer waits for a new StepLimit
                        <- ForgetLosses      after a rollback
    LossesForgotten  ->

    Evaluation
    EvaluationWanted ->
                        <- EvaluationRequest the trainer swaps weights, evaluates, and swaps back
    RequestServed    ->

    End
                        <- Pace              with `end_reason`: the loop evaluates once more
    TrainerFinished  ->                      not if the run ends first
                        <- FinalWeights      only if the sidecar has the final global weights
                        <- TransferRequest   "load" them
    RequestServed    ->
                        <- SidecarEnded      also at any earlier time, after an error

The trainer owns a fragment's buffer from the time a request lists that fragment until it responds.
At all other times, the sidecar owns the buffer. If the sidecar is killed, the trainer starts a new
one and restarts the protocol with `TrainerHello`.
"""

import json
import os
import socket
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, ClassVar, get_args

from pydantic import BeforeValidator, PlainSerializer, TypeAdapter

from decentra.deltas.fragments.layout import Fragment, Transfer
from decentra.deltas.fragments.unshared import UnsharedTensors
from decentra.errors import DecentraError, ExitCode
from decentra.ids import Digest, FragmentId
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import NO_DIGEST, ClockView
from decentra.protocol.serialization import classes_by_tag
from decentra.protocol.shards import ShardGrant, ShardReport

HexBytes = Annotated[
    bytes, BeforeValidator(bytes.fromhex), PlainSerializer(bytes.hex, return_type=str)
]

# From the trainer to the sidecar.


@dataclass(frozen=True)
class StepReport:
    """The trainer's cumulative statistics, including any from before this sidecar started.

    Attributes:
        num_steps: The number of optimizer steps.
        num_tokens: The number of tokens (or examples) processed in these steps.
        expert_tokens: Tokens routed to each expert. Empty if the trainer does not count them.
        loss: The newest training loss.
        held_out_loss: The latest held-out loss of the global model.
        initial_held_out_loss: The held-out loss of the initial model.
        held_out_round: The round of the last evaluated global model.
        held_out_weights: The hash of that model's weights.
        stats: Additional statistics for display.
        total_steps: The trainer's total number of steps over all epochs, in a synchronous run.
        has_own_end: Whether the trainer will leave without waiting for the other peers.
        max_held_experts: The maximum number of experts that fit in the trainer's memory, if known.
        shards: The trainer's position in the run's public dataset, or None if it does not read that
            dataset.
        owes_evaluation: Whether the trainer will evaluate the last weights if it gets an
            `end_reason`, and has not done so yet.
    """

    TAG: ClassVar[str] = "steps"
    num_steps: int
    num_tokens: int
    expert_tokens: dict[int, int]
    loss: float | None
    held_out_loss: float | None
    initial_held_out_loss: float | None
    held_out_round: int = 0
    held_out_weights: Digest = NO_DIGEST
    stats: TrainingStats = field(default_factory=TrainingStats)
    total_steps: int | None = None
    has_own_end: bool = False
    max_held_experts: int | None = None
    shards: ShardReport | None = None
    owes_evaluation: bool = False


Shape = tuple[int, ...]


@dataclass(frozen=True)
class ModelDescription:
    """The tensors of a trainer's model, grouped by the roles that the trainer proposes for them.

    Attributes:
        parameters: The shapes of the parameters that the trainer can share.
        buffers: The shapes of the floating-point buffers, which the run may share.
        frozen: The shapes of the frozen tensors. The shape is None if a tensor cannot be loaded,
            for example because it is quantized.
        personal: The names of the tensors that stay local to this peer.
        samples: A few values of each frozen matrix, as hex-encoded bf16.
        meaning: Model settings that affect how the weights are interpreted, such as label ids.
    """

    parameters: dict[str, Shape]
    buffers: dict[str, Shape] = field(default_factory=dict)
    frozen: dict[str, Shape | None] = field(default_factory=dict)
    personal: tuple[str, ...] = ()
    samples: dict[str, str] = field(default_factory=dict)
    meaning: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class TrainerHello:
    """Describes the trainer's model.

    Attributes:
        model: A description of the model's tensors.
        report: The trainer's statistics so far, which matter if the sidecar was restarted.
        packed_bits: The quantization bit width by matrix name. The sidecar sends these matrices in
            quantized (packed) form while this peer does not train them.
    """

    TAG: ClassVar[str] = "hello"
    model: ModelDescription
    report: StepReport
    packed_bits: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class FrozenCompared:
    """The response to `RunLayout`: whether the trainer must download the run's frozen tensors."""

    TAG: ClassVar[str] = "compared"
    needs_file: bool


@dataclass(frozen=True)
class SpareMemory:
    """Reports the CPU memory that is free at the peak of a training step.

    Attributes:
        num_bytes: The free memory, or None if training runs on an accelerator.
    """

    TAG: ClassVar[str] = "spare"
    num_bytes: int | None


@dataclass(frozen=True)
class RequestServed:
    """Completes a `TransferRequest` or `EvaluationRequest`, returning its buffers to the sidecar.

    Attributes:
        number: The request's sequence number.
        report: The trainer's statistics at the time of the transfer.
    """

    TAG: ClassVar[str] = "served"
    number: int
    report: StepReport


@dataclass(frozen=True)
class EvaluationWanted:
    """Signals that the trainer is waiting for an `EvaluationRequest`.

    With `is_initial`, it asks for the run's initial weights instead of the newest ones.
    """

    TAG: ClassVar[str] = "evaluation-wanted"
    is_initial: bool = False


@dataclass(frozen=True)
class StepsOverflow:
    """Signals that gradients overflow at every loss scale.

    The trainer then waits for the next `StepLimit`.
    """

    TAG: ClassVar[str] = "overflow"


@dataclass(frozen=True)
class LossesForgotten:
    """The response to `ForgetLosses`. Later reports contain only new measurements."""

    TAG: ClassVar[str] = "forgotten"


@dataclass(frozen=True)
class TrainerFinished:
    """Signals that training is done. The trainer still serves requests until `SidecarEnded`."""

    TAG: ClassVar[str] = "finished"
    waits_for_others: bool


# From the sidecar to the trainer.


@dataclass(frozen=True)
class FilesFetched:
    """Signals that the run's manifest and model files are cached locally.

    `plans` has the same meaning as in `RunStages`.
    """

    TAG: ClassVar[str] = "files"
    plans: tuple[HexBytes, ...] = ()


@dataclass(frozen=True)
class RunStages:
    """The serialised settings of each stage after the first, in a run with a public dataset."""

    TAG: ClassVar[str] = "stages"
    plans: tuple[HexBytes, ...]


@dataclass(frozen=True)
class RunLayout:
    """Describes the run's tensors. The shared memory holds one buffer per fragment, in order."""

    TAG: ClassVar[str] = "layout"
    fragments: tuple[Fragment, ...]
    unshared: UnsharedTensors = field(default_factory=UnsharedTensors)
    meaning: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class FrozenFetched:
    """Gives the local path of the downloaded file with the run's frozen tensors."""

    TAG: ClassVar[str] = "frozen"
    path: str


@dataclass(frozen=True)
class ForeignTensors:
    """Lists the tensors and fragments that only other peers train.

    Any tensor that is not listed becomes trainable the next time it is loaded.
    """

    TAG: ClassVar[str] = "foreign"
    names: tuple[str, ...]
    fragments: tuple[FragmentId, ...]


@dataclass(frozen=True)
class StartTraining:
    """Signals that the global weights are loaded and training can start.

    `seed` is this peer's seed for shuffling data, and `state_dir` is its state directory.
    """

    TAG: ClassVar[str] = "start"
    seed: int
    state_dir: str = ""


@dataclass(frozen=True)
class TransferRequest:
    """Asks the trainer to transfer these fragments between its model and shared memory."""

    TAG: ClassVar[str] = "transfer"
    number: int
    transfers: dict[FragmentId, Transfer]


@dataclass(frozen=True)
class EvaluationRequest:
    """Asks the trainer to evaluate the global weights, and to respond when it is done.

    The buffers of `fragments` hold the global model after round `round`, and `weights` is its hash.
    There are no fragments if the wanted weights are unavailable.
    """

    TAG: ClassVar[str] = "evaluate"
    number: int
    fragments: tuple[FragmentId, ...]
    round: int = 0
    weights: Digest = NO_DIGEST


@dataclass(frozen=True)
class RunMetrics:
    """The values for `Swarm.metrics`."""

    TAG: ClassVar[str] = "metrics"
    values: dict[str, int | float]


@dataclass(frozen=True)
class TrainerSchedule:
    """The run's progress and the trainer's position within its epochs.

    Attributes:
        clock: The run's progress.
        budget_epochs: The total number of epochs. Only set in a synchronous run.
        step_offset: Added to the trainer's step count to get its position in the run's schedule.
        slice_start: The first of the trainer's local steps for the current round, or None if it has
            not started a round yet.
        num_missed_steps: The number of earlier steps that the trainer skipped by missing rounds.
        num_rounds: The number of rounds that the run has completed.
        weights_to_validate: The hash of the global model. Only set while all peers should compute
            its validation loss.
        end_reason: The reason why training is over. Set while the sidecar waits for this trainer's
            validation loss of the last weights.
        lr_factor: The learning rate multiplier set by `decentra rollback --lr-factor`.
        stage_lr_factor: The ratio of the current learning rate to the one in the manifest. Only set
            after the first stage.
    """

    TAG: ClassVar[str] = "pace"

    clock: ClockView = field(default_factory=ClockView)
    budget_epochs: float | None = None
    step_offset: int = 0
    slice_start: int | None = None
    num_missed_steps: int = 0
    num_rounds: int = 0
    weights_to_validate: Digest = NO_DIGEST
    end_reason: str = ""
    lr_factor: float = 1.0
    stage_lr_factor: float | None = None


@dataclass(frozen=True)
class StepLimit:
    """Pauses the trainer after `max_steps` steps until the limit is raised. None means no limit."""

    TAG: ClassVar[str] = "limit"
    max_steps: int | None


@dataclass(frozen=True)
class ForgetLosses:
    """Asks the trainer to reset its recorded losses, which a rollback has made obsolete."""

    TAG: ClassVar[str] = "forget"


@dataclass(frozen=True)
class HoldSteps:
    """Pauses training until `ReleaseSteps`, to free memory for a weight transfer."""

    TAG: ClassVar[str] = "hold"


@dataclass(frozen=True)
class ReleaseSteps:
    """Resumes training after `HoldSteps`."""

    TAG: ClassVar[str] = "release"


@dataclass(frozen=True)
class FinalWeights:
    """Announces that these fragments' final weights follow and will remain in shared memory."""

    TAG: ClassVar[str] = "final"
    fragments: tuple[FragmentId, ...]


@dataclass(frozen=True)
class SidecarEnded:
    """The sidecar's last message. Its format is fixed, so that it can report an upgrade.

    Attributes:
        reason: Why the peer left the run, or why it could not take part.
        exit_code: The exit code for an error. Ignored if `result` is set.
        result: A summary of the peer's contribution. Empty after an error.
        is_training_error: Whether training itself failed, in which case the loop must raise an
            error.
    """

    TAG: ClassVar[str] = "ended"
    reason: str
    exit_code: ExitCode = ExitCode.FAILED
    result: dict[str, Any] = field(default_factory=dict)
    is_training_error: bool = False

    def as_error(self) -> DecentraError:
        """Returns an error with this reason and exit code, for the trainer to raise."""
        error = DecentraError(self.reason)
        error.exit_code = self.exit_code
        return error


# Local events in the trainer's process. They are never sent over the socket. In a distributed job,
# rank 0 broadcasts them to the other ranks along with the sidecar's messages.


@dataclass(frozen=True)
class SidecarGone:
    """Signals that the sidecar closed its socket without sending `SidecarEnded`."""

    TAG: ClassVar[str] = "gone"


@dataclass(frozen=True)
class StopCalled:
    """Signals that the user called `Swarm.stop`."""

    TAG: ClassVar[str] = "stop"
    reason: str


TrainerMessage = (
    TrainerHello
    | FrozenCompared
    | StepReport
    | SpareMemory
    | RequestServed
    | EvaluationWanted
    | StepsOverflow
    | LossesForgotten
    | TrainerFinished
)
SidecarMessage = (
    FilesFetched
    | RunLayout
    | FrozenFetched
    | ForeignTensors
    | StartTraining
    | TransferRequest
    | EvaluationRequest
    | RunMetrics
    | StepLimit
    | TrainerSchedule
    | RunStages
    | ShardGrant
    | ForgetLosses
    | HoldSteps
    | ReleaseSteps
    | FinalWeights
    | SidecarEnded
)
TrainerEvent = SidecarMessage | SidecarGone | StopCalled

_TRAINER_MESSAGES = classes_by_tag(*get_args(TrainerMessage))
_SIDECAR_MESSAGES = classes_by_tag(*get_args(SidecarMessage))
_TRAINER_EVENTS = classes_by_tag(*get_args(TrainerEvent))


def encode_line(message: TrainerMessage | TrainerEvent) -> bytes:
    """Returns the message's tag, a space, its fields as JSON, and a line feed.

    `serialization.pack` is not used, because its parser is designed for untrusted input: it rejects
    NaN and replaces unprintable characters. Here, diverged losses and file paths must arrive
    unchanged.
    """
    cls: Any = type(message)
    values = _adapter(cls).dump_python(message, warnings=False)
    # pydantic's own JSON encoder rejects the surrogates that stand for a path's non-UTF-8 bytes.
    body = json.dumps(values, separators=(",", ":"))
    return f"{message.TAG} {body}\n".encode()


def decode_trainer_message(line: bytes) -> TrainerMessage:
    """Parses a line from the trainer. Raises ValueError if it is not a valid trainer message."""
    message: TrainerMessage = _decode(line, _TRAINER_MESSAGES)
    return message


def decode_sidecar_message(line: bytes) -> SidecarMessage:
    """Parses a line from the sidecar. Raises ValueError if it is not a valid sidecar message."""
    message: SidecarMessage = _decode(line, _SIDECAR_MESSAGES)
    return message


def decode_trainer_event(line: bytes) -> TrainerEvent:
    """Parses a line from rank 0. Raises ValueError if it is not a valid event."""
    event: TrainerEvent = _decode(line, _TRAINER_EVENTS)
    return event


def send_to_trainer(socket_fd: int, message: SidecarMessage) -> None:
    """Sends one message while no `TrainerProxy` exists, and leaves the socket open."""
    with socket.socket(fileno=os.dup(socket_fd)) as connection:
        connection.sendall(encode_line(message))


def _decode(line: bytes, classes: dict[str, type[Any]]) -> Any:
    tag, _, body = line.decode().partition(" ")
    if tag not in classes:
        raise ValueError(f"expected one of {', '.join(classes)}, got {tag[:40]!r}")
    cls: Any = classes[tag]
    return _adapter(cls).validate_python(json.loads(body))


@cache
def _adapter(cls: Any) -> TypeAdapter[Any]:
    return TypeAdapter(cls)
