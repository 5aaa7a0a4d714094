"""Tracks the updates that are needed to rebuild each completed round of a synchronous run.

The host uses this history for rollbacks. It is derived from the run log, the append-only record of
all updates. Each round has one update per fragment (a group of parameters that is synchronised as a
unit). Updates and weights are identified by their digests (hashes).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from decentra.config import Manifest
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Digest, FragmentId
from decentra.protocol import log
from decentra.protocol.messages import RestorePoint
from decentra.storage.fragment_files import AppliedUpdate, FragmentFiles, RoundIndex
from decentra.storage.log_store import ENTRIES_PER_READ, LogStore


@dataclass(frozen=True)
class _HistoricRound:
    """A round's updates, the resulting weight digests, and the cumulative size of all updates."""

    steps: Mapping[FragmentId, AppliedUpdate]
    weights: Mapping[FragmentId, Digest]
    total_bytes: int


class RoundHistory:
    """The rounds that can be rebuilt by applying logged updates to the initial weights.

    The history stops when the updates exceed `rounds.history_bytes`, or at a gap in the log, such
    as after a failover to a new host. For an asynchronous run, it contains only round 0.
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._rounds = [_HistoricRound({}, manifest.initial_checkpoint, 0)]

    @property
    def rounds(self) -> range:
        """The round numbers in the history. Round 0 stands for the initial weights."""
        return range(len(self._rounds))

    def follow(self, number: int, entry: log.Entry) -> None:
        """Updates the history with the next log entry, whose number is `number`."""
        match entry:
            case log.Commit() if entry.round == len(self._rounds):
                self._append(number, entry.updates)
            case log.Rollback() if entry.round is not None:
                del self._rounds[entry.round + 1 :]
            case log.Snapshot():  # After a host restart, the rounds may be fewer or different.
                del self._rounds[len(entry.closed_rounds) + 1 :]
                for closed in reversed(entry.closed_rounds[: len(self._rounds) - 1]):
                    if closed.weights == log.digest_of_all(self._rounds[-1].weights):
                        break
                    self._rounds.pop()

    def files_of(self, number: int) -> list[Digest]:
        """Returns the files that round `number` needs in addition to those of earlier rounds."""
        if number == 0:
            return list(self._manifest.initial_checkpoint.values())
        return [step.update for step in self._rounds[number].steps.values()]

    def point_of(self, number: int) -> RestorePoint:
        """Returns the rollback target that identifies the weights after round `number`."""
        historic = self._rounds[number]
        entry = max((step.entry for step in historic.steps.values()), default=1)
        return RestorePoint(number, entry, log.digest_of_all(historic.weights))

    def index_of(self, number: int) -> RoundIndex:
        """Returns an index of all files needed to rebuild round `number`."""
        rounds = self._rounds[: number + 1]
        fragments = []
        for fragment, initial in self._manifest.initial_checkpoint.items():
            steps = tuple(each.steps[fragment] for each in rounds if fragment in each.steps)
            fragments.append(FragmentFiles(fragment, ((1, initial),), steps))
        return RoundIndex(tuple(fragments))

    def _append(self, number: int, updates: Iterable[log.Update]) -> None:
        steps = {}
        weights = dict(self._rounds[-1].weights)
        total_bytes = self._rounds[-1].total_bytes
        for update in updates:
            steps[update.fragment] = AppliedUpdate(number, update.update, update.weights)
            weights[update.fragment] = update.weights
            total_bytes += update.num_bytes
        if total_bytes <= self._manifest.rounds.history_bytes:
            self._rounds.append(_HistoricRound(steps, weights, total_bytes))


def read_history(manifest: Manifest, store: LogStore) -> RoundHistory:
    """Builds the history from a host's log, up to the first corrupt entry. Blocks.

    Signatures are not verified, so callers must check the resulting digests against the verified
    run state (`RunState.weights_of_round`).
    """
    history = RoundHistory(manifest)
    number = 0
    with suppress(IntegrityError, RejectedPayload):
        while manifest.is_sync and (batch := store.read(number, ENTRIES_PER_READ)):
            for signed in batch:
                previous = number
                number, _, entry = log.parse_entry(log.without_signature(signed))
                if number <= previous:
                    return history
                history.follow(number, entry)
    return history
