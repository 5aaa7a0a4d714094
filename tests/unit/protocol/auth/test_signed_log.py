"""A copy of the log moves only forwards, and only to where a certified service has been."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

import pytest

from decentra.config.resolve import resolve
from decentra.errors import IntegrityError, LogForked
from decentra.ids import FragmentId
from decentra.protocol import log
from decentra.protocol.auth import signed_log
from decentra.protocol.auth.credentials import Certificate, TrustChain, sign_statement
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog, sign_entries
from decentra.protocol.messages import LogPosition, Term
from tests.support.coordinating import manifest
from tests.support.digests import fake_digest

RULES = manifest()
RUN = RULES.run_id()
RUN_KEY, FIRST_KEY, SECOND_KEY, MALLORY = (Keypair.from_seed(bytes([n]) * 32) for n in range(4))


def copy_of(entries: Sequence[bytes] = ()) -> SignedLog:
    copy = SignedLog(resolve(RULES), TrustChain(RUN, RUN_KEY.public))
    copy.extend(entries)
    return copy


def written(earlier: list[bytes], *entries: log.Entry, key: Keypair = FIRST_KEY) -> list[bytes]:
    """Returns a whole log with further entries. It does not verify these."""
    return earlier + sign_entries(key, RUN, copy_of(earlier).position, entries)


def new_term(
    earlier: list[bytes],
    start: int,
    generation: int = 0,
    key: Keypair = FIRST_KEY,
    run_key: Keypair = RUN_KEY,
) -> log.Snapshot:
    certificate = Certificate(key.public, bytes(32), generation)
    return replace(
        copy_of(earlier).state.snapshot(),
        term=Term(generation, key.public.hex(), start),
        certificate=sign_statement(run_key, RUN, certificate),
    )


def closed(*invites: str) -> list[log.Entry]:
    return [log.InviteClosed(invite) for invite in invites]


BACKUP = written([], new_term([], start=1), *closed("a"))
LATER = written(BACKUP, *closed("b", "c"))
NEWEST = written(LATER, copy_of(LATER).state.snapshot(), *closed("d"))
RESTARTED = written(LATER, new_term(LATER, start=2))
RESTORED = written(BACKUP, new_term(BACKUP, start=3), *closed("e"))
TAKEN_OVER = written(BACKUP, new_term(BACKUP, 0, generation=1, key=SECOND_KEY), key=SECOND_KEY)
LOGS = [BACKUP, LATER, NEWEST, RESTARTED, RESTORED, TAKEN_OVER]  # by position


def test_whatever_parts_of_real_logs_a_copy_is_shown_it_is_at_a_real_state() -> None:
    """Searches all positions, and all runs of consecutive entries from each of them."""
    prefixes = {tuple(whole[:end]) for whole in LOGS for end in range(len(whole) + 1)}
    states = {copy.position: copy.state for copy in map(copy_of, prefixes)}
    parts = {prefix[first:] for prefix in prefixes for first in range(len(prefix))}
    for own, shown in product(prefixes, parts):
        copy = copy_of(own)
        before = copy.position
        continuation = copy.extend(shown)
        assert (copy.position > before) if continuation.entries else (copy.position == before)
        assert copy.state == states[copy.position] == copy_of(copy.tail).state


@pytest.mark.parametrize("tells_position", [True, False])
def test_one_exchange_leads_to_the_later_of_two_logs(tells_position: bool) -> None:
    for own, other in product([[], *LOGS], LOGS):
        copy = copy_of(own)
        copy.extend(copy_of(other).entries_after(copy.position if tells_position else None))
        assert copy.state == copy_of(max(own, other, key=[[], *LOGS].index)).state


def test_a_copy_jumps_only_if_it_cannot_get_the_entries_between(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    position = copy_of(BACKUP).position
    missed = copy_of(NEWEST).entries_after(position)
    assert missed == NEWEST[len(BACKUP) :]
    assert not copy_of(BACKUP).extend(missed).is_jump

    monkeypatch.setattr(signed_log, "MAX_MISSED_ROUNDS", 0)
    tail = copy_of(NEWEST).entries_after(position)
    assert tail == NEWEST[len(LATER) :]
    assert copy_of(BACKUP).extend(tail).is_jump


def test_two_different_entries_of_one_term_are_noticed() -> None:
    with pytest.raises(LogForked):
        copy_of(LATER).extend(written(BACKUP, *closed("x", "y")))


UNKNOWN_UPDATE = log.Update(FragmentId("dense/9"), fake_digest("u"), 1, fake_digest("w"), ())
HIGH_TERM = Term(9, FIRST_KEY.public.hex())
FORGERIES = {
    "a stranger's entry": (MALLORY, log.Ended("forged")),
    "a stranger's certificate": (MALLORY, new_term([], 9, 9, MALLORY, run_key=MALLORY)),
    "a stolen certificate": (MALLORY, new_term([], 9)),
    "a term above the certificate": (FIRST_KEY, replace(new_term([], 9), term=HIGH_TERM)),
    "a lower term": (FIRST_KEY, new_term([], 0)),
    "missing fragments": (FIRST_KEY, replace(new_term([], 9), fragment_states=())),
    "an unknown fragment": (FIRST_KEY, log.Commit((), (UNKNOWN_UPDATE,))),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forgery_is_refused_and_changes_nothing(forgery: str) -> None:
    key, entry = FORGERIES[forgery]
    copy = copy_of(BACKUP)
    with pytest.raises(IntegrityError):
        copy.extend(written(LATER, entry, key=key))
    assert copy.state == copy_of(BACKUP).state


def test_a_replaced_host_cannot_write_on_in_the_log_of_its_successor() -> None:
    for entry in (log.Ended("forged"), new_term(TAKEN_OVER, start=99)):
        with pytest.raises(IntegrityError):
            copy_of(written(TAKEN_OVER, entry))


def test_an_unsigned_snapshot_is_not_parsed() -> None:
    """Parsing megabytes would hold up the event loop. A parse would raise `RejectedPayload`."""
    (snapshot,) = written([], new_term([], start=1))
    with pytest.raises(IntegrityError, match="not signed"):
        copy_of([snapshot + b"no JSON"])


def test_no_entry_counts_before_a_snapshot() -> None:
    with pytest.raises(IntegrityError):
        copy_of(sign_entries(FIRST_KEY, RUN, LogPosition(), closed("a")))
