"""Determines which peers' training is in a round's weights, and how many tokens of it.

The run's state only has totals, which include later rounds and those that were rolled back. The
totals of other rounds are therefore replayed from the host's log.
"""

from collections.abc import Iterable

from decentra.config import Manifest
from decentra.protocol import lineage, log
from decentra.protocol.fragment_progress import has_dense_module
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.run_state import RunState
from decentra.runs.reading.reader import RunReader

Credit = dict[str, int]  # the merged tokens of each contributor, by name


async def read_credit(reader: RunReader, state: RunState, num_rounds: int) -> Credit | None:
    """Returns the credit for the weights of a round, or None if the source's log cannot tell."""
    if not state.branch and num_rounds == state.num_rounds:
        return _totals(state)
    entries = await reader.retry(reader.all_entries)
    return None if entries is None else replay_credit(state.manifest, entries, num_rounds)


def replay_credit(
    manifest: Manifest, entries: Iterable[NumberedEntry], num_rounds: int
) -> Credit | None:
    """Returns the credit for the weights of a round, or None if the log begins after them."""
    state = RunState(manifest)
    credit: Credit | None = None
    by_round: dict[int, Credit | None] = {0: {}}
    for logged in entries:
        entry = logged.entry
        is_contiguous = bool(state.number) and logged.number == state.number + 1
        previous_round, previous_commits = state.num_rounds, state.num_commits
        state.apply(logged.number, entry)
        match entry:
            case log.Snapshot() if not is_contiguous or state.num_commits != previous_commits:
                credit = None if state.branch else _totals(state)
            case log.Commit() if credit is not None:
                credit = dict(credit)
                for sender in entry.senders:
                    if member := state.members.get(sender.peer):
                        credit[member.name] = (
                            credit.get(member.name, 0) + sender.num_credited_tokens
                        )
            case log.Rollback() if entry.round is not None or entry.restored_round is not None:
                restored_round = entry.restored_round if entry.round is None else entry.round
                credit = by_round.get(restored_round or 0)
        number = state.num_rounds
        if number != previous_round or number not in by_round or _replaces_round(state, entry):
            by_round[number] = credit
    is_newest = num_rounds == lineage.get_restored_round(state.branch_points, state.num_rounds)
    return credit if is_newest else by_round.get(num_rounds)


def _replaces_round(state: RunState, entry: log.Entry) -> bool:
    """Returns whether the current round now stands for other weights. See `AsyncEarlierRounds`."""
    number = state.num_rounds
    if isinstance(entry, log.Ended | log.Staged):
        return lineage.get_restored_round(state.branch_points, number) == number
    is_open = isinstance(entry, log.Commit) and not has_dense_module(state.fragment_states)
    return (is_open or isinstance(entry, log.Rollback)) and number not in state.milestones


def _totals(state: RunState) -> Credit:
    members = state.members.values()
    return {member.name: member.num_tokens for member in members if member.contributed}
