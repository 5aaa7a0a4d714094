"""Backs up this peer's weights when the host turns out to have lost recent rounds.

This happens when the host was restored from an old backup while its peers were offline. The host's
run log then lacks updates that this peer has applied. The peer still switches to the host's
weights, because the restore may be deliberate. It first saves a "rescued copy" of its own weights,
and the organiser can choose to continue the run from that copy.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from decentra.peer.dependencies import Dependencies
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol.log_encoding import parse_entry, without_signature
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from decentra.runtime.system import shell_command
from decentra.storage.replica_state import STATE_FILE, ReplicaState
from decentra.storage.rescued import RescuedCopy

MAX_COPIES = 2


@dataclass
class Rescue:
    """Writes and deletes a peer's rescued copies of its weights, keeping at most `MAX_COPIES`.

    Attributes:
        state: The run's state according to this peer's current log.
        weights: This peer's copy of the global weights.
        deps: This peer's I/O interfaces: the disk, the worker thread and the event sink.
        copies: The copies on disk.
    """

    state: RunState
    weights: WeightTable
    deps: Dependencies
    copies: Sequence[RescuedCopy] = ()
    _pending: ReplicaState | None = field(default=None, init=False)

    @property
    def newest_round(self) -> int | None:
        """The highest round of any copy, or None if there is no copy."""
        return max((copy.num_rounds for copy in self.copies), default=None)

    def schedule(self, saved: ReplicaState) -> None:
        """Requests a copy of the current weights, with the log that they belong to.

        An earlier pending request takes precedence. The weights cannot change until that copy is
        written, so they still belong to the earlier log.
        """
        self._pending = self._pending or saved

    async def write_pending(self) -> None:
        """Writes the requested copy. Call it before the weights or the state file change.

        Raises:
            OSError: The disk is full. The copy is still pending.
        """
        if self._pending is None:
            return
        files = tuple(store.files for store in self.weights.values())
        saved = replace(self._pending, files=files).without_unapplied_entries()
        copy = self._describe(saved)
        if not self.state.includes_commit(copy.commit):
            await self._add_copy(copy, saved)
        self._pending = None

    def _describe(self, saved: ReplicaState) -> RescuedCopy:
        state = new_run_state(self.state.rules)
        for signed in saved.entries:
            number, _, entry = parse_entry(without_signature(signed))
            state.apply(number, entry)
        return RescuedCopy(state.num_rounds, state.last_commit)

    async def _add_copy(self, copy: RescuedCopy, saved: ReplicaState) -> None:
        """Adds a copy, and keeps only the `MAX_COPIES` copies with the most rounds."""
        existing = await self.deps.compute(self.deps.rescued.find)
        others = [other for other in existing if other.num_rounds != copy.num_rounds]
        for replaced in set(existing) - {copy, *others}:
            self._report_eviction(replaced, "they are replaced by newer weights of the same round")
        ranked = sorted([copy, *others], key=lambda candidate: candidate.num_rounds, reverse=True)
        if copy in ranked[:MAX_COPIES]:
            await self.deps.compute(_write_copy, self.deps, copy, saved)
            self._report(copy)
        for evicted in ranked[MAX_COPIES:]:
            await self.deps.compute(self.deps.rescued.delete, evicted)
            self._report_eviction(evicted, f"this peer keeps {MAX_COPIES} copies with more rounds")
        self.copies = ranked[:MAX_COPIES]

    async def load(self) -> None:
        """Finds the copies that earlier processes wrote, and reports them to the user."""
        self.copies = await self.deps.compute(self.deps.rescued.find)
        for copy in self.copies:
            self._report(copy)

    async def delete_recovered(self) -> None:
        """Deletes the copies whose rounds are back in the log. Requires up-to-date weights."""
        for copy in self.copies:
            # Require proof that the log has the commit. `RunState.includes_commit` is too lenient
            # here, because it also accepts commits that are too old to be checked.
            if any(last.includes(copy.commit) for last in self.state.last_commits):
                await self.deps.compute(self.deps.rescued.delete, copy)
                self.copies = [other for other in self.copies if other != copy]

    async def forget_deleted(self) -> None:
        """Stops reporting the copies that the user has deleted."""
        if self.copies:
            existing = await self.deps.compute(self.deps.rescued.find)
            self.copies = [copy for copy in self.copies if copy in existing]

    def _report(self, copy: RescuedCopy) -> None:
        folder = self.deps.rescued.root.absolute() / copy.path
        reason = (
            f"the weights of round {copy.num_rounds}, which the host does not have, are kept in "
            f"{folder}. To continue the run from them, the organiser stops the host and runs this "
            "command, with a copy of that folder if the host is on another machine:\n"
            f"    {shell_command('decentra', 'host', 'RUN_DIR', '--take-over', folder)}\n"
            "If the organiser does not need them, delete the folder"
        )
        self.deps.events.emit("weights-rescued", reason=reason, round=copy.num_rounds)

    def _report_eviction(self, copy: RescuedCopy, cause: str) -> None:
        reason = (
            f"the weights of round {copy.num_rounds}, which the host does not have, are discarded, "
            f"because {cause}"
        )
        self.deps.events.emit("weights-rescued", reason=reason, round=copy.num_rounds)


def _write_copy(deps: Dependencies, copy: RescuedCopy, state: ReplicaState) -> None:
    digests = [digest for files in state.files for digest in files.digests]
    deps.blobs.sync(*filter(deps.blobs.has, digests))
    deps.rescued.add(copy, {STATE_FILE: state.to_bytes()}, digests)
