"""A coordinator whose trainers report held-out losses."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from decentra.averaging.client import RunStatus
from decentra.config import AdmissionSpec, Manifest, ModelSpec
from decentra.ids import Digest, FragmentId, PeerId
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.monitoring.history_report import describe_history, summarise_history
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import Counters, Diagnostics, Heartbeat
from decentra.runs.reading.reader import History
from decentra.storage.files import Folder
from tests.support.coordinating import started
from tests.support.recorder import Recorder

DENSE = FragmentId("dense/0")
DENSE_RUN = Manifest(
    name="dense",
    admission=AdmissionSpec(mode="open"),
    model=ModelSpec(num_experts=1),
    initial_checkpoint={DENSE: Digest("0" * 64)},
)
STATS = TrainingStats(
    num_rows=236,
    num_held_out_rows=14,
    epochs=3.1,
    logged=(("learning_rate", 0.002),),
    general_loss=3.25,
    initial_general_loss=3.0,
)


class EvaluatingRun:
    """A coordinator with three trainers, and the log of their evaluations."""

    def __init__(self, folder: Path, manifest: Manifest = DENSE_RUN) -> None:
        self.folder = Folder(folder)
        self.coordinator, _ = started(manifest, "dora", "fred", "gus")
        self.log = self.open_log()

    def open_log(self) -> EvaluationLog:
        log = EvaluationLog(self.coordinator, self.folder, Recorder())
        log.load()
        return log

    def advance_to(self, num_rounds: int) -> None:
        states: Any = self.coordinator.state.fragment_states
        states[DENSE] = replace(states[DENSE], num_updates=num_rounds)

    def report(
        self,
        name: str,
        at_round: int,
        loss: float | None,
        training_loss: float = 0.4,
        *,
        initial_loss: float = 4.5,
        **stats: Any,
    ) -> None:
        counters = Counters(
            num_steps=5,
            loss=training_loss,
            held_out_loss=loss,
            initial_held_out_loss=None if loss is None else initial_loss,
            held_out_round=at_round,
            stats=replace(STATS, **stats),
        )
        self.coordinator.handle(PeerId(name), Heartbeat(1, counters), 2.0)
        self.log.sample()

    def status(self) -> RunReport:
        swarm = self.coordinator.views.complete()
        diagnostics = Diagnostics(evaluations=self.log.newest())
        return build_status(
            RunStatus(self.coordinator.manifest, self.coordinator.state, swarm, diagnostics)
        )

    def history(self) -> str:
        history = History(self.coordinator.manifest, self.coordinator.state, [], self.log.read())
        return describe_history(history, summarise_history(history, None))
