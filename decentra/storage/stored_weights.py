"""Reads the log and the weights that a host or a peer has left in its folder. No network.

Nothing here writes to that folder, so it may be a backup, or be read twice at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from decentra.errors import IntegrityError
from decentra.ids import Digest
from decentra.protocol import log
from decentra.storage.fragment_store import AppliedUpdate, FragmentFiles
from decentra.storage.log_store import LogStore


@dataclass(frozen=True)
class StoredLog:
    """A log on disk. A peer's copy lacks the entries from before it came, and while it was away.

    Attributes:
        store: The signed entries.
        verify: Returns an entry without its signature, or raises `IntegrityError`.
    """

    store: LogStore
    verify: Callable[[bytes], bytes]

    def signed_entries(self, after: int, last: int) -> list[bytes]:
        """Returns the verified entries between two numbers, skipping those that are missing."""
        entries = []
        for number in range(after, last):
            entries += self.store.read(number, 1)
        for signed in entries:
            self.verify(signed)
        return entries

    def entries(self, after: int, last: int) -> list[tuple[int, log.Entry]]:
        """Returns `signed_entries` parsed, each with its number."""
        parsed = []
        for signed in self.signed_entries(after, last):
            number, _, entry = log.parse_entry(log.without_signature(signed))
            parsed.append((number, entry))
        return parsed

    def since_checkpoint(self) -> list[log.NumberedEntry]:
        """Returns the entries of a complete log from its newest checkpoint on.

        Raises:
            IntegrityError: The log was edited.
        """
        first, signed_entries = self.store.newest()
        chain = log.HashChain(first - 1)
        entries = []
        for index, signed in enumerate(signed_entries):
            entries.append(chain.accept(self.verify(signed), may_skip=index == 0))
        return entries

    def check(self, states: Iterable[log.FragmentState]) -> None:
        """Raises `IntegrityError` if the entry that a state names gave other weights."""
        for state in states:
            before = {state.fragment: state}
            for number, entry in self.entries(state.entry - 1, state.entry):
                after = log.fragment_states_after(before, number, entry).get(state.fragment)
                if after is None or after.weights != state.weights:
                    raise IntegrityError(
                        f"the stored weights of {state.fragment} are not those of entry "
                        f"{state.entry} of the log; restore the folder from your backup"
                    )


def catch_up(
    files: FragmentFiles,
    newest: log.FragmentState,
    stored_log: StoredLog,
    has_blob: Callable[[Digest], bool],
) -> tuple[FragmentFiles, log.FragmentState]:
    """Finds the newest weights of a fragment that the disk has.

    A process that was killed has stored more updates than its state file lists, and perhaps fewer
    than the log has.

    Args:
        files: The fragment's files according to the state file.
        newest: The fragment's newest state in the log.
        stored_log: That log.
        has_blob: Tells whether an update is on the disk.

    Returns:
        The files with these further updates, and the state that they lead to. If that is not
        `newest`, it still has the token counts of `newest`.
    """
    if files.newest_weights == newest.weights:
        return files, newest

    later_steps = []
    follows_files = True
    for number, entry in stored_log.entries(files.newest_entry, newest.entry):
        if isinstance(entry, log.Rollback) and files.fragment in dict(entry.weights):
            follows_files = False
        for update, _ in log.updates_in(entry):
            if update.fragment != files.fragment:
                continue
            step = AppliedUpdate(number, update.update, update.weights)
            follows_files = follows_files and has_blob(step.update)
            if follows_files:
                files = replace(files, steps=(*files.steps, step))
            else:
                later_steps.append(step)

    num_missing = len(later_steps)
    reached = replace(
        newest,
        weights=files.newest_weights,
        entry=files.newest_entry,
        num_updates=max(0, newest.num_updates - num_missing),
        round=max(0, newest.round - num_missing),
    )
    return files, reached
