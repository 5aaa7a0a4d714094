"""Keeps earlier weights of a fine-tuning run on the host's disk, and knows the best of them.

`protocol.best_weights` makes the decisions. Nothing here affects the log or the training.
"""

from __future__ import annotations

import asyncio
import math
import shutil
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from decentra.errors import IntegrityError, RejectedPayload
from decentra.fragments.vectors import FLOAT_BYTES, as_bytes
from decentra.ids import PeerId
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.peer.weight_table import WeightTable
from decentra.protocol import best_weights, log, serialization
from decentra.protocol.best_weights import Contributor, KeptRounds
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.roster import PeerRecord
from decentra.protocol.run_state import RunState
from decentra.runtime.system import EventSink
from decentra.storage.files import Folder
from decentra.storage.kept_weights import KEPT_INDEX_FILE, KeptStore, read_kept_rounds

EVIDENCE_FILE = "kept-evidence.json"
MAX_EVIDENCE_BYTES = 1 << 24
POLL_S = 0.25
MAX_CONTRIBUTORS = 256  # the newest ones
SAME_ROWS = 0.005  # two initial losses on the same rows differ by less than this fraction
# Weights are kept only if the disk has room for this many copies: the run's own snapshots need it.
MIN_FREE_COPIES = 3


@dataclass(frozen=True)
class Evidence:
    """The inputs for choosing the best weights, other than the peers' evaluations. No I/O.

    Attributes:
        joined: The round of the first delta of each peer that is not revoked, oldest first.
        num_resets: The sum of all `FragmentState.num_resets`, which grows with a rollback.
        first_round: The first round after the newest rollback. Earlier weights may hold what the
            organiser wanted to undo, so they never win.
    """

    joined: Mapping[PeerId, int] = field(default_factory=dict)
    num_resets: int = 0
    first_round: int = 0

    def updated(
        self,
        fragment_states: Collection[log.FragmentState],
        peers: Iterable[PeerRecord],
        revoked: Collection[str],
    ) -> Evidence:
        """Returns the evidence after the log's newest entry."""
        newest_round = log.num_rounds(fragment_states)
        num_resets = sum(state.num_resets for state in fragment_states)
        first_round = self.first_round if num_resets == self.num_resets else newest_round + 1

        joined = dict(self.joined)
        for record in peers:
            if record.contributed and record.token not in revoked:
                joined.setdefault(record.peer, newest_round)
            else:
                joined.pop(record.peer, None)
        admitted = [item for item in joined.items() if item[0] not in revoked]
        return Evidence(dict(admitted[-MAX_CONTRIBUTORS:]), num_resets, first_round)

    def contributors(self, evaluations: Iterable[PeerEvaluation]) -> list[Contributor]:
        """Returns the peers of `joined` with their curves. Each peer's evaluations are in order."""
        by_peer = defaultdict(list)
        for evaluation in evaluations:
            if evaluation.round >= self.first_round:
                by_peer[evaluation.peer].append(evaluation)
        return [Contributor(first, _curve_of(by_peer[peer])) for peer, first in self.joined.items()]


def _curve_of(evaluations: Iterable[PeerEvaluation]) -> tuple[tuple[int, float], ...]:
    """Returns a peer's held-out losses on its newest rows. It cannot rewrite an earlier round."""
    curve: list[tuple[int, float]] = []
    previous_initial_loss = 0.0
    for evaluation in evaluations:
        if evaluation.held_out_loss is None or (curve and evaluation.round <= curve[-1][0]):
            continue
        initial_loss = evaluation.initial_held_out_loss or 0.0
        if not math.isclose(initial_loss, previous_initial_loss, rel_tol=SAME_ROWS):
            curve = []  # the peer came back with other rows, whose losses are not comparable
        previous_initial_loss = initial_loss
        curve.append((evaluation.round, evaluation.held_out_loss))
    return tuple(curve)


