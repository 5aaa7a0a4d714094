"""The messages between a trainer and its sidecar, and their framing.

The trainer is the process with the training loop, and its end is `swarm.session.SidecarSession`.
The sidecar does all networking, and its end is `ipc.trainer_proxy.TrainerProxy`. Messages travel
over a Unix socket, one line of JSON each. Weights travel through shared memory, which has one fp32
vector for each fragment. The trainer reads its messages only between two optimizer steps.

    trainer                              sidecar

    Start
                        <- FilesFetched      only a forked sidecar; the trainer builds its model
    TrainerHello     ->                      the sidecar checks the model against the run
                        <- RunLayout
    FrozenCompared   ->
                        <- FrozenFetched     only if the model lacks tensors that the run stores
                        <- ForeignTensors    again whenever the peer's experts change
                        <- TransferRequest   "load" the run's weights
    RequestServed    ->
                        <- Pace              again whenever the run's clock changes
                        <- StartTraining

    Training, in any order
    StepReport       ->                      after a step, at most 50 times a second
                        <- RunMetrics        every round and every second, while the host answers
                        <- StepLimit
                        <- RunStages         only in a run with a public dataset
                        <- ShardGrant        only if the reports have `shards`
                        <- TransferRequest   "snapshot" for a delta, "shift" by an update
    RequestServed    ->
    SpareMemory      ->                      every few seconds
                        <- HoldSteps         around transfers that lack the memory to wait
                        <- ReleaseSteps
    StepsOverflow    ->                      then the trainer waits for a new StepLimit
                        <- ForgetLosses      after a rollback
    LossesForgotten  ->

    Evaluation
    EvaluationWanted ->
                        <- EvaluationRequest the trainer swaps, evaluates, and swaps back
    RequestServed    ->

    End
                        <- Pace              with `end_reason`: the loop evaluates once more
    TrainerFinished  ->                      not if the run ends first
                        <- FinalWeights      only if the sidecar has the run's last weights
                        <- TransferRequest   "load" them
    RequestServed    ->
                        <- SidecarEnded      also at any earlier time, after an error

A fragment's vector belongs to the trainer from the request that names it until the answer. At all
other times it belongs to the sidecar. If the sidecar is killed, the trainer starts a new one and
begins again with `TrainerHello`.
"""

from __future__ import annotations

import json
import os
import socket
from dataclasses import dataclass, field, fields
from functools import cache
from typing import Annotated, Any, ClassVar, get_args

from pydantic import BeforeValidator, TypeAdapter

from decentra.deltas.fragments.layout import Fragment, Transfer
from decentra.deltas.fragments.unshared import UnsharedTensors
from decentra.errors import DecentraError, ExitCode
from decentra.ids import Digest, FragmentId
from decentra.ipc.model_check import ModelDescription
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import NO_DIGEST, ClockView
from decentra.protocol.serialization import classes_by_tag
from decentra.protocol.shards import ShardGrant, ShardReport

HexBytes = Annotated[bytes, BeforeValidator(bytes.fromhex)]

# From the trainer to the sidecar.


@dataclass(frozen=True)
class StepReport:
    """The trainer's totals since it began, which may be before this sidecar started.

    Attributes:
        num_steps: Optimizer steps.
        num_tokens: Tokens, or examples, that these steps trained on.
        expert_tokens: Tokens routed to each expert. Empty if the trainer does not count them.
        loss: The newest training loss.
        held_out_loss: The held-out loss of the run's weights when they were last evaluated.
        initial_held_out_loss: The held-out loss of the weights that the run began with.
        held_out_round: The round of the weights that were evaluated last.
        held_out_weights: Their digest.
        stats: Further figures for people.
        total_steps: The steps of all its epochs, in a sync run.
        has_own_end: It will leave without waiting for the others.
        max_held_experts: The most experts that its memory holds, if it knows that.
        shards: How far it has read the run's dataset; None if it does not read it.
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


@dataclass(frozen=True)
class TrainerHello:
    """Describes the trainer's model.

    Attributes:
        model: Its tensors.
        report: What the trainer has trained beside earlier sidecars.
        packed_bits: The bits of each matrix that the sidecar is to pack while it is frozen.
    """

    TAG: ClassVar[str] = "hello"
    model: ModelDescription
    report: StepReport
    packed_bits: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class FrozenCompared:
    """Answers `RunLayout`: whether the trainer needs the run's file of frozen tensors."""

    TAG: ClassVar[str] = "compared"
    needs_file: bool


