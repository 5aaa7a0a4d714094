"""The log: a chain of lines that cannot be changed, and the weights that follow from it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentra.errors import IntegrityError, RejectedPayload
from decentra.ids import Digest, FragmentId, PeerId, RunId
from decentra.protocol import log
from decentra.protocol.messages import Role

DENSE, EXPERT = FragmentId("dense/0"), FragmentId("expert.0/0")
ENTRIES: list[log.Entry] = [
    log.Started(RunId("r"), ((DENSE, Digest("t0")), (EXPERT, Digest("e0")))),
    log.Admitted(PeerId("a"), Role.TRAINER, "anna"),
    log.Commit(
        (log.Sender(PeerId("a"), "p", 1, 9),),
        (log.Update(DENSE, Digest("u1"), 5, Digest("t1"), (0,), tokens=(9,)),),
    ),
    log.Commit(
        (log.Sender(PeerId("a"), "p", 2, 4),),
        (log.Update(EXPERT, Digest("u2"), 5, Digest("e1"), (0,), tokens=(4,)),),
    ),
    log.Rollback(((DENSE, Digest("t0")),), "back"),
    log.Stopping("enough"),
    log.Ended("enough", "next"),
]


def lines() -> list[bytes]:
    chain = log.HashChain()
    return [chain.append(entry) for entry in ENTRIES]


def test_lines_come_back_in_their_order_only() -> None:
    chain = log.HashChain()
    assert [chain.accept(line).entry for line in lines()] == ENTRIES
    for wrong in (lines()[:1] + lines()[2:], [lines()[1]], lines()[:2] + lines()[:1]):
        chain = log.HashChain()
        with pytest.raises(IntegrityError, match="the log is broken"):
            [chain.accept(line) for line in wrong]


@given(st.integers(0, 6), st.integers(0, 400), st.integers(1, 255))
def test_a_changed_byte_breaks_the_chain(which: int, at: int, change: int) -> None:
    damaged, chain = lines(), log.HashChain()
    line = bytearray(damaged[which])
    line[at % len(line)] ^= change
    damaged[which] = bytes(line)
    try:
        found = [chain.accept(one) for one in damaged]
    except (IntegrityError, RejectedPayload):
        return
    assert which == len(ENTRIES) - 1, "the last line is what the signature is for"
    assert found[-1].digest != [log.HashChain().accept(lines()[0])][0].digest


def test_a_log_may_begin_with_a_checkpoint_and_nothing_else() -> None:
    book = log.HashChain(998, Digest("b" * 64))
    stop, checkpoint, over = map(
        book.append,
        (log.Stopping("enough"), log.Checkpoint(RunId("r"), (), 7), log.Ended("enough")),
    )
    chain = log.HashChain()
    assert chain.accept(checkpoint, may_skip=True).number == 1000
    assert chain.accept(over).number == 1001
    for line, may_skip in ((checkpoint, False), (stop, True)):
        with pytest.raises(IntegrityError, match="expected entry 1 after"):
            log.HashChain().accept(line, may_skip=may_skip)
    with pytest.raises(IntegrityError, match="expected entry 1002 after"):
        chain.accept(checkpoint, may_skip=True)  # an older one
    signed = [bytes(log.SIGNATURE_BYTES) + line for line in (lines()[0], stop, checkpoint, over)]
    assert [log.is_beginning(line) for line in signed] == [True, False, True, False]


def test_weights_are_a_fold_of_the_log() -> None:
    fragment_states: dict[FragmentId, log.FragmentState] = {}
    for number, entry in enumerate(ENTRIES, 1):
        fragment_states |= log.after(fragment_states, number, entry)
    assert fragment_states[DENSE] == log.FragmentState(
        DENSE, Digest("t0"), 5, 1, (9,), num_bytes=5, num_rollbacks=1, num_resets=1
    )
    assert fragment_states[EXPERT] == log.FragmentState(
        EXPERT, Digest("e1"), 4, 1, (4,), num_bytes=5
    )