class WeightArchiver:
    """Copies the storage peer's weights now and then.

    Args:
        root: The host's folder.
        state: The run's state at the service, which is only read.
        evaluations: The peers' held-out losses.
        weights: The storage peer's weights.
        events: Gets an event when weights cannot be kept.
    """

    def __init__(
        self,
        root: Path,
        state: RunState,
        evaluations: EvaluationLog,
        weights: WeightTable,
        events: EventSink,
    ) -> None:
        self._folder = Folder(root)
        self._state = state
        self._evaluations = evaluations
        self._weights = weights
        self._events = events
        self._store = KeptStore(root, self._load_index())
        self._evidence = self._load_evidence()
        self._indexed: tuple[PeerEvaluation, ...] = ()  # the newest behind the choice on disk
        self._failure = ""

    def kept_rounds(self) -> KeptRounds:
        """Returns what is kept, and the best of it by the newest evidence."""
        evidence = self._newest_evidence()
        self._evaluations.sample()
        contributors = evidence.contributors(self._evaluations.read())
        return replace(
            self._store.index,
            best=best_weights.choose_best(self._candidates(evidence), contributors),
            newest_round=self._state.num_rounds,
            is_evaluated=best_weights.is_evaluated(contributors),
        )

    async def run(self) -> None:
        """Works until it is cancelled. A failure is reported once, and stops nothing."""
        while True:
            await asyncio.sleep(POLL_S)
            try:
                await self.step()
            except (OSError, IntegrityError) as error:
                self._report(str(error))

    async def step(self) -> None:
        """Saves new evidence, and keeps the newest weights if they are due.

        Raises:
            OSError: The disk is full.
            IntegrityError: The storage peer's weights are damaged.
        """
        evidence = self._newest_evidence()
        evaluations = self._evaluations.newest()
        has_news = evidence != self._evidence or evaluations != self._indexed
        if evidence != self._evidence:
            data = serialization.to_bytes(evidence)
            self._evidence = evidence
            await asyncio.to_thread(self._folder.replace, EVIDENCE_FILE, data)
        if has_news:
            self._indexed = evaluations
            await asyncio.to_thread(self._store.save, self.kept_rounds())
        if self._is_due():
            await self._make_room()
            await self._keep_newest()

    def _newest_evidence(self) -> Evidence:
        state = self._state
        fragment_states = state.fragment_states.values()
        return self._evidence.updated(fragment_states, state.roster.peers.values(), state.revoked)

    @property
    def _rounds(self) -> list[int]:
        return [kept.round for kept in self._store.index.rounds]

    @property
    def _weights_bytes(self) -> int:
        return FLOAT_BYTES * self._weights.layout.num_elements

    def _candidates(self, evidence: Evidence) -> list[int]:
        return [kept for kept in self._rounds if kept >= evidence.first_round]

    def _applied_states(self) -> list[log.FragmentState]:
        """Returns the states of the storage peer's weights; none while it lacks a fragment."""
        states = []
        for fragment in self._weights.layout.fragments:
            state = self._weights.state_of(fragment.id)
            if state is None or self._weights[fragment.id].digest != state.weights:
                return []
            states.append(state)
        return states

    def _is_due(self) -> bool:
        newest_round = log.num_rounds(self._applied_states())
        max_rounds = best_weights.max_kept_rounds(self._weights_bytes)
        return best_weights.is_due(newest_round, self._rounds, max_rounds)

    def _has_free_disk(self) -> bool:
        return shutil.disk_usage(self._folder.root).free >= MIN_FREE_COPIES * self._weights_bytes

    async def _make_room(self) -> None:
        rounds = self._rounds
        has_room = len(rounds) < best_weights.max_kept_rounds(self._weights_bytes)
        if len(rounds) < best_weights.MIN_KEPT_ROUNDS or (has_room and self._has_free_disk()):
            return
        contributors = self._evidence.contributors(self._evaluations.read())
        protected = best_weights.most_promising(self._candidates(self._evidence), contributors)
        dropped = best_weights.least_needed(rounds, self._state.num_rounds, protected)
        index = self._store.index
        remaining = tuple(kept for kept in index.rounds if kept.round != dropped)
        await asyncio.to_thread(self._store.save, replace(index, rounds=remaining))

    async def _keep_newest(self) -> None:
        if not self._has_free_disk():
            self._report("the disk is almost full")
            return
        async with self._weights.lock:
            weights = []
            for state in self._applied_states():
                weights.append((state, as_bytes(self._weights[state.fragment].values_N)))
            if not weights:
                return
            await asyncio.to_thread(self._store.add, weights)
        await asyncio.to_thread(self._store.save, self.kept_rounds())
        self._failure = ""

    def _report(self, failure: str) -> None:
        if self._failure:
            return
        self._failure = failure
        reason = (
            f"cannot keep this round's weights in {self._folder.root} ({failure}); "
            "the run continues, but 'decentra pull' may miss the best weights"
        )
        self._events.emit("operation-failed", what="keeping earlier weights", reason=reason)

    def _load_index(self) -> KeptRounds:
        try:
            return read_kept_rounds(self._folder)
        except RejectedPayload as error:
            self._events.emit("damaged-file", file=KEPT_INDEX_FILE, reason=str(error))
            return KeptRounds()

    def _load_evidence(self) -> Evidence:
        data = self._folder.read(EVIDENCE_FILE) or b"{}"
        try:
            return serialization.from_bytes(Evidence, data, max_bytes=MAX_EVIDENCE_BYTES)
        except RejectedPayload as error:
            self._events.emit("damaged-file", file=EVIDENCE_FILE, reason=str(error))
            return Evidence()
