"""Two signed logs are evidence only if they contradict each other, and say how they came about."""

from __future__ import annotations

from itertools import permutations

from decentra.ids import Digest
from decentra.protocol import log
from decentra.protocol.catching_up import newest
from decentra.protocol.forks import Fork, ForkKind, kind_of
from decentra.protocol.heads import SignedHead


def write_log(
    reasons: str, lineage: str, times_s: tuple[float, float] = (0, 10)
) -> tuple[SignedHead, tuple[bytes, ...]]:
    """Returns a log with one entry for each letter, signed by the last process in `lineage`."""
    chain = log.HashChain()
    entries = [bytes(log.SIGNATURE_BYTES) + chain.append(log.Stopping(why)) for why in reasons]
    head = SignedHead(chain.number, chain.digest, Digest(""), tuple(lineage), True, *times_s)
    return head, tuple(entries)


def test_a_log_that_is_ahead_is_no_fork() -> None:
    shorter, _ = write_log("ab", "x")
    longer, entries = write_log("abcd", "x")
    assert kind_of(Fork(shorter, shorter)) is None
    for first in range(len(entries) + 1):
        assert kind_of(Fork(shorter, longer, entries[first:])) is None


def test_a_restore_is_told_from_two_hosts_at_a_time() -> None:
    lost, _ = write_log("ab", "x", (0, 10))
    for started_at_s, kind in ((11, ForkKind.RESTORED), (9, ForkKind.CONCURRENT)):
        other, entries = write_log("aBC", "xy", (started_at_s, 20))
        assert kind_of(Fork(lost, other, entries[2:])) is kind


def test_one_process_is_accused_only_with_entries_of_its_own_log() -> None:
    shorter, _ = write_log("aB", "xy")
    honest, _ = write_log("aBC", "xy")
    two_faced, other_entries = write_log("abc", "xy")
    assert kind_of(Fork(shorter, two_faced, other_entries[2:])) is ForkKind.CONCURRENT
    assert kind_of(Fork(shorter, honest, other_entries[2:])) is ForkKind.RESTORED


def test_a_reader_prefers_the_log_of_a_restored_host_to_the_longer_lost_one() -> None:
    early, _ = write_log("a", "x", (50, 51))
    lost, _ = write_log("abcd", "x", (50, 60))
    current, _ = write_log("aB", "xy", (0, 5))  # the clock of the new machine is wrong
    for heads in permutations((early, lost, current)):
        assert newest(heads) == current
