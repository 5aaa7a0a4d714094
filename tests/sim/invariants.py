"""What must hold in a simulated run. The checks raise `AssertionError`.

Shapes: N elements of a fragment.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.vectors import as_bytes
from decentra.ids import FragmentId, PeerId, compute_digest, get_fragment_module, is_trained
from decentra.protocol import delta_status, log
from decentra.protocol.log_encoding import NumberedEntry, parse_entry, without_signature
from decentra.protocol.messages import Term
from decentra.storage.replica_state import read_replica_state
from tests.sim.world import TrainerProcess, World

TOLERANCE = 2e-3


@dataclass
class _Account:
    """What the log has of one process's training in one fragment.

    Attributes:
        merged: The deltas in the log, by their sequence numbers.
        lost: The deltas in entries that the host lost for good. If two hosts each merged a delta
            and lost it, it has a value for each, because they may have clipped it differently.
        newest_step_share: The share of its newest delta that the log has.
    """

    merged: dict[int, Tensor] = field(default_factory=dict)
    lost: dict[int, list[Tensor]] = field(default_factory=dict)
    newest_step_share: float = 1.0


class _Books:
    """The accounts of all processes and fragments.

    Attributes:
        reset: The fragments whose accounts began anew, because a rollback dropped all progress.
        unknown: The fragments that cannot be accounted for, because entries were lost as well.
    """

    def __init__(self, world: World, entries: Sequence[log.Entry]) -> None:
        self.accounts: dict[tuple[str, FragmentId], _Account] = defaultdict(_Account)
        self.reset: set[FragmentId] = set()
        self.unknown: set[FragmentId] = set()
        self._layout = world.layout
        self._packets = {}
        for offer in world.offers:
            delta_id = offer.header.delta_id
            key = (offer.sender, delta_id.process, offer.header.fragment, delta_id.sequence_number)
            self._packets[key] = offer.packet

        for entry in entries:
            self._book(entry)
        lost_entries = [
            parse_entry(without_signature(signed))[2] for signed in sorted(world.lost_entries)
        ]
        for entry in lost_entries:
            for peer, fragment, delta in delta_status.iter_merged_deltas(entry):
                account = self.accounts[delta.process, fragment]
                values = account.lost.setdefault(delta.sequence_number, [])
                values.append(self._decode(peer, fragment, delta).double())
            self.unknown |= self.reset | _reset_fragments(entry)

    def _book(self, entry: log.Entry) -> None:
        for peer, fragment, delta in delta_status.iter_merged_deltas(entry):
            account = self.accounts[delta.process, fragment]
            assert delta.sequence_number not in account.merged, f"{delta} is in the log twice"
            account.merged[delta.sequence_number] = self._decode(peer, fragment, delta)
            account.newest_step_share = delta.step_fraction
        for fragment in _reset_fragments(entry):
            self.reset.add(fragment)
            for (_, account_fragment), account in self.accounts.items():
                if account_fragment == fragment:
                    for delta_N in account.merged.values():
                        delta_N.zero_()

    def _decode(self, peer: PeerId, fragment: FragmentId, delta: log.MergedDelta) -> Tensor:
        packet = self._packets[peer, delta.process, fragment, delta.sequence_number]
        return delta.step_fraction * decode_packet(packet, self._layout[fragment]).dense()


def _reset_fragments(entry: log.Entry) -> set[FragmentId]:
    if isinstance(entry, log.Rollback) and not entry.keeps_progress:
        return {fragment for fragment, _ in entry.weights}
    return set()


def check_all(world: World) -> None:
    """Checks that all peers agree on the weights, and that all training counts exactly once.

    What a running peer has trained is either in the log or in its live weights. What a crashed
    process had trained may be lost, but is never in the log twice.
    """
    assert not world.failures, world.failures[0]
    check_equal_weights(world)
    check_gossip(world)
    logged = world.entries()
    if world.manifest.placement.has_fixed_shares:
        _check_shares(logged)
    books = _Books(world, [item.entry for item in logged])
    for process in world.trainer_processes:
        if process.peer not in world.hostile:
            for fragment in process.trainer.ledgers:
                _check_account(world, books, process, fragment)


def _check_account(
    world: World, books: _Books, process: TrainerProcess, fragment: FragmentId
) -> None:
    ledger = process.trainer.ledgers[fragment]
    account = books.accounts[process.process, fragment]
    lost = [
        values
        for sequence_number, values in account.lost.items()
        if sequence_number not in account.merged
    ]
    if fragment in books.unknown or (lost and process.has_crashed):
        return
    if ledger.was_given_up and world.lost_entries:
        return

    zeros_N = torch.zeros_like(ledger.total_N)
    counted_N = sum(account.merged.values(), zeros_N)
    if fragment in books.reset:
        counted_N = counted_N + ledger.total_at_load_N
    elif process.has_crashed and account.newest_step_share == 1:
        is_a_prefix = _is_among(counted_N, [zeros_N, *ledger.totals_at_reads])
        assert is_a_prefix, f"{process.process} {fragment}: counted wrongly"

    unsent_N = _unsent_progress(world, process, fragment)
    if unsent_N is None:
        return
    # Only the deltas in lost entries may be missing, except one whose merge the peer never saw.
    missing_N = ledger.total_N - counted_N - unsent_N
    is_explained = any(
        _is_among(sum(seen, zeros_N) - missing_N, [zeros_N, *seen]) for seen in product(*lost)
    )
    assert is_explained, f"{process.process} {fragment}: lost or counted twice"


def _unsent_progress(world: World, process: TrainerProcess, fragment: FragmentId) -> Tensor | None:
    """Returns live minus committed weights, if the process trains them and is up to date."""
    machine = world.machines[process.peer]
    trainer = process.trainer
    if machine.agent is None or trainer is not machine.trainer or fragment not in trainer.trained:
        return None
    replica = machine.agent.replica
    newest_entry = next(reversed(world.log_store.entries.values()))
    is_at_newest_entry = newest_entry in machine.agent.view.signed_log.tail[-1:]
    if not replica.is_newest(fragment) or not is_at_newest_entry:
        return None
    return (trainer.values[fragment] - replica.weights[fragment].values_N).double()


def _is_among(values_N: Tensor, candidates: Iterable[Tensor]) -> bool:
    return any(torch.allclose(values_N, other_N, atol=TOLERANCE) for other_N in candidates)


def check_equal_weights(world: World) -> None:
    """Checks that peers at the same entry have the same weights, bit for bit."""
    first_seen: dict[tuple[FragmentId, int, Term], bytes] = {}
    for peer, machine in world.machines.items():
        if machine.agent is None:
            continue
        replica = machine.agent.replica
        term = machine.agent.view.state.term
        for fragment, store in replica.weights.items():
            if machine.worker.is_delivering and not replica.is_newest(fragment):
                continue  # the tensor may be lent to a job that has just changed it
            data = bytes(as_bytes(store.values_N))
            assert compute_digest(data) == store.digest, f"{peer} {fragment}: wrong digest"
            expected = first_seen.setdefault((fragment, store.entry, term), data)
            assert data == expected, f"{peer} {fragment}: other weights after entry {store.entry}"


def check_gossip(world: World) -> None:
    """Checks that peers at one entry have one state, of a log that a host has written."""
    snapshots = {}
    for peer, machine in world.machines.items():
        assert not world.events_of(peer, "log-forked"), f"{peer} accuses an honest host"
        if machine.agent is None or not machine.agent.view.state.number:
            continue
        signed_log = machine.agent.view.signed_log
        assert signed_log.position.digest in world.written, f"{peer} has a forged entry"
        snapshot = signed_log.state.snapshot()
        expected = snapshots.setdefault(signed_log.position.digest, snapshot)
        assert snapshot == expected, f"{peer} has another state after the same entry"


@dataclass(frozen=True)
class SavedLog:
    """The commits that lead to the weights on a peer's disk at one moment.

    Attributes:
        peer: The peer.
        commits: The signed entries. Empty unless the disk has the weights of all fragments.
        num_notices: The number of "weights-rescued" events that the peer had emitted by then.
    """

    peer: PeerId
    commits: frozenset[bytes]
    num_notices: int

    @staticmethod
    def of(world: World, peer: PeerId) -> SavedLog:
        disk = world.machines[peer].disk
        state = read_replica_state(disk)
        stored = () if state is None else state.files
        num_complete = sum(disk.has(files.checkpoints[-1][1]) for files in stored)
        entries = []
        if num_complete == len(world.layout.fragments):
            newest = state.without_unapplied_entries().entries[-1]
            entries = world.history_until(compute_digest(without_signature(newest)))
        commits = [
            signed
            for signed in entries
            if isinstance(parse_entry(without_signature(signed))[2], log.Commit)
        ]
        return SavedLog(peer, frozenset(commits), len(world.events_of(peer, "weights-rescued")))


def check_lost_rounds(world: World, saved_logs: Iterable[SavedLog]) -> None:
    """Checks that each saved commit is still in the log or on that disk, or was announced as lost.

    A peer announces its copy. After a take-over it needs no copy, and only reports the loss.
    """
    for saved in saved_logs:
        lost = (saved.commits & world.lost_entries) - SavedLog.of(world, saved.peer).commits
        notices = world.events_of(saved.peer, "weights-rescued")[saved.num_notices :]
        if len(world.hosts) > 1:
            notices += world.events_of(saved.peer, "log-lost")
        assert notices or not lost, f"{saved.peer} silently dropped {len(lost)} commits"


def check_final_weights(
    world: World, peers: Iterable[PeerId], fragment_states: Mapping[FragmentId, log.FragmentState]
) -> None:
    """Checks that these peers have left with the weights in `fragment_states`."""
    expected = {fragment: state.weights for fragment, state in fragment_states.items()}
    for peer in peers:
        assert world.machines[peer].last_weights == expected, f"{peer} lacks the last weights"


def _check_shares(logged: Iterable[NumberedEntry]) -> None:
    """Checks that shares only grow, and that only the deltas of owners are in the log."""
    shares: dict[PeerId, set[int]] = defaultdict(set)
    for item in logged:
        if isinstance(item.entry, log.Placed):
            peer = item.entry.peer
            experts = set(item.entry.experts)
            assert shares[peer] <= experts, f"the share of {peer} moved in entry {item.number}"
            shares[peer] = experts
        for peer, fragment, _ in delta_status.iter_merged_deltas(item.entry):
            is_owner = is_trained(get_fragment_module(fragment), shares[peer])
            assert is_owner, f"{peer} does not own {fragment} in entry {item.number}"
