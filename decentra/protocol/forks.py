"""Evidence that a run's service has signed two logs that contradict each other. No I/O, no keys.

A host that was restored from a backup does that too, if it goes on before its peers have given it
the later entries. Its two logs are signed by two processes, one after the other. A dishonest host
can imitate that, so a restore is the likely explanation of such a fork and never a proven one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from pydantic import Field

from decentra.errors import IntegrityError
from decentra.ids import Digest
from decentra.protocol import log
from decentra.protocol.heads import SignedHead

MAX_LINKING_ENTRIES = 64

SignedEntry = Annotated[bytes, Field(max_length=log.MAX_ENTRY_BYTES + log.MAX_HEADER_BYTES)]


class ForkKind(StrEnum):
    """Whether the two logs were signed at the same time, or as after a restore."""

    CONCURRENT = "concurrent"
    RESTORED = "restored"


@dataclass(frozen=True, slots=True)
class Fork:
    """Two signed logs. Whether they contradict each other is up to `kind_of`.

    Attributes:
        shorter: The head of one log.
        longer: The head of the other, with the same or a higher number.
        entries: The other log's signed entries after the number of `shorter`, or the first of them.
    """

    shorter: SignedHead
    longer: SignedHead
    entries: Annotated[tuple[SignedEntry, ...], Field(max_length=MAX_LINKING_ENTRIES)] = ()

    @property
    def started_at_s(self) -> float:
        """The start of the later of the two signers. A later fork replaces an earlier one."""
        return max(self.shorter.started_at_s, self.longer.started_at_s)


def kind_of(fork: Fork) -> ForkKind | None:
    """Returns what a fork proves, given valid signatures; None if its logs may be the same.

    Raises:
        IntegrityError: An entry is malformed.
    """
    if not _is_contradiction(fork):
        return None
    shorter = fork.shorter
    longer = fork.longer
    if shorter.signer == longer.signer:
        # Without the link, the entries may be from a log that an earlier process has lost.
        is_concurrent = _is_linked(fork)
    else:
        is_concurrent = fork.started_at_s < min(shorter.signed_at_s, longer.signed_at_s)
    return ForkKind.CONCURRENT if is_concurrent else ForkKind.RESTORED


def _is_contradiction(fork: Fork) -> bool:
    shorter = fork.shorter
    if not fork.entries:
        return fork.longer.number == shorter.number and fork.longer.digest != shorter.digest
    number, previous_hash, _ = log.parse_entry(log.without_signature(fork.entries[0]))
    return number == shorter.number + 1 and previous_hash != shorter.digest


def _is_linked(fork: Fork) -> bool:
    """Returns whether the entries are those of the longer log."""
    if not fork.entries:
        return True
    _, previous_hash, _ = log.parse_entry(log.without_signature(fork.entries[0]))
    chain = log.HashChain(fork.shorter.number, Digest(previous_hash))
    try:
        for signed in fork.entries:
            chain.accept(log.without_signature(signed))
    except IntegrityError:
        return False
    return fork.longer.names(chain)


def describe_forks(forks: Iterable[Fork]) -> str:
    """Returns a warning about the most serious of some proven forks, or "" for none."""
    numbers = {kind_of(fork): fork.shorter.number for fork in forks}
    if ForkKind.CONCURRENT in numbers:
        return (
            "The host has signed two logs at the same time, which differ at entry "
            f"{numbers[ForkKind.CONCURRENT]}. Two copies of the host have run, or it shows its "
            "peers different logs. Ask the organiser before you use the model."
        )
    if ForkKind.RESTORED in numbers:
        return (
            f"The host has signed two logs, which differ at entry {numbers[ForkKind.RESTORED]}. "
            "That happens when it is restored from a backup and goes on without the later rounds. "
            "If the organiser knows of no restore, the host has rewritten its log."
        )
    return ""