@dataclass(frozen=True)
class SpareMemory:
    """The host memory that is free at the peak of a step.

    Attributes:
        num_bytes: None if steps take an accelerator's memory, so that holding them frees none.
    """

    TAG: ClassVar[str] = "spare"
    num_bytes: int | None


@dataclass(frozen=True)
class RequestServed:
    """Answers a `TransferRequest` or an `EvaluationRequest`, and gives its vectors back.

    Attributes:
        number: The number of the request.
        report: The totals at the moment of the transfer.
    """

    TAG: ClassVar[str] = "served"
    number: int
    report: StepReport


@dataclass(frozen=True)
class EvaluationWanted:
    """The trainer waits for an `EvaluationRequest`."""

    TAG: ClassVar[str] = "evaluation-wanted"


@dataclass(frozen=True)
class StepsOverflow:
    """The gradients overflow at every loss scale. The trainer waits for the next `StepLimit`."""

    TAG: ClassVar[str] = "overflow"


@dataclass(frozen=True)
class LossesForgotten:
    """Answers `ForgetLosses`. Later reports contain only new measurements."""

    TAG: ClassVar[str] = "forgotten"


@dataclass(frozen=True)
class TrainerFinished:
    """No further step follows. The trainer serves requests until `SidecarEnded`."""

    TAG: ClassVar[str] = "finished"
    waits_for_others: bool


# From the sidecar to the trainer.


@dataclass(frozen=True)
class FilesFetched:
    """The run's manifest and model files are in the local cache. See also `RunStages`."""

    TAG: ClassVar[str] = "files"
    plans: tuple[HexBytes, ...] = ()


@dataclass(frozen=True)
class RunStages:
    """The encoded plans of the stages after the manifest's, in a run with a public dataset."""

    TAG: ClassVar[str] = "stages"
    plans: tuple[HexBytes, ...]


@dataclass(frozen=True)
class RunLayout:
    """The run's tensors. The shared memory holds the vectors of its fragments, in their order."""

    TAG: ClassVar[str] = "layout"
    fragments: tuple[Fragment, ...]
    unshared: UnsharedTensors = field(default_factory=UnsharedTensors)
    meaning: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class FrozenFetched:
    """The run's file of frozen tensors is at this path."""

    TAG: ClassVar[str] = "frozen"
    path: str


@dataclass(frozen=True)
class ForeignTensors:
    """Names what only other peers train. Any other tensor is trained from its next load on."""

    TAG: ClassVar[str] = "foreign"
    names: tuple[str, ...]
    fragments: tuple[FragmentId, ...]


@dataclass(frozen=True)
class StartTraining:
    """The model holds the run's weights. `Swarm` has properties for both fields."""

    TAG: ClassVar[str] = "start"
    seed: int
    state_dir: str = ""


@dataclass(frozen=True)
class TransferRequest:
    """Asks the trainer to move weights between its model and the vectors of these fragments."""

    TAG: ClassVar[str] = "transfer"
    number: int
    transfers: dict[FragmentId, Transfer]


