"""Chooses a reducer and a witness for each fragment. Pure functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from decentra.ids import FragmentId, PeerId
from decentra.protocol.messages import NO_PEER, Assignment
from decentra.protocol.placement import rendezvous

# One peer reduces this many bytes of updates before the next peer gets any. Below this size, each
# further message costs more than its bytes.
BATCH_BYTES = 1 << 18


@dataclass(frozen=True)
class Workers:
    """The peers that can be reducers and witnesses.

    Attributes:
        able: For each fragment, the peers that have its newest weights and may reduce.
        storage_peers: Preferred as witnesses, since they store every update anyway.
        owners: For each fragment of a fixed share, its owners. They are preferred as its reducers,
            so that a peer's upload follows the size of its share.
        hidden: Peers without an open port. Others are preferred as reducers, since a relay has to
            carry all that two hidden peers send each other.
        doubted: Peers that get work only if no other can do it, and when that ends.
        failed_reducers: Those of the doubted peers that are the very last choice for a reducer.
        secret: Orders peers that are otherwise equal, so that no peer can choose a key that comes
            first.
    """

    able: Mapping[FragmentId, Collection[PeerId]]
    storage_peers: Collection[PeerId] = ()
    owners: Mapping[FragmentId, Collection[PeerId]] = field(default_factory=dict)
    hidden: Collection[PeerId] = ()
    doubted: Mapping[PeerId, float] = field(default_factory=dict)
    failed_reducers: Collection[PeerId] = ()
    secret: str = ""


def assign(
    update_bytes: Mapping[FragmentId, int], workers: Workers, previous: Iterable[Assignment] = ()
) -> list[Assignment]:
    """Spreads the fragments over the workers, evenly by bytes and with few changes.

    Args:
        update_bytes: The fragments to assign, with the size of their newest updates.
        workers: The peers to choose from.
        previous: The assignments so far.

    Returns:
        The assignments, sorted by fragment. A fragment that no peer is able to reduce has none.
    """
    # Sizes are rounded up to a power of two. Those of sparse updates vary from round to round,
    # which must not move the work.
    sizes = {fragment: 1 << size.bit_length() for fragment, size in update_bytes.items()}
    largest_first = sorted(sizes, key=lambda fragment: (-sizes[fragment], fragment))
    previous_reducers = {assignment.fragment: assignment.reducer for assignment in previous}
    loads = _Loads(workers, total_bytes=sum(sizes.values()))

    assignments = []
    for fragment in largest_first:
        previous_reducer = previous_reducers.get(fragment, NO_PEER)
        ranked = loads.rank(workers.able[fragment], previous_reducer)
        if not ranked:
            continue
        owners = workers.owners.get(fragment, ())
        trusted_owners = [peer for peer in ranked if peer in owners and peer not in workers.doubted]
        candidates = _prefer_reachable(trusted_owners or ranked, workers)
        reducer = loads.choose_reducer(candidates, sizes[fragment], previous_reducer)
        loads.add(reducer, sizes[fragment])
        assignments.append(Assignment(fragment, reducer, _choose_witness(ranked, reducer, workers)))
    return sorted(assignments, key=lambda assignment: assignment.fragment)


def assign_to_host(
    fragments: Iterable[FragmentId], workers: Workers, host: PeerId
) -> list[Assignment]:
    """Like `assign`, with the host as the only reducer. A fragment that the host lacks waits."""
    assignments = []
    for fragment in sorted(fragments):
        able = workers.able[fragment]
        if host in able:
            ranked = sorted(able, key=lambda peer: rendezvous(workers.secret, peer))
            assignments.append(Assignment(fragment, host, _choose_witness(ranked, host, workers)))
    return assignments


class _Loads:
    """The bytes that each peer reduces, while `assign` hands out the fragments."""

    def __init__(self, workers: Workers, total_bytes: int) -> None:
        self._workers = workers
        self._num_bytes = Counter[PeerId]()
        trusted = set[PeerId]().union(*workers.able.values()).difference(workers.doubted)
        preferred = trusted.difference(workers.hidden) or trusted
        twice_the_mean = 2 * total_bytes // max(1, len(preferred))
        self._max_fair_bytes = max(BATCH_BYTES, twice_the_mean)

    def add(self, peer: PeerId, size: int) -> None:
        self._num_bytes[peer] += size

    def rank(self, peers: Iterable[PeerId], previous_reducer: PeerId) -> list[PeerId]:
        """Sorts peers, the best reducer first."""

        def drawbacks(peer: PeerId) -> tuple[int, ...]:
            # Each line decides only between peers that are equal in the lines above it.
            return (
                peer in self._workers.doubted,
                peer in self._workers.failed_reducers,
                self._num_bytes[peer] // BATCH_BYTES,
                peer != previous_reducer,
                rendezvous(self._workers.secret, peer),
            )

        return sorted(peers, key=drawbacks)

    def choose_reducer(
        self, ranked: Sequence[PeerId], size: int, previous_reducer: PeerId
    ) -> PeerId:
        """Chooses the reducer of a fragment whose updates have `size` bytes."""
        trusted = [peer for peer in ranked if peer not in self._workers.doubted]

        # 1. A small fragment joins a batch that some peer has begun.
        for peer in trusted:
            has_begun_batch = self._num_bytes[peer] > 0
            if has_begun_batch and self._num_bytes[peer] + size <= BATCH_BYTES:
                return peer

        # 2. The fragment stays where it is, unless that peer would have too much to do.
        is_fair = self._num_bytes[previous_reducer] + size <= self._max_fair_bytes
        if previous_reducer in trusted and is_fair:
            return previous_reducer

        # 3. It goes to the best peer, which is doubted only if all are.
        return ranked[0]


def _prefer_reachable(ranked: Sequence[PeerId], workers: Workers) -> Sequence[PeerId]:
    """Returns the peers with an open port, even slow ones, unless all have failed as reducers."""
    excluded = {*workers.hidden, *workers.failed_reducers}
    return [peer for peer in ranked if peer not in excluded] or ranked


def _choose_witness(ranked: Sequence[PeerId], reducer: PeerId, workers: Workers) -> PeerId:
    """Returns the best witness, the first of equals; `NO_PEER` if there is only the reducer."""

    def drawbacks(peer: PeerId) -> tuple[float, ...]:
        return (
            peer in workers.doubted,
            # If all are doubted, the one that has just failed is replaced all the same.
            workers.doubted.get(peer, 0.0),
            peer not in workers.storage_peers,
        )

    others = [peer for peer in ranked if peer != reducer]
    return min(others, key=drawbacks, default=NO_PEER)
