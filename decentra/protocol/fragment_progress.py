"""Derives the fragments' states from log entries, and the run's round and token counts from those.

The dense module consists of the parameters outside the experts of an MoE. A run that trains only
experts has no dense module. This module performs no I/O.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import zip_longest

from decentra.ids import BUFFER_MODULES, DENSE, Digest, FragmentId, get_fragment_module
from decentra.protocol.log import Commit, Entry, FragmentState, Rollback, Update
from decentra.protocol.messages import NO_DIGEST, NO_PEER


def fragment_states_after(
    fragment_states: Mapping[FragmentId, FragmentState], number: int, entry: Entry
) -> dict[FragmentId, FragmentState]:
    """Returns the new states of the fragments whose weights an entry changes.

    Args:
        fragment_states: The states before the entry. Fragments without a state are ignored.
        number: The number of the entry.
        entry: The entry to apply.
    """
    changed_states = {}
    match entry:
        case Commit():
            run_round = entry.round or None
            if not has_dense_module(fragment_states):
                run_round = entry.round or num_rounds(fragment_states.values())
            for update in entry.updates:
                before = fragment_states.get(update.fragment)
                if before is not None:
                    changed_states[update.fragment] = _updated(before, number, update, run_round)
        case Rollback():
            for fragment, weights in entry.weights:
                before = fragment_states.get(fragment)
                if before is not None:
                    changed_states[fragment] = _rolled_back(before, number, weights, entry)
    return changed_states


def _updated(
    before: FragmentState, number: int, update: Update, run_round: int | None
) -> FragmentState:
    """Returns the state of a fragment after an update.

    `run_round` is the run's round before the entry, or None if the rounds are counted by the
    updates of a dense module.
    """
    # Updates to module buffers do not advance the round. Each peer sends them at a different time,
    # so counting them would add one round per peer.
    if run_round is None or get_fragment_module(update.fragment) in BUFFER_MODULES:
        fragment_round = 0
    else:
        fragment_round = max(run_round, before.round + 1)
    # Before its first update, a fragment has one token count regardless of its number of experts.
    counts = zip_longest(before.tokens, update.tokens, fillvalue=0)
    return FragmentState(
        fragment=update.fragment,
        weights=update.weights,
        entry=number,
        num_updates=before.num_updates + 1,
        tokens=tuple(old + new for old, new in counts),
        num_bytes=update.num_bytes,
        num_rollbacks=before.num_rollbacks,
        num_resets=before.num_resets,
        round=fragment_round,
        num_credited_tokens=before.num_credited_tokens + update.num_credited_tokens,
        limit=update.limit,
        reducer=update.reducer,
        residual=update.residual,
        member_cosine=before.member_cosine
        if update.member_cosine is None
        else update.member_cosine,
    )


def _rolled_back(
    before: FragmentState, number: int, weights: Digest, entry: Rollback
) -> FragmentState:
    if entry.round is not None:
        before = replace(before, num_updates=entry.round, round=entry.round)
    return replace(
        before,
        weights=weights,
        entry=number,
        num_rollbacks=before.num_rollbacks + 1,
        num_resets=before.num_resets if entry.keeps_progress else before.num_resets + 1,
        reducer=NO_PEER,
        residual=NO_DIGEST,
    )


def has_dense_module(fragments: Iterable[FragmentId]) -> bool:
    """Returns whether the run has dense parameters, which all peers train."""
    return any(get_fragment_module(fragment) == DENSE for fragment in fragments)


def num_rounds(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of rounds of a run. A rollback lowers it only in a synchronous run.

    If the run has a dense module, this is the smallest number of updates of any dense fragment.
    Otherwise the round is a logical clock. An update of a fragment that is behind the run's round
    moves the fragment to that round. An update of a fragment that is already in that round starts
    the next one. The clock therefore follows the fastest connected peer, and experts without a
    trainer do not block it.

    Args:
        fragment_states: The states of all fragments of the run.
    """
    dense_states = _dense_states(fragment_states)
    if dense_states:
        return min(state.num_updates for state in dense_states)
    return max((state.round for state in fragment_states), default=0)


def num_tokens(fragment_states: Collection[FragmentState]) -> int:
    """Returns the number of trained tokens in the log, each counted once.

    If the run has a dense module, this is the smallest token count of any dense fragment. Otherwise
    the service credits each peer's tokens to the first fragment of its lowest-numbered expert, and
    this is the sum of the credited tokens.

    Args:
        fragment_states: The states of all fragments of the run.
    """
    dense_states = _dense_states(fragment_states)
    if dense_states:
        return min(state.num_tokens for state in dense_states)
    return sum(state.num_credited_tokens for state in fragment_states)


def _dense_states(fragment_states: Iterable[FragmentState]) -> list[FragmentState]:
    return [state for state in fragment_states if get_fragment_module(state.fragment) == DENSE]
