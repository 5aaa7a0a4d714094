"""A coordinator of a run on a public dataset, with members and guests. Tests write its commits."""

from dataclasses import replace

from decentra.averaging.client import RunStatus
from decentra.config import DatasetSpec, Manifest, ModelSpec, OuterSpec, StopSpec
from decentra.config.sections import ModelSize
from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId, compute_digest
from decentra.monitoring.metrics import RunCurves
from decentra.monitoring.page import PageSource
from decentra.monitoring.page_joining import Offer
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol import log
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.messages import Counters, Diagnostics, Heartbeat, Role
from decentra.runs.exporting.credit import Credit, CreditHistory, total_credit
from tests.support.coordinating import DENSE, INITIAL_WEIGHTS, entries_in, greet, manifest, started
from tests.support.digests import fake_digest
from tests.support.public_data import listed_dataset

MODEL_SIZE = ModelSize(
    dense_parameters=110_000_000, trainable_dense=110_000_000, num_layers=12, hidden_size=768
)
PUBLIC_RUN = manifest().model_copy(
    update={
        "name": "town",
        "dataset": DatasetSpec.model_validate(listed_dataset("text")),
        "model": ModelSpec(size=MODEL_SIZE),
        "outer": OuterSpec(judges_guests=True),
        "stop": StopSpec(rounds=1000),
        "sft": {"learning_rate": 1e-3},
    }
)


def id_of(name: str) -> PeerId:
    return PeerId(f"12D3KooW{compute_digest(name.encode())[:20]}")


class GuestRun:
    """A run whose named members are connected.

    Attributes:
        entries: The log.
        offer: What the run's page offers while admission is open.
    """

    def __init__(self, *members: str, rules: Manifest = PUBLIC_RUN) -> None:
        self.coordinator, effects = started(rules)
        self.state = self.coordinator.state
        self.entries: list[NumberedEntry] = []
        self.offer = Offer()
        self._record(effects)
        for name in members:
            self.join(name, log.Rights(f"for {name}", is_personal=True))

    def join(self, name: str, rights: log.Rights = log.NO_RIGHTS, *, connects: bool = True) -> None:
        applicant = Applicant(id_of(name), Role.TRAINER, "p", name, rights)
        self._record(self.coordinator.admit(applicant, 0.0))
        if connects:
            self._record(greet(self.coordinator, id_of(name)))
            self.report(name)
        else:  # as for a peer that left long ago
            del self.coordinator.peers[id_of(name)]
            self.coordinator.membership.to_announce.discard(id_of(name))

    def report(self, name: str, **counters: object) -> None:
        heartbeat = Heartbeat(
            self.state.number,
            Counters(
                **{"state": "training", "num_steps": 5, "branch": self.state.branch, **counters}
            ),
        )
        self._record(self.coordinator.handle(id_of(name), heartbeat, 0.0))

    def command(self, command: log.Entry) -> None:
        self._record(self.coordinator.command(command, 0.0))

    def revoke(self, name: str) -> None:
        self.command(log.Revocation(id_of(name), "the organiser revoked it"))

    def close_round(self, tokens: dict[str, int], clipped: tuple[str, ...] = ()) -> None:
        """Commits a round. The delta of a guest with 0 tokens disagrees with the members'."""
        number = self.state.num_rounds + 1
        senders = []
        for name, count in tokens.items():
            verdict = Verdict.COUNTS if count else Verdict.DISAGREES
            sender = log.CommittedDelta(
                *(id_of(name), "p", number, count),
                is_clipped=name in clipped,
                num_credited_tokens=count,
                verdict=verdict if self.state.is_guest(id_of(name)) else None,
            )
            senders.append(sender)
        weights = fake_digest(str(number))
        indices = tuple(range(len(senders)))
        update = log.Update(DENSE, weights, 1, weights, indices, (sum(tokens.values()),))
        commit = log.Commit(tuple(senders), (update,), self.state.open_round or 0)
        self.write(commit)
        self.coordinator.clipping.record(commit)

    def write(self, entry: log.Entry) -> None:
        """Appends an entry that no command of the organiser would write."""
        self.state.apply(self.state.number + 1, entry)
        self._append(entry)

    def roll_back(self, number: int) -> None:
        weights = fake_digest(str(number)) if number else INITIAL_WEIGHTS
        self.command(log.Rollback(((DENSE, weights),), "a spike", restored_round=number))

    def status(self) -> RunReport:
        coordinator = self.coordinator
        coordinator.commit(0.0)
        clipped = coordinator.clipping.fractions()
        diagnostics = Diagnostics(coordinator.waits_for(0.0), clipped=clipped)
        return build_status(
            RunStatus(coordinator.manifest, self.state, coordinator.views.complete(), diagnostics)
        )

    def credit(self, num_rounds: int | None = None) -> Credit | None:
        """Replays the log, and returns the credit of a round, by default the newest."""
        history = CreditHistory(self.state.rules)
        for logged in self.entries:
            history.add(logged.number, logged.entry)
        return history.get_credit(history.newest_round if num_rounds is None else num_rounds)

    def page_source(self, curves: RunCurves | None = None, host_invite: str = "") -> PageSource:
        return PageSource(
            manifest=self.coordinator.manifest,
            state=self.state,
            get_status=self.status,
            get_curves=lambda: curves or {},
            get_credit=lambda: total_credit(self.state),
            count_missing=self.coordinator.progress_tracker.count_missing,
            get_offer=lambda: (
                replace(self.offer, invite="") if self.state.is_admission_closed else self.offer
            ),
            get_host_invite=lambda: host_invite,
        )

    def _record(self, effects: list) -> None:
        for entry in entries_in(effects):
            self._append(entry)

    def _append(self, entry: log.Entry) -> None:
        self.entries.append(NumberedEntry(len(self.entries) + 1, entry, INITIAL_WEIGHTS))