@dataclass(frozen=True)
class EvaluationRequest:
    """These vectors hold the run's weights of `round`, whose digest is `weights`.

    The trainer answers after evaluating.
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
class Pace:
    """The run's progress, and where the trainer is in its epochs.

    Attributes:
        clock: The run's progress.
        budget_epochs: The manifest's `stop.epochs`. Only a sync run has them.
        step_offset: Added to the trainer's count of steps, it gives its next step in the run.
        slice_start: The step with which its slice begins; None if it has had none.
        num_missed_steps: Its steps before that slice, in the rounds that closed without it.
        num_rounds: The run's rounds so far.
        weights_to_validate: The digest of the run's weights, while all peers are to validate them.
        end_reason: Why the run stops, if it waits for this trainer's last score.
        lr_factor: See `Swarm.lr_factor`.
        stage_lr_factor: After the first stage: the present learning rate over the manifest's.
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
    """After `max_steps` steps the trainer waits for a higher limit. None lifts the limit."""

    TAG: ClassVar[str] = "limit"
    max_steps: int | None


@dataclass(frozen=True)
class ForgetLosses:
    """The run has discarded the weights on which the trainer measured its losses."""

    TAG: ClassVar[str] = "forget"


@dataclass(frozen=True)
class HoldSteps:
    """No step until `ReleaseSteps`: the vectors need the memory that a step would take."""

    TAG: ClassVar[str] = "hold"


@dataclass(frozen=True)
class ReleaseSteps:
    """Ends `HoldSteps`."""

    TAG: ClassVar[str] = "release"


@dataclass(frozen=True)
class FinalWeights:
    """The run's last weights of these fragments follow, and then stay in the shared memory."""

    TAG: ClassVar[str] = "final"
    fragments: tuple[FragmentId, ...]


@dataclass(frozen=True)
class SidecarEnded:
    """The sidecar's last message.

    Attributes:
        reason: Why the peer left the run, or why it could not take part.
        exit_code: The exit code of the error. It has no meaning if there is a `result`.
        result: What the peer contributed. Empty after an error.
        is_training_error: The training itself has failed, so the loop must raise an error.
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


# Events in the trainer's process. They never cross the socket, but the ranks of a distributed job
# receive them in order with the messages.


@dataclass(frozen=True)
class SidecarGone:
    """The sidecar closed its socket without a last message."""

    TAG: ClassVar[str] = "gone"


@dataclass(frozen=True)
class StopCalled:
    """The user called `Swarm.stop`."""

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
    | Pace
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

    This differs from `serialization.pack`, whose parser is made for strangers: it refuses NaN and
    replaces unprintable characters. Here a diverged loss and a path must arrive as they are.
    """
    body = json.dumps(message, default=_to_json, separators=(",", ":"))
    return f"{message.TAG} {body}\n".encode()


def decode_trainer_message(line: bytes) -> TrainerMessage:
    """Parses a line from the trainer. Raises ValueError if it is no such message."""
    message: TrainerMessage = _decode(line, _TRAINER_MESSAGES)
    return message


def decode_sidecar_message(line: bytes) -> SidecarMessage:
    """Parses a line from the sidecar. Raises ValueError if it is no such message."""
    message: SidecarMessage = _decode(line, _SIDECAR_MESSAGES)
    return message


def decode_trainer_event(line: bytes) -> TrainerEvent:
    """Parses a line from rank 0. Raises ValueError if it is no such event."""
    event: TrainerEvent = _decode(line, _TRAINER_EVENTS)
    return event


def send_to_trainer(socket_fd: int, message: SidecarMessage) -> None:
    """Sends one message before or after the life of the `TrainerProxy`. The socket stays open."""
    with socket.socket(fileno=os.dup(socket_fd)) as connection:
        connection.sendall(encode_line(message))


def _decode(line: bytes, classes: dict[str, type[Any]]) -> Any:
    tag, _, body = line.decode().partition(" ")
    if tag not in classes:
        raise ValueError(f"expected one of {', '.join(classes)}, got {tag[:40]!r}")
    cls: Any = classes[tag]
    return _validator(cls).validate_python(json.loads(body))


@cache
def _validator(cls: Any) -> TypeAdapter[Any]:
    return TypeAdapter(cls)


def _to_json(value: Any) -> dict[str, Any] | str:
    if isinstance(value, bytes):
        return value.hex()
    return {member.name: getattr(value, member.name) for member in fields(value)}
