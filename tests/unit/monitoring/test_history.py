"""Merges and tokens from the log; peers' progress as curves and rows."""

from __future__ import annotations

import pytest

from decentra.errors import ConfigError
from decentra.ids import Digest, FragmentId, PeerId, RunId
from decentra.monitoring.history import (
    RoundRecord,
    entry_then,
    loss_curves,
    merges,
    rollbacks,
    to_csv,
    tokens_per_expert,
    tokens_per_peer,
)
from decentra.protocol import log
from decentra.protocol.messages import PeerProgress, ProgressPoint, Role

A, B = PeerId("12D3KooA"), PeerId("12D3KooB")
HASH = Digest("a" * 64)
DENSE, ROUTER = FragmentId("dense/0"), FragmentId("router/0")


def move(fragment: str, *tokens: int) -> log.Update:
    return log.Update(FragmentId(fragment), HASH, 100, HASH, (0,), tokens=tokens)


ENTRIES: list[log.Entry] = [
    log.Commit(
        (log.Sender(A, "p", 1, 10), log.Sender(B, "q", 1, 20)),
        (move("dense/0", 30), move("expert.1/0", 4)),
    ),
    log.Stopping("enough"),
    log.Commit(
        (log.Sender(B, "q", 2, 5),),
        (
            move("dense/0", 5),
            move("expert.2.3/0", 2, 7),
            move("expert.1/0", 8),
            move("expert.1/1", 8),
        ),
    ),
]


def test_merges_and_tokens_of_a_log() -> None:
    assert merges(ENTRIES) == [RoundRecord(1, 2, 30, 200, 2), RoundRecord(2, 4, 5, 400, 1)]
    assert tokens_per_peer(ENTRIES) == tokens_per_peer([*ENTRIES, ENTRIES[0]]) == {A: 10, B: 25}, (
        "fragments of a delta may be merged apart"
    )
    assert tokens_per_expert(ENTRIES, 4) == [0, 12, 2, 7], (
        "of a group one by one, of several parts once"
    )


def lines_of(*later: log.Entry) -> list[log.LogEntry]:
    """Four merges of dense module and router, whose weights are d1, r1, d2, ...; Ben's deltas are in the
    last two.
    """
    entries: list[log.Entry] = [
        log.Started(RunId("run"), ((DENSE, Digest("d0")), (ROUTER, Digest("r0"))))
    ]
    entries.append(log.Admitted(B, Role.TRAINER, "ben", ""))
    for number in range(1, 5):
        moves = tuple(
            log.Update(f, HASH, 100, Digest(f"{f[0]}{number}"), (0,), (1,)) for f in (DENSE, ROUTER)
        )
        entries.append(log.Commit((log.Sender(A if number < 3 else B, "p", number, 1),), moves))
    return [log.LogEntry(number, entry, HASH) for number, entry in enumerate([*entries, *later], 1)]


def test_the_entry_to_go_back_to() -> None:
    assert [entry_then(lines_of(), to, None) for to in range(4)] == [2, 3, 4, 5]
    assert entry_then(lines_of(), None, "ben") == entry_then(lines_of(), None, f"id:{B}") == 4
    with pytest.raises(ConfigError, match="which is 4, got 9"):
        entry_then(lines_of(), 9, None)


def test_rollbacks_are_told_in_merges() -> None:
    back = [
        log.Rollback(((DENSE, Digest(f"d{t}")), (ROUTER, Digest(f"r{r}"))), "reason")
        for t, r in ((3, 2), (0, 0))
    ]
    assert list(map(str, rollbacks(lines_of(*back)))) == [
        "after merge 4 the run took the weights of merges 2 to 3: reason",
        "after merge 4 the run took the weights of merge 0, its first ones: reason",
    ]


def test_weights_of_an_unfinished_merge_are_not_called_the_first_ones() -> None:
    other = FragmentId("dense/1")
    entries: list[log.Entry] = [
        log.Started(RunId("run"), ((DENSE, Digest("d0")), (other, Digest("o0"))))
    ]
    for number in (1, 2):
        entries.append(
            log.Commit(
                (log.Sender(A, "p", number, 1),),
                (log.Update(DENSE, HASH, 100, Digest(f"d{number}"), (0,), (1,)),),
            )
        )
    entries.append(log.Rollback(((DENSE, Digest("d1")),), "reason"))
    (found,) = rollbacks(
        log.LogEntry(number, entry, HASH) for number, entry in enumerate(entries, 1)
    )
    assert (found.oldest, found.newest) == (1, 1)


def test_peers_of_one_name_are_told_apart() -> None:
    """As curves and as rows, which are in the order of time."""
    early, late = ProgressPoint(60.0, 1, 64, 5.5), ProgressPoint(90_000.4, 2, 128, 5.25)
    progress = [
        PeerProgress(B, "anna", (late,)),
        PeerProgress(A, "anna", (early,)),
        PeerProgress(PeerId("12D3KooC"), "ben", (early, late)),
    ]
    assert loss_curves(progress) == {
        "anna (12D3KooA)": [(60.0, 5.5)],
        "anna (12D3KooB)": [(90_000.4, 5.25)],
        "ben": [(60.0, 5.5), (90_000.4, 5.25)],
    }
    assert to_csv(progress).splitlines() == [
        "time,peer,name,steps,tokens,loss",
        "1970-01-01T00:01:00Z,12D3KooA,anna,1,64,5.5",
        "1970-01-01T00:01:00Z,12D3KooC,ben,1,64,5.5",
        "1970-01-02T01:00:00Z,12D3KooB,anna,2,128,5.25",
        "1970-01-02T01:00:00Z,12D3KooC,ben,2,128,5.25",
    ]


def test_a_name_is_no_formula() -> None:
    told = PeerProgress(A, "=HYPERLINK(1)", (ProgressPoint(60.0, 1, 64, 5.5),))
    assert to_csv([told]).splitlines()[1] == "1970-01-01T00:01:00Z,12D3KooA,'=HYPERLINK(1),1,64,5.5"
