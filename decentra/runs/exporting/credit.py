"""Determines which peers' training is in a round's weights, and how many tokens of it.

The run's state only has totals, which include later rounds and those that were rolled back. The
totals of other rounds are therefore replayed from the host's log. The model card and the
leaderboard of the run's web page both show this credit.
"""

from collections import Counter
from dataclasses import dataclass

from decentra.config.rules import Rules
from decentra.protocol import lineage, log
from decentra.protocol.fragment_progress import has_dense_module
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
lazy from decentra.runs.reading.reader import RunReader

Credit = dict[str, int]  # the merged tokens of each contributor, by name


async def read_credit(reader: RunReader, state: RunState, num_rounds: int) -> Credit | None:
    """Returns the credit for the weights of a round, or None if the source's log cannot tell."""
    if not state.branch and num_rounds == state.num_rounds:
        return total_credit(state)
    entries = await reader.retry(reader.all_entries)
    if entries is None:
        return None
    history = CreditHistory(state.rules)
    for logged in entries:
        history.add(logged.number, logged.entry)
    return history.get_credit(num_rounds)


def total_credit(state: RunState) -> Credit:
    """Returns the credit of all rounds, including those that were rolled back.

    A guest is a contributor only once some of its tokens were accepted.
    """
    return {
        member.name: member.num_tokens
        for member in state.members.values()
        if member.num_tokens or (member.contributed and not state.is_guest(member.peer))
    }


def rank_contributors(state: RunState, credit: Credit) -> list[tuple[str, int]]:
    """Returns the names and tokens to show in public, most tokens first, without revoked peers."""
    revoked = state.revoked_names()
    listed = [(name, count) for name, count in credit.items() if name not in revoked]
    return sorted(listed, key=lambda item: (-item[1], item[0]))


@dataclass(frozen=True, slots=True)
class _Round:
    """The tokens that were added since the `previous` round. Totals would take too much memory."""

    previous: _Round | None
    tokens: Credit


class CreditHistory:
    """Replays a log, and keeps the credit for the weights of each round.

    Attributes:
        state: The run's state after the entries so far.
    """

    def __init__(self, rules: Rules) -> None:
        self.state = new_run_state(rules)
        self._last: _Round | None = None  # None while the credit is unknown
        self._added: Counter[str] = Counter()  # since `_last`
        self._by_round: dict[int, _Round | None] = {0: _Round(None, {})}

    def add(self, number: int, entry: log.Entry) -> None:
        """Applies the next entry. The log may have a gap before a snapshot."""
        state = self.state
        is_contiguous = bool(state.number) and number == state.number + 1
        previous_round, previous_commits = state.num_rounds, state.num_commits
        state.apply(number, entry)
        match entry:
            case log.Snapshot() if not is_contiguous or state.num_commits != previous_commits:
                self._restore(None if state.branch else _Round(None, total_credit(state)))
            case log.Commit():
                for sender in entry.senders:
                    member = state.members.get(sender.peer)
                    if member and (sender.num_credited_tokens or not state.is_guest(sender.peer)):
                        self._added[member.name] += sender.num_credited_tokens
            case log.Rollback() if entry.round is not None or entry.restored_round is not None:
                restored_round = entry.restored_round if entry.round is None else entry.round
                self._restore(self._by_round.get(restored_round or 0))
        ends_round = state.num_rounds != previous_round or state.num_rounds not in self._by_round
        if ends_round or _replaces_round(state, entry):
            self._restore(self._newest())
            self._by_round[state.num_rounds] = self._last

    @property
    def newest_round(self) -> int:
        """The round of the newest weights, which a rollback may have restored."""
        return lineage.get_restored_round(self.state.branch_points, self.state.num_rounds)

    def get_credit(self, num_rounds: int) -> Credit | None:
        """Returns the credit for the weights of a round, or None if the log begins after them."""
        is_newest = num_rounds == self.newest_round
        current = self._newest() if is_newest else self._by_round.get(num_rounds)
        if current is None:
            return None
        credit: Counter[str] = Counter()
        while current is not None:
            credit.update(current.tokens)
            current = current.previous
        return dict(credit)

    def _newest(self) -> _Round | None:
        return None if self._last is None else _Round(self._last, dict(self._added))

    def _restore(self, last: _Round | None) -> None:
        self._last = last
        self._added.clear()


def _replaces_round(state: RunState, entry: log.Entry) -> bool:
    """Returns whether the current round now stands for other weights. See `AsyncEarlierRounds`."""
    number = state.num_rounds
    if isinstance(entry, log.Ended | log.Staged):
        return lineage.get_restored_round(state.branch_points, number) == number
    is_open = isinstance(entry, log.Commit) and not has_dense_module(state.fragment_states)
    return (is_open or isinstance(entry, log.Rollback)) and number not in state.milestones
