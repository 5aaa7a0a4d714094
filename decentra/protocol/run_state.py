"""The state that follows from a run's log. No I/O, no clock, no randomness.

Only `RunState.apply` changes what the log decides. It runs when an entry is written and again when
the entry is read, so a service that restarts arrives at the same state.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

from decentra.config import Manifest
from decentra.errors import IntegrityError
from decentra.ids import FragmentId, PeerId, short
from decentra.protocol import log, names
from decentra.protocol.bounds import MAX_EPOCHS
from decentra.protocol.messages import NEVER_RESUMED, ResumePoint, Share
from decentra.protocol.roster import Roster, name_key
from decentra.protocol.shards import ShardTable

ENTRIES_PER_CHECKPOINT = 1000


@dataclass
class RunState:
    """The fold of the log.

    Attributes:
        manifest: The run's rules.
        roster: The peers. `Membership` adds their presence to the same records.
        number: The number of the newest entry.
        fragment_states: The newest weights of each fragment.
        num_commits: The number of `log.Commit` entries.
        invite_uses: How many peers came with each invite.
        revoked: The ids of revoked peers and invites. The set is only ever changed in place, so
            others may keep a reference to it.
        shares: The fixed shares, oldest first. A share outlasts its owner's presence, row and
            admission.
        stop_reason: Why the run ends; None until it does.
        is_over: The run has ended, and has not been resumed since.
        resumed: See `log.Resumed`.
        epochs: See `log.Advanced`.
        num_last_deltas: The deltas of each trainer and fragment since `log.Stopping`. A service
            that restarts counts only those after the newest checkpoint.
        shards: Who reads which shards of the run's data set.
        checkpoint_at: The number of the entry after which the next checkpoint is due.
    """

    manifest: Manifest
    roster: Roster = field(default_factory=Roster)
    number: int = 0
    fragment_states: dict[FragmentId, log.FragmentState] = field(default_factory=dict)
    num_commits: int = 0
    invite_uses: Counter[str] = field(default_factory=Counter)
    revoked: set[str] = field(default_factory=set)
    shares: dict[PeerId, Share] = field(default_factory=dict)
    stop_reason: str | None = None
    is_over: bool = False
    resumed: ResumePoint = NEVER_RESUMED
    epochs: float = 0.0
    num_last_deltas: Counter[tuple[PeerId, FragmentId]] = field(default_factory=Counter)
    shards: ShardTable = field(default_factory=ShardTable)
    checkpoint_at: int = field(default_factory=lambda: ENTRIES_PER_CHECKPOINT)

    @property
    def num_rounds(self) -> int:
        """See `log.num_rounds`."""
        return log.num_rounds(self.fragment_states.values())

    @property
    def num_tokens(self) -> int:
        """See `log.num_tokens`."""
        return log.num_tokens(self.fragment_states.values())

    @property
    def end_epochs(self) -> float:
        """The run's epochs at the end of its budget."""
        budget = self.manifest.stop.epochs
        return MAX_EPOCHS if budget is None else self.resumed.epochs + budget

    @property
    def progress(self) -> float | None:
        """The fraction of the budget that is done; None if the run has no budget."""
        stop = self.manifest.stop
        start = self.resumed
        if stop.epochs is not None:
            return (self.epochs - start.epochs) / (self.end_epochs - start.epochs)
        if stop.is_paced:
            return None
        num_rounds = self.num_rounds - start.num_rounds
        num_tokens = self.num_tokens - start.num_tokens
        return min(1.0, stop.progress(num_rounds, num_tokens))

    @property
    def is_stopping(self) -> bool:
        """Whether the run is ending or over."""
        return self.stop_reason is not None

    def share_of(self, peer: PeerId) -> tuple[int, ...]:
        """Returns the experts that a peer owns; none if it has no fixed share."""
        return self.shares[peer].experts if peer in self.shares else ()

    # ------------------------------------------------------------ entries

    def check(self, entry: log.Entry) -> None:
        """Checks that an entry which another process wrote belongs to this run.

        Raises:
            IntegrityError: It names another run, or a fragment that this run does not have.
        """
        if isinstance(entry, log.Started | log.Checkpoint):
            run = self.manifest.run_id()
            if entry.run != run:
                raise IntegrityError(
                    f"the log is of run {entry.run[:12]}, this manifest is run {run[:12]}; "
                    "use the run's own directory"
                )
        if isinstance(entry, log.Commit):
            for update in entry.updates:
                if update.fragment not in self.fragment_states:
                    raise IntegrityError(
                        f"the log names a fragment that is not in this run: {update.fragment[:60]}"
                    )

    def apply(self, entry: log.Entry) -> dict[FragmentId, log.FragmentState]:
        """Applies the next entry, and returns the new states of the fragments that it moved."""
        self.number += 1
        match entry:
            case log.Admitted():
                self.roster.add(entry)
                self.invite_uses[entry.token] += 1
            case log.Placed():
                self.roster.place(entry)
                if self.manifest.placement.has_fixed_shares:
                    self._set_share(entry.peer, entry.experts)
            case log.Dealt() if self.manifest.dataset is not None:
                self.shards.apply(self.manifest.dataset, entry.shards)
            case log.Revocation():
                self.revoked.add(entry.subject)
            case log.Commit():
                self.num_commits += 1
                self.roster.record_commit(entry, self.num_commits)
                self._count_last_deltas(entry)
            case log.Advanced():
                self.epochs = entry.epochs
            case log.Stopping():
                self.stop_reason = self.stop_reason or entry.reason
            case log.Ended():
                self.stop_reason = self.stop_reason or entry.reason
                self.is_over = True
            case log.Resumed():
                self._resume(entry)
            case log.Checkpoint():
                self._load(entry)
        moved = log.fragment_states_after(self.fragment_states, self.number, entry)
        self.fragment_states.update(moved)
        return moved

    def _count_last_deltas(self, commit: log.Commit) -> None:
        if not self.is_stopping:
            return
        for peer, delta in log.merged_deltas_in(commit):
            self.num_last_deltas[peer, delta.fragment] += 1

    def _resume(self, entry: log.Resumed) -> None:
        self.stop_reason = None
        self.is_over = False
        self.resumed = entry.point
        self.num_last_deltas.clear()

    def _set_share(self, peer: PeerId, experts: tuple[int, ...]) -> None:
        if peer in self.shares:
            self.shares[peer] = replace(self.shares[peer], experts=experts)
            return
        record = self.roster.peers.get(peer)
        name = short(peer) if record is None else record.name
        self.shares[peer] = Share(peer, name, experts)

    # ------------------------------------------------------------ checkpoints

    @property
    def is_checkpoint_due(self) -> bool:
        return self.number >= self.checkpoint_at and not self.is_over

    def checkpoint(self) -> log.Checkpoint:
        """Returns the entry that stands for all entries so far."""
        return log.Checkpoint(
            run=self.manifest.run_id(),
            fragment_states=tuple(state for _, state in sorted(self.fragment_states.items())),
            num_commits=self.num_commits,
            invite_uses=tuple(sorted(self.invite_uses.items())),
            revoked=tuple(sorted(self.revoked)),
            stop_reason=self.stop_reason,
            shares=tuple(self.shares.values()),
            resumed=self.resumed,
            epochs=self.epochs,
            num_dealt_shards=self.shards.num_dealt,
            unfinished_shards=tuple(self.shards.unfinished.values()),
        )

    def checkpoint_soon(self) -> None:
        """Brings the next checkpoint forward.

        It waits for as many entries as it has items, so it adds at most one item to each entry.
        """
        tables = (
            self.fragment_states,
            self.invite_uses,
            self.revoked,
            self.shares,
            self.shards.unfinished,
        )
        num_items = sum(len(table) for table in tables)
        self.checkpoint_at = min(self.checkpoint_at, self.number + num_items)

    def _load(self, checkpoint: log.Checkpoint) -> None:
        self.fragment_states = {state.fragment: state for state in checkpoint.fragment_states}
        self.num_commits = checkpoint.num_commits
        self.invite_uses = Counter(dict(checkpoint.invite_uses))
        self.revoked.update(checkpoint.revoked)
        self.shares = {share.peer: share for share in checkpoint.shares}
        self.stop_reason = checkpoint.stop_reason
        # No checkpoint is written while a run is over, so a restored host has missed a resume.
        self.is_over = False
        self.resumed = checkpoint.resumed
        self.epochs = checkpoint.epochs
        unfinished = {shard.number: shard for shard in checkpoint.unfinished_shards}
        self.shards = ShardTable(checkpoint.num_dealt_shards, unfinished)
        self.checkpoint_at = self.number + ENTRIES_PER_CHECKPOINT

    # ------------------------------------------------------------ names

    def names_in_memory(self) -> dict[PeerId, str]:
        """Returns the names of the owners of shares and of the peers in memory."""
        of_owners = {peer: share.name for peer, share in self.shares.items()}
        return of_owners | self.roster.names_in_memory()

    def names_like(self, name: str) -> dict[PeerId, str]:
        """Returns the peers, present or not, whose names look like this one."""
        alike = {}
        row = self.roster.load_row(name_key(name))
        if row is not None:
            alike[row.peer] = row.name
        skeleton = names.skeleton(name)
        for peer, other_name in self.names_in_memory().items():
            if names.skeleton(other_name) == skeleton:
                alike[peer] = other_name
        return alike
