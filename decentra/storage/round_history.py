"""Indexes a synchronous run's updates by round, so that the host can replay them for a rollback.

The weights of round n are the initial weights plus the updates of rounds 1 to n. Each round has one
update per parameter group (a "fragment"). The index is built from the run log, the host's
append-only record of updates and rollbacks. It holds only digests (hashes), not tensors.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from decentra.config.rules import WeightRules
from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Digest, FragmentId
from decentra.protocol import log
from decentra.protocol.log_encoding import parse_entry, without_signature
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
    """An in-memory index of the updates of rounds 1 to n.

    The index stops growing when the total update size would exceed the `rounds.history_bytes`
    setting, or when the log skips a round, as it may after failover to a new host. For an
    asynchronous run, the index contains only round 0.
    """

    def __init__(self, rules: WeightRules) -> None:
        self._rules = rules
        self._rounds = [_HistoricRound({}, rules.initial, 0)]

    @property
    def rounds(self) -> range:
        """The round numbers in the history. Round 0 stands for the initial weights."""
        return range(len(self._rounds))

    def on_entry(self, number: int, entry: log.Entry) -> None:
        """Applies log entry `number`: a commit appends a round, and a rollback truncates."""
        match entry:
            case log.Commit() if entry.round == len(self._rounds):
                self._append(number, entry.updates)
            case log.Rollback() if entry.round is not None:
                del self._rounds[entry.round + 1 :]
            case log.Snapshot():
                # A snapshot holds the full run state, which may have diverged from this index
                # after a host restart. Keep only the common prefix of rounds.
                del self._rounds[len(entry.closed_rounds) + 1 :]
                for closed in reversed(entry.closed_rounds[: len(self._rounds) - 1]):
                    if closed.weights == log.combined_digest(self._rounds[-1].weights):
                        break
                    self._rounds.pop()

    def get_files(self, number: int) -> list[Digest]:
        """Returns the digests of a round's updates, or of the initial weights for round 0."""
        if number == 0:
            return list(self._rules.initial.values())
        return [step.update for step in self._rounds[number].steps.values()]

    def get_restore_point(self, number: int) -> RestorePoint:
        """Returns the rollback target that identifies the weights after round `number`."""
        record = self._rounds[number]
        entry = max((step.entry for step in record.steps.values()), default=1)
        return RestorePoint(number, entry, log.combined_digest(record.weights))

    def get_index(self, number: int) -> RoundIndex:
        """Returns an index of all files needed to rebuild round `number`."""
        rounds = self._rounds[: number + 1]
        fragments = []
        for fragment, initial in self._rules.initial.items():
            steps = tuple(
                historic_round.steps[fragment]
                for historic_round in rounds
                if fragment in historic_round.steps
            )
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
        if total_bytes <= self._rules.history_bytes:
            self._rounds.append(_HistoricRound(steps, weights, total_bytes))


def read_history(rules: WeightRules, store: LogStore) -> RoundHistory:
    """Builds the history from a host's log, up to the first corrupt entry. Blocks.

    Signatures are not verified, so callers must check the resulting digests against the verified
    run state (`RunState.get_round_weights`).
    """
    history = RoundHistory(rules)
    number = 0
    with suppress(IntegrityError, RejectedPayload):
        while rules.history_bytes and (batch := store.read(number, ENTRIES_PER_READ)):
            for signed in batch:
                previous = number
                number, _, entry = parse_entry(without_signature(signed))
                if number <= previous:
                    return history
                history.on_entry(number, entry)
    return history
